"""Describe what a training script would do without isles, in the same terms for every framework."""

import bisect
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.loaders import dataset_size
from isles.workers.learner.data.script_stream import ScriptStream
from isles.workers.learner.rates.schedulers import DrivenScheduler


@dataclass(frozen=True)
class Groups:
    """The generation batches of TRL's online trainers, such as `GRPOTrainer`. Sizes are over all ranks."""

    num_prompts: int
    """Different examples in a generation batch."""
    size: int
    """Consecutive copies of each prompt, one per completion."""
    num_repeats: int
    """Times that the loader returns a generation batch: once for each forward and backward pass on its completions."""

    @property
    def num_rows(self) -> int:
        return self.num_prompts * self.size


@dataclass(frozen=True)
class ScriptData:
    """A loader whose examples are to be divided among learners. Sizes are per rank."""

    loader: DataLoader[Any]
    batch_size: int
    num_batches: int
    """Batches per epoch."""
    accumulation: int
    """Batches per optimizer step. The last step of an epoch may have fewer."""
    num_ranks: int
    """Ranks that read different batches."""
    groups: Groups | None = None
    """If set, an example is a completion, and `batch_size` counts those of one forward and backward pass."""
    rule: BatchRule = field(default_factory=BatchRule)

    @property
    def epoch_examples(self) -> int:
        if self.groups is not None:
            return self.num_batches * self.batch_size
        return min(self.num_batches * self.batch_size, math.ceil(dataset_size(self.loader) / self.num_ranks))

    def examples_in(self, num_steps: int) -> int:
        """Return the examples that all ranks read in the first `num_steps` optimizer steps."""
        epochs, steps = divmod(num_steps, math.ceil(self.num_batches / self.accumulation))
        return self.num_ranks * (epochs * self.epoch_examples + steps * self.accumulation * self.batch_size)


@dataclass(frozen=True)
class Script:
    """A framework's objects and limits at the start of training."""

    model: nn.Module
    optimizer: Optimizer | Sequence[Optimizer]
    schedulers: Sequence[DrivenScheduler]
    data: ScriptData | ScriptStream | None
    """None if the script keeps its own loader."""
    first_step: int
    """Optimizer steps restored from the framework's checkpoint."""
    num_steps: int
    """The script's limit of optimizer steps; 0 if it has none."""
    world_size: int
    on_rollback: Callable[[], None] = lambda: None
    """Resets the patience of the framework's early stopping, which the abandoned weights may have used up."""
    tokenizer: object = None
    order_seed: int | None = None
    """If the framework has restored its position in the script's own loader, the `order_seed` of that session."""
    fingerprints: Mapping[str, str] = field(default_factory=dict)
    """Further values for `check_script`."""
    folders: Sequence[str] = ()
    """Where the framework saves checkpoints."""

    def work_in(self, num_steps: int) -> int:
        """Return the work of the first steps: their examples if those are known, else their number."""
        return num_steps if self.data is None else self.data.examples_in(num_steps)

    def step_at(self, fraction: float) -> int:
        """Return the index of the step that the script would take next, with this fraction of its work done."""
        work = fraction * self.work_in(self.num_steps) * (1 + 1e-12)  # a rounding error must not lose a step
        return bisect.bisect_right(range(1, self.num_steps), work, key=self.work_in)
