"""What a run trains: model, inner optimizer, data, loss. `gpt` and `hf` are built in; `module:function` is custom.

This file needs no tensor library, so the command line can explain every setting at once; a task imports its own.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol

from isles.proto.run_record import Scalar

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

    from isles.workers.training.lr_schedule import LearningRateSchedule

BUILT_IN: Final = "gpt"
PRETRAINED: Final = "hf"
BUILT_IN_TASKS: Final = frozenset({BUILT_IN, PRETRAINED})
METADATA_KEY: Final = "isles"
"""Key of an exported file's metadata that holds the run, the task and its settings, as JSON."""
TASK_PATTERN: Final = r"^[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*$"


class Batches(Protocol):
    """A stream of training batches out of leased data shards; `isles.workers.data.shards.ShardReader` is one."""

    @property
    def cursors(self) -> dict[int, int]:
        """Shard -> items taken from it since the run began, of all shards held now."""

    def next_batch(self) -> Any:
        """The next batch, in whatever form the task's own `loss` takes."""

    def replace(self, leased: Mapping[int, int]) -> None:
        """Hold exactly these shards from now on, each from the larger of this cursor and its own."""

    def finished_shards(self) -> dict[int, int]:
        """Those read to their end since they were leased, with their cursors."""


class Task(Protocol):
    """Everything that a worker, an evaluator or `isles sample` asks about the model and its data.

    Two processes of a run that make the task from the same settings must get the same models, data and losses.

    A custom task must define only `build_model`, `loss`, and either a map-style `dataset` or `batches`. `load_task`
    adds defaults for the rest. docs/guides/custom-task.md lists them, and further optional members.
    """

    @property
    def settings(self) -> Mapping[str, Scalar]:
        """The resolved settings, which the run record carries to every worker."""

    @property
    def corpus_digest(self) -> str:
        """Hexadecimal digest of the data, or an empty text when equal data cannot be checked."""

    @property
    def tokens_per_batch(self) -> int:
        """Training tokens of one batch, the unit of budgets and of weights in a merge."""

    @property
    def gradient_norm_max(self) -> float:
        """L2 norm to which gradients are clipped before each inner step; 0 = not at all."""

    @property
    def schedule(self) -> LearningRateSchedule:
        """The inner learning rate as a function of the run's progress."""

    def build_model(self, seed: int) -> nn.Module:
        """A fresh model on the CPU; equal seeds give equal parameters."""

    def make_optimizer(self, model: nn.Module) -> Optimizer:
        """The inner optimizer; the trainer sets its learning rate from `schedule` before each step.

        Of several groups the one with the highest rate gets that of the schedule, the others keep their share of it.
        """

    def batches(self, shards: Mapping[int, int], seed: int) -> Batches:
        """A stream out of these shards (shard -> cursor); `seed` is the run's."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        """The scalar to minimise, on the model's device."""

    def validation_loss(self, model: nn.Module) -> float:
        """The loss on held-out data, always the same; in the unit of `loss`."""

    def sample(self, model: nn.Module, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> Iterable[str]:
        """A continuation of `prompt`, without it: one text, or the pieces of one as they are made."""


REQUIRED: Final = tuple(sorted(name for name in vars(Task) if not name.startswith("_")))


def defines(task: object, name: str) -> bool:
    """Whether a task has this member, other than the empty one that it inherits from `Task`."""
    if (member := inspect.getattr_static(task, name, None)) is not None:
        return member is not vars(Task).get(name)
    return hasattr(task, name)


def is_task_name(name: str) -> bool:
    """Whether `name` can name a task: `gpt`, or `module:function`."""
    return name in BUILT_IN_TASKS or re.match(TASK_PATTERN, name) is not None
