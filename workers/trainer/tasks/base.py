"""The `Task` protocol and `BaseTask`: a run's model, inner optimizer, data and loss.

`gpt` and `hf` are built in; `module:function` names a custom task. This module imports no tensor library, which keeps
the command line fast.
"""

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Protocol
lazy from pathlib import Path

lazy import torch
lazy from torch import Tensor, nn
lazy from torch.optim import Optimizer

from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.workers.learner import task_names
lazy from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule

if TYPE_CHECKING:
    from builtins import property as default
else:

    class default(cached_property):  # noqa: N801 - a decorator
        """A property that a subclass may also replace by assigning to it. Its value is not cached."""

        def __get__(self, task, owner=None):
            return self if task is None else self.func(task)


BUILT_IN: Final = task_names.BUILT_IN
PRETRAINED: Final = task_names.PRETRAINED
BUILT_IN_TASKS: Final = task_names.BUILT_IN_TASKS
SHARD_BYTES: Final = 5_000_000_000
"""Default size limit of one weights file in an exported folder."""

METADATA_KEY: Final = "isles"
"""Key of an exported file's metadata that holds the run, the task and its settings, as JSON."""
EXPORTS_FOLDER: Final = "meta_exports_folder"
"""In the record of a custom task that writes its result as a folder."""
TASK_PATTERN: Final = r"^[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*$"


class Batches(Protocol):
    """A stream of training batches out of leased data shards; `ShardReader` is one."""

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

    These optional members are used if a task has them: `collate(examples)` builds a batch from examples of `dataset`,
    and `validation_dataset` holds the validation examples. So are `validation_metrics`, `count_tokens`,
    `count_targets`, `tokens_per_epoch`, `num_train_examples` and `supports_autocast`, which `BaseTask` describes. The
    other members of `BaseTask` are used only in its subclasses.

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


class BaseTask:
    """A task with a default for every optional member. Workers, evaluators and commands use only this interface.

    A custom task may derive from it, and then defines the same three members as any other `Task`. It may replace a
    property with a property, a class attribute or an assignment.

    Example:
        A task whose result is a folder:

            class Regression(isles.BaseTask):
                ...  # dataset, build_model and loss

                def export(self, model, folder):
                    model.save_pretrained(folder)
    """

    # The members of `Task`. `load_task` supplies those that a custom task lacks.

    @default
    def settings(self) -> Mapping[str, Scalar]:
        raise NotImplementedError

    @default
    def corpus_digest(self) -> str:
        raise NotImplementedError

    @default
    def tokens_per_batch(self) -> int:
        raise NotImplementedError

    @default
    def gradient_norm_max(self) -> float:
        raise NotImplementedError

    @default
    def schedule(self) -> LearningRateSchedule:
        raise NotImplementedError

    def build_model(self, seed: int) -> nn.Module:
        raise NotImplementedError

    def make_optimizer(self, model: nn.Module) -> Optimizer:
        raise NotImplementedError

    def batches(self, shards: Mapping[int, int], seed: int) -> Batches:
        raise NotImplementedError

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        raise NotImplementedError

    def validation_loss(self, model: nn.Module) -> float:
        raise NotImplementedError

    def sample(self, model: nn.Module, prompt: str, num_tokens: int, *, temperature: float, seed: int) -> Iterable[str]:
        raise UsageError("This task cannot generate output. Define its sample() method to use `isles sample`.")

    # The data

    @default
    def tokens_per_epoch(self) -> int | None:
        """The tokens of the training set, for a budget in epochs; None if unknown."""
        return None

    @default
    def num_train_examples(self) -> int | None:
        """The training examples at this site, or the sequences of packed text; None if unknown, as for a stream."""
        return None

    @default
    def default_epochs(self) -> float | None:
        """The budget of a run that is given none; None for the default of `--tokens`."""
        return None

    @default
    def is_streamed(self) -> bool:
        """Whether the data is read while training, so that the size of an epoch is unknown."""
        return False

    @default
    def private_data(self) -> bool:
        """Whether each worker trains on its own data, without shard leases."""
        return False

    @default
    def data_summary(self) -> str:
        """One line about the data for the log, or an empty string."""
        return ""

    @default
    def data_warnings(self) -> Sequence[str]:
        """What was skipped or cut while the data was read."""
        return ()

    @default
    def counts_examples(self) -> bool:
        """Whether `count_tokens` counts examples, so that messages use that word."""
        return self.micro_batching is not None and bool(self.micro_batching.example_tokens_max == 1)

    def count_tokens(self, batch: Any) -> int:
        """Return the tokens of a batch, the unit of budgets and of weights in a merge.

        Args:
            batch: One batch of the stream from `batches`.
        """
        return self.tokens_per_batch

    def count_targets(self, batch: Any) -> int:
        """Return the weight of a batch in gradient accumulation.

        Args:
            batch: One batch of the stream from `batches`.
        """
        return self.count_tokens(batch)

    def explain_other_data(self, run: str, digest: str) -> str:
        """Return the error for a process whose `corpus_digest` is not that of its run.

        Args:
            run: The run's name.
            digest: The run's digest.
        """
        return (
            f"The local corpus has digest {self.corpus_digest[:12] or '(none)'}, but run {run} has {digest[:12]}. Give "
            "every process the same files (task.corpus). A demo that was started before isles 0.7.0 needs a copy of "
            'its Python\'s standard library as --task.corpus: see "Python 3.15" in docs/upgrading.md.'
        )

    # The model and its training

    @default
    def shared_settings(self) -> Mapping[str, Scalar]:
        """The settings for the run record."""
        return {**self.settings, EXPORTS_FOLDER: True} if self.exports_folder else self.settings

    @default
    def is_fine_tuning(self) -> bool:
        """Whether the model is pretrained. Fixed sync settings then average the workers' models."""
        return False

    @default
    def supports_autocast(self) -> bool:
        """Whether `--precision auto` may choose mixed precision."""
        return False

    @default
    def validates_in_fp32(self) -> bool:
        """Whether validation stays in fp32 although the task supports autocast."""
        return False

    @default
    def micro_batching(self) -> Any:
        """A `MicroBatchTask`, which plans memory and splits batches; None if the loss may need the whole batch."""
        return None

    def check_model(self) -> None:
        """Raise ConfigError if the model's files on this machine are not those of the run."""

    def build_on(self, seed: int, device: torch.device) -> nn.Module:
        """Build the model on a device.

        Args:
            seed: The run's seed.
            device: Where the model trains.
        """
        return self.build_model(seed).to(device)

    num_validated: int = 0
    """The examples that the last validation covered, which are reported with its metrics; 0 if unknown."""

    def validation_metrics(self, model: nn.Module) -> dict[str, float]:
        """Return `loss` and further values to report, such as `accuracy`.

        Args:
            model: A model that holds the global parameters.
        """
        return {"loss": self.validation_loss(model)}

    # The result

    @default
    def can_sample(self) -> bool:
        """Whether the task has a `sample`, so that `isles sample` is suggested."""
        return defines(self, "sample")

    @default
    def exports_folder(self) -> bool:
        """Whether the task has an `export`. Otherwise its result is one safetensors file."""
        return defines(self, "export")

    @default
    def pretrained(self) -> Any:
        """A `PretrainedTask`, which merges, converts and describes a transformers model; None for any other model."""
        return None

    def export(self, model: Any, folder: Path) -> None:
        """Write the trained model in the format of its own library. Must not change `model`, which may train on.

        Args:
            model: A model that holds the global parameters.
            folder: An empty folder.
        """
        raise NotImplementedError


REQUIRED: Final = tuple(sorted(name for name in vars(Task) if not name.startswith("_")))
"""The members that a task needs to train without the defaults of `CustomTask`."""
MEMBERS: Final = frozenset(name for name in vars(BaseTask) if not name.startswith("_"))


def defines(task: object, name: str) -> bool:
    """Return whether a task has this member, other than the one that it inherits from `Task` or `BaseTask`."""
    if (member := inspect.getattr_static(task, name, None)) is not None:
        return member is not vars(Task).get(name) and member is not vars(BaseTask).get(name)
    return hasattr(task, name)


def is_task_name(name: str) -> bool:
    """Return whether `name` is a built-in task or has the form `module:function`."""
    return name in BUILT_IN_TASKS or re.match(TASK_PATTERN, name) is not None
