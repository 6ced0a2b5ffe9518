"""What a run trains: model, inner optimizer, data, loss. `gpt` and `hf` are built in; `module:function` is custom.

This file needs no tensor library, so the command line can explain every setting at once; a task imports its own.
"""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, Protocol, Self, cast

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from isles.proto.errors import ConfigError, UsageError
from isles.proto.run_record import NotNegative, Positive, Scalar, Share
from isles.workers.data.settings import DataSettings, Text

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


class _TrainingSettings(BaseModel):
    """The built-in GPT, the optimizer and the schedule."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    corpus: Annotated[str, Field(max_length=4096)] = Field(
        default="",
        description="folder that the GPT reads as raw bytes; without it or --data, Python's standard library",
    )
    layers: Annotated[int, Field(ge=1, le=256)] = Field(default=4, description="layers of the built-in GPT")
    width: Annotated[int, Field(ge=2, le=65_536)] = Field(
        default=128, description="values per token inside the model; a multiple of twice the heads"
    )
    heads: Annotated[int, Field(ge=1, le=1024)] = Field(default=2, description="attention heads per layer")
    context: Annotated[int, Field(ge=1, le=65_536)] = Field(
        default=64, description="tokens per example; with --model the default is the model's limit, at most 1024"
    )
    batch_size: Annotated[int, Field(ge=1, le=65_536)] = Field(default=4, description="examples per batch and worker")
    learning_rate: Positive = Field(
        default=2e-3,
        description="peak inner learning rate; with --model the default is 5e-5, 2e-4 for LoRA, 6e-4 from scratch",
    )
    warmup_fraction: Annotated[float, Field(ge=0, lt=1)] = Field(
        default=0.05, description="share of the run in which the learning rate rises to its peak"
    )
    floor_fraction: Share = Field(default=0.1, description="last learning rate as a share of the peak")
    weight_decay: NotNegative = Field(
        default=0.1, description="weight decay of AdamW; the default for fine-tuning is 0"
    )
    beta1: Annotated[float, Field(ge=0, lt=1)] = Field(default=0.9, description="AdamW's decay of the mean gradient")
    beta2: Annotated[float, Field(ge=0, lt=1)] = Field(
        default=0.99, description="AdamW's decay of the squared gradient"
    )
    gradient_norm_max: NotNegative = Field(default=1.0, description="clip gradients to this L2 norm; 0 = never")
    validation_windows: Annotated[int, Field(ge=1, le=1_000_000)] = Field(
        default=256, description="most held-out examples in one validation"
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.width % (2 * self.heads):
            raise ValueError(
                f"task.width = {self.width} does not split into task.heads = {self.heads} heads of an even width: "
                f"make the width a multiple of {2 * self.heads}"
            )
        return self


class TaskSettings(DataSettings, _TrainingSettings):
    """The built-in tasks: a transformers model given by `model`, or else a byte-level GPT."""

    private_data: bool = Field(
        default=False, description="each worker trains on its own data, without digest check or shard leases"
    )
    model: Text = Field(default="", description="causal language model or image classifier: a Hub name or a folder")
    revision: Text = Field(default="", description="branch, tag or commit of a Hub model; the run pins the commit")
    lora_rank: Annotated[int, Field(ge=0, le=4096)] = Field(
        default=0, description="train LoRA adapters of this rank on all linear layers; 0 = train all weights"
    )
    from_scratch: bool = Field(default=False, description="initialise the model randomly from its config")
    dtype: Literal["fp32", "bf16"] = Field(
        default="fp32", description="type of the frozen weights under LoRA; trained parameters are fp32"
    )
    gradient_checkpointing: bool = Field(default=False, description="recompute activations to save memory")
    trust_remote_code: bool = Field(
        default=False, description="run Python code that comes with the model; never taken from the run"
    )

    @staticmethod
    def data_fields() -> frozenset[str]:
        """Return the names of the settings that select and interpret the data."""
        return frozenset(DataSettings.model_fields)

    def refuse(self, names: frozenset[str], reason: str) -> None:
        """Raise ConfigError if one of these settings, which would have no effect, differs from its default."""
        for name, value in self.model_dump(include=set(names), exclude_defaults=True).items():
            raise ConfigError(f"task.{name} = {value!r} {reason}")


def defines(task: object, name: str) -> bool:
    """Whether a task has this member, other than the empty one that it inherits from `Task`."""
    if (member := inspect.getattr_static(task, name, None)) is not None:
        return member is not vars(Task).get(name)
    return hasattr(task, name)


def is_task_name(name: str) -> bool:
    """Whether `name` can name a task: `gpt`, or `module:function`."""
    return name in BUILT_IN_TASKS or re.match(TASK_PATTERN, name) is not None


def load_task(name: str, settings: Mapping[str, Scalar] | None = None) -> Task:
    """Make the task that a person named on the command line; never call it with a name from the wire.

    `gpt` and `hf` take the fields of `TaskSettings`. `module:function` imports a module, also from the current
    folder, and calls `function(settings)`, which returns a `Task`.

    Raises:
        ConfigError: the name or a setting is wrong.
        UsageError: the person's module cannot be imported, or its function does not return a task.
    """
    if name == BUILT_IN:
        from isles.workers.tasks.gpt import make_gpt_task

        return make_gpt_task(parse_settings(settings or {}))
    if name == PRETRAINED:
        from isles.workers.tasks.pretrained import make_pretrained_task

        return make_pretrained_task(settings or {})
    if not is_task_name(name):
        raise ConfigError(f"task = {name!r} names no task: write `{BUILT_IN}` or `module:function`")
    task = _call(name, settings or {})
    if all(defines(task, member) for member in REQUIRED):
        return task
    data = "dataset" if defines(task, "dataset") else "batches"
    if missing := [member for member in (data, "build_model", "loss") if not defines(task, member)]:
        raise UsageError(
            f"task {name} returned an object of type {type(task).__name__} that is no task: it has no "
            f"{', '.join(missing)}. Define build_model(seed), loss(model, batch), and dataset or batches(shards, seed)."
        )
    from isles.workers.tasks.custom import CustomTask

    return cast(Task, CustomTask(task, settings or {}))


def parse_settings(settings: Mapping[str, Scalar]) -> TaskSettings:
    """Check the built-in task's settings.

    Raises:
        ConfigError: a setting is unknown or out of range; the text names each one.
    """
    try:
        return TaskSettings.model_validate(dict(settings))
    except ValidationError as error:
        faults = "; ".join(_sentence(fault["loc"], fault["msg"]) for fault in error.errors(include_url=False))
        raise ConfigError(f"the task's settings are wrong: {faults}") from error


def _sentence(location: tuple[int | str, ...], message: str) -> str:
    if not location:
        return message.removeprefix("Value error, ")
    if message.startswith("Extra inputs"):
        known = ", ".join(TaskSettings.model_fields)
        return f"there is no setting task.{location[0]}; there are {known}"
    return f"task.{location[0]}: {message}"


def _call(name: str, settings: Mapping[str, Scalar]) -> Task:
    """Import the person's module and call the function."""
    module_name, _, function_name = name.partition(":")
    folder = str(Path.cwd())
    if folder not in sys.path:
        # Appended, not put first: a person's folder must not replace an installed package of the same name.
        sys.path.append(folder)
    try:
        module = importlib.import_module(module_name)
    except Exception as error:
        raise UsageError(
            f"task {name}: importing {module_name} failed with {type(error).__name__}: {error}; "
            f"looked in {folder} and on Python's path"
        ) from error
    function = getattr(module, function_name, None)
    if not callable(function):
        what = "is no function" if hasattr(module, function_name) else "does not exist"
        where = getattr(module, "__file__", None) or module_name
        raise UsageError(f"task {name}: {function_name} {what} in {where}; correct the name or the file")
    try:
        task: Task = function(dict(settings))
    except UsageError:
        raise
    except Exception as error:
        raise UsageError(f"task {name}: the function failed with {type(error).__name__}: {error}") from error
    return task
