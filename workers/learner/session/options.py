"""The arguments of `Learner`, after their defaults have been read from the environment."""

import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, SupportsIndex

from torch import Tensor, nn
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from isles.proto.client.route import Route
from isles.proto.errors import ConfigError
from isles.proto.messages import COUNT_MAX, Hello
from isles.proto.observability.logs import Logger
from isles.proto.run.ids import NAME_LENGTH_MAX, is_name
from isles.proto.run.record import Budget, RunRecord
from isles.proto.runtime.clock import Clock
from isles.proto.transport.interface import ClientTransport
from isles.workers.learner.checks.owner import Checks
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.environment import FromEnv, worker_settings
from isles.workers.learner.privacy.guard import PrivacyGuard
from isles.workers.learner.sync.short_run import StepCount

NAME_RULE: Final = (
    f"up to {NAME_LENGTH_MAX} lower-case letters, digits, dots, dashes and underscores, starting and ending with a "
    "letter or digit"
)


@dataclass(kw_only=True)
class Options:
    """A learner's configuration. `Learner` documents the fields that are named after its arguments."""

    model: nn.Module
    optimizers: Sequence[Optimizer]
    local_tensors: tuple[str, ...]
    checks: Checks
    process_group: ProcessGroup | None
    has_async_copies: bool
    route: Route
    hello: Hello
    """The first message to the broker. Its ID is empty if the user chose none."""
    unsized_run: NewRun
    """The settings of a new run, but not its budget, which a loop may bring."""
    new_run: NewRun | None = None
    """The run to start if the broker has none; None for a learner without a budget."""
    num_shards: int
    checkpoint_dir: Path | None
    owns_checkpoint_dir: bool
    """Whether the folder belongs to this learner alone, so that it needs no subfolder and no lock."""
    checkpoint_seconds: float | None
    join_timeout_seconds: float
    drain_timeout_seconds: float
    broker_timeout_seconds: float
    """Infinite if there is no limit."""
    should_stop: Callable[[], bool]
    log: Logger | None
    connect: Callable[[], ClientTransport] | None
    clock: Clock
    privacy: PrivacyGuard | None = None
    averages: Mapping[str, Tensor] = field(default_factory=dict)
    """See `ModelTensors.averages`."""
    local_run: Path | None = None
    """The files of a run, if only they keep the script from training alone."""
    is_alone: bool = False
    """Whether nothing names a run, so that the script trains as it would without isles."""
    private_data: bool = False
    corpus_digest: str = ""
    tokenizer: object = None
    """Set by a callback whose framework has one."""
    schedule: Mapping[str, str] = field(default_factory=dict)
    """The fingerprints of the script's schedule, and of what else only a callback can see."""
    is_resumed_by_script: bool = False
    """Set by a callback whose framework has loaded its own checkpoint, and with it the local tensors."""
    has_validated: bool = False
    step_awaits_peers: bool = False
    """Whether the step that reaches the budget waits for the others' work, because no `BudgetDriver` ends the loop."""
    wanted_budget: Callable[[Budget, RunRecord], Budget] = lambda own, _: own
    """Maps the worker's own budget, and the run that it has joined, to the budget that this run would need."""
    shares_thread: Callable[[], bool] = bool
    """Set by the engine, to read `StepGate.is_thread_shared`."""
    planned_steps: StepCount | None = None
    """Set by the built-in trainer, which knows the size of its steps and the flags that change it."""
    epoch_steps: int = 0
    """The steps in an epoch of a callback's framework, which may save after them. A trial ends before that."""

    def has_private_data(self, record: RunRecord) -> bool:
        """Return whether this learner or its run says so. Nothing about its rows may then leave the site."""
        return self.private_data or record.has_private_data


def check_names(**names: str | None) -> None:
    """Raise ConfigError if one of these arguments is given and is not a valid name."""
    for argument, name in names.items():
        if name is not None and not is_name(name):
            raise ConfigError(f"{argument} = {name!r} is not a valid name. Use {NAME_RULE}.")


def site_size(argument: str, count: object, *, private_data: bool) -> int:
    """Return a count that describes private data, or 0 for None. Raises ConfigError if it is invalid."""
    if count is None:
        return 0
    if not private_data:
        raise ConfigError(f"{argument} describes a site's own data. Pass private_data=True too, or leave it out.")
    if not isinstance(count, SupportsIndex) or not 0 < operator.index(count) <= COUNT_MAX:
        raise ConfigError(f"{argument} = {count!r:.80} is invalid. Use a positive whole number, or None if unknown.")
    return operator.index(count)


def resolve_checkpoint_dir(folder: Path | str | FromEnv | None) -> Path | None:
    """Return the checkpoint folder, or None. Unlike a worker, a `Learner` writes no files unless asked to."""
    if isinstance(folder, FromEnv):
        settings = worker_settings("checkpoint_dir")
        return settings.checkpoint_dir if settings.model_fields_set else None
    return None if folder is None else Path(folder)


def is_async(device_copies: str | FromEnv) -> bool:
    """Return whether the mode is `async`. Raises ConfigError for an unknown one."""
    if isinstance(device_copies, FromEnv):
        device_copies = worker_settings("device_copies").device_copies
    if device_copies not in ("async", "blocking"):
        raise ConfigError(f"device_copies = {device_copies!r} is invalid. Use 'async' or 'blocking'.")
    return device_copies == "async"
