"""The `Task` protocol: a run's model, inner optimizer, data and loss.

`gpt` and `hf` are built in; `module:function` names a custom task. This module imports no tensor library, which keeps
the command line fast.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol

from isles.proto.run_record import Scalar
from isles.workers import task_names

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

    from isles.workers.optim.lr_schedule import LearningRateSchedule

BUILT_IN: Final = task_names.BUILT_IN
PRETRAINED: Final = task_names.PRETRAINED
BUILT_IN_TASKS: Final = task_names.BUILT_IN_TASKS
SHARD_BYTES: Final = 5_000_000_000
"""Default size limit of one weights file in an exported folder."""

METADATA_KEY: Final = "isles"
"""Key of an exported file's metadata that holds the run, the task and its settings, as JSON."""
TASK_PATTERN: Final = r"^[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*$"


class Batches(Protocol):
    """A stream of training batches out of leased data shards; `isles.workers.data.shards.ShardReader` is one."""

    @property
    def cursors(self) -> dict[int, int]:
        """Shard -> items taken from it since the run began, of all shards held now."""

    def next_batch(self) -> Any:
        """Return the next batch, in the form that the task's `loss` takes."""

    def replace(self, leased: Mapping[int, int]) -> None:
        """Hold exactly the given shards.

        Args:
            leased: Shard -> cursor. A shard that is already held continues from the larger of the two cursors.
        """

    def finished_shards(self) -> dict[int, int]:
        """Return shard -> cursor for shards that were read to the end since they were leased."""


class Task(Protocol):
    """The model, data and loss that workers, evaluators and `isles sample` use.

    Equal settings must give the same model, data and losses in every process.

    A custom task must define only three members: `build_model`, `loss`, and either a map-style `dataset` or `batches`.
    `load_task` supplies a default for every other member of this protocol.

    These optional members are not part of the protocol, and are used if a task has them:

    - `collate(examples)`: Builds a batch from examples of `dataset`.
    - `validation_dataset`: Held-out examples, instead of a part of `dataset`.
    - `validation_metrics(model)`: A mapping with `loss` and further metrics to report.
    - `count_tokens(batch)`: The tokens of a batch, instead of `tokens_per_batch`.
    - `count_targets(batch)`: The weight of a batch in gradient accumulation, instead of its tokens.
    - `tokens_per_epoch`: The tokens of the training set, for a budget in epochs.
    - `supports_autocast`: Whether `--precision auto` may choose mixed precision.

    Example:
        In `regression.py`, for `--task regression:make_task`:

            class Regression:
                dataset = [(x, 2 * x) for x in torch.linspace(-1, 1, 1000).unsqueeze(1)]

                def build_model(self, seed):
                    torch.manual_seed(seed)
                    return nn.Sequential(nn.Linear(1, 16), nn.Tanh(), nn.Linear(16, 1))

                def loss(self, model, batch):
                    inputs, targets = batch
                    return nn.functional.mse_loss(model(inputs), targets)

            def make_task(settings):
                return Regression()
    """

    @property
    def settings(self) -> Mapping[str, Scalar]:
        """The resolved settings, which the run record carries to every worker."""

    @property
    def corpus_digest(self) -> str:
        """Hexadecimal digest of the data, or an empty string to skip the comparison between workers."""

    @property
    def tokens_per_batch(self) -> int:
        """Training tokens of one batch, the unit of budgets and of weights in a merge."""

    @property
    def gradient_norm_max(self) -> float:
        """L2 norm to which gradients are clipped before each inner step; 0 disables clipping."""

    @property
    def schedule(self) -> LearningRateSchedule:
        """The inner learning rate as a function of the run's progress."""

    def build_model(self, seed: int) -> nn.Module:
        """Build a new model on the CPU.

        Args:
            seed: The run's seed. Equal seeds must give equal parameters.
        """

    def make_optimizer(self, model: nn.Module) -> Optimizer:
        """Create the inner optimizer. The trainer sets its learning rate from `schedule` before each step.

        The parameter group with the highest rate gets the scheduled rate, and the others keep their ratio to it.

        Args:
            model: The result of `build_model`, on its training device.
        """

    def batches(self, shards: Mapping[int, int], seed: int) -> Batches:
        """Create the stream of training batches.

        Args:
            shards: Shard -> cursor of the shards held at first; may be empty.
            seed: Seed of the data order.
        """

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        """Return the scalar to minimise, on the model's device.

        Args:
            model: The model being trained.
            batch: One batch of the stream from `batches`.
        """

    def validation_loss(self, model: nn.Module) -> float:
        """Return the loss on a fixed held-out set, in the unit of `loss`.

        Args:
            model: A model that holds the global parameters.
        """

    def sample(self, model: nn.Module, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> Iterable[str]:
        """Generate a continuation of a prompt.

        Args:
            model: The trained model.
            prompt: The text to continue.
            num_tokens: Maximum number of tokens to generate.
            temperature: Sampling temperature; 0 is greedy.
            seed: Seed for sampling.

        Returns:
            The continuation without the prompt, as one string or as a stream of pieces.
        """


REQUIRED: Final = tuple(sorted(name for name in vars(Task) if not name.startswith("_")))
"""The members that a task needs to be used as it is. `load_task` wraps any other task to add the defaults."""


def defines(task: object, name: str) -> bool:
    """Return whether a task has this member, other than the empty one that it inherits from `Task`."""
    if (member := inspect.getattr_static(task, name, None)) is not None:
        return member is not vars(Task).get(name)
    return hasattr(task, name)


def is_task_name(name: str) -> bool:
    """Return whether `name` is a built-in task or has the form `module:function`."""
    return name in BUILT_IN_TASKS or re.match(TASK_PATTERN, name) is not None
