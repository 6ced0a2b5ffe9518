"""The `task` settings of the built-in tasks. No tensor library is loaded."""

from collections.abc import Mapping
from typing import Annotated, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from isles.proto.config.traits import Flag, HubSource, Trait
from isles.proto.errors import ConfigError
from isles.proto.run.record import NotNegative, Positive, Scalar, Share
from isles.workers.trainer.data.settings import HUB_PREFIX, DataSettings, Text
from isles.workers.trainer.data.versions import MODEL_VERSION, ModelRules
from isles.workers.trainer.optim.lr_schedule import SchedulerType


class _TrainingSettings(BaseModel):
    """The built-in GPT, the optimizer and the schedule."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    corpus: Annotated[str, Field(max_length=4096), Flag("--task.corpus"), Trait.PATH, Trait.NEEDS_GPT] = Field(
        default="",
        description="folder that the GPT reads as raw bytes; without it or --data, Python's standard library",
    )
    layers: Annotated[int, Field(ge=1, le=256), Flag("--task.layers"), Trait.NEEDS_GPT] = Field(
        default=4, description="layers of the built-in GPT"
    )
    width: Annotated[int, Field(ge=2, le=65_536), Flag("--task.width"), Trait.NEEDS_GPT] = Field(
        default=128, description="hidden size of the built-in GPT; a multiple of twice the heads"
    )
    heads: Annotated[int, Field(ge=1, le=1024), Flag("--task.heads"), Trait.NEEDS_GPT] = Field(
        default=2, description="attention heads per layer"
    )
    context: Annotated[
        int,
        Field(ge=1, le=65_536),
        Flag(aliases=("--max-length",)),
        Trait.DEFAULT_VARIES,
        Trait.AFFECTS_MEMORY,
        Trait.ON_CARD,
    ] = Field(
        default=64,
        description="tokens per example; by default what the rows need; for text, 1024 with --model and otherwise 64",
    )
    batch_size: Annotated[
        int,
        Field(ge=1, le=65_536),
        Flag(aliases=("--per-device-train-batch-size",)),
        Trait.PER_WORKER,
        Trait.CUSTOM_PER_WORKER,
        Trait.BY_WORKER_NAME,
        Trait.AFFECTS_MEMORY,
        Trait.ON_CARD,
    ] = Field(default=4, description="examples per worker step; text classifiers use 16")
    optimizer: Annotated[Literal["adamw", "adamw_8bit", "muon"], Flag(), Trait.AFFECTS_MEMORY, Trait.ON_CARD] = Field(
        default="adamw",
        description="inner optimizer; adamw_8bit keeps 8-bit state; muon leaves embeddings, heads and vectors to AdamW",
    )
    learning_rate: Annotated[Positive, Flag(aliases=("--lr",)), Trait.DEFAULT_VARIES, Trait.ON_CARD] = Field(
        default=2e-3,
        description="peak inner learning rate; by default 5e-5 with --model, 2e-4 for LoRA (5e-4 on a text "
        "classifier), 6e-4 from scratch, and 2e-3 for the built-in GPT (8e-3 with muon)",
    )
    lr_scheduler_type: Annotated[SchedulerType, Trait.ON_CARD_IF_SET] = Field(
        default="cosine",
        description="learning rate after the warm-up; wsd holds the peak until a final linear decay, so that a run can "
        "be extended",
    )
    warmup_fraction: Annotated[
        float,
        Field(ge=0, lt=1),
        Flag("--warmup-ratio", aliases=("--warmup-steps",)),
        Trait.ON_CARD,
    ] = Field(
        default=0.05,
        description="fraction of the run spent on learning-rate warm-up, not a number of steps; with constant and wsd, "
        "of its first budget",
    )
    decay_fraction: Annotated[float, Field(gt=0, le=1), Flag()] = Field(
        default=0.2, description="fraction at the end of the run over which the wsd schedule decays"
    )
    floor_fraction: Annotated[Share, Flag()] = Field(
        default=0.1, description="final learning rate as a fraction of the peak"
    )
    weight_decay: Annotated[NotNegative, Flag(), Trait.DEFAULT_VARIES, Trait.ON_CARD] = Field(
        default=0.1, description="decoupled weight decay; by default 0 for fine-tuning, and 0.1 otherwise"
    )
    beta1: Annotated[float, Field(ge=0, lt=1), Flag("--adam-beta1")] = Field(
        default=0.9, description="AdamW's decay of the mean gradient, and Muon's momentum"
    )
    beta2: Annotated[float, Field(ge=0, lt=1), Flag("--adam-beta2")] = Field(
        default=0.99, description="AdamW's decay of the squared gradient"
    )
    gradient_norm_max: Annotated[NotNegative, Flag("--max-grad-norm")] = Field(
        default=1.0, description="clip gradients to this L2 norm; 0 = never"
    )
    validation_windows: Annotated[int, Field(ge=1, le=1_000_000), Flag("--task.validation-windows")] = Field(
        default=256,
        description="most examples per validation; a text classifier defaults to 1000, and a classifier's last has all",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.width % (2 * self.heads):
            raise ValueError(
                f"task.width = {self.width} does not split into task.heads = {self.heads} heads of an even width: "
                f"make the width a multiple of {2 * self.heads}"
            )
        if self.lr_scheduler_type == "wsd" and self.warmup_fraction + self.decay_fraction > 1:
            raise ValueError(
                f"task.warmup_fraction = {self.warmup_fraction:g} and task.decay_fraction = {self.decay_fraction:g} "
                "overlap: make their sum at most 1"
            )
        return self


class TaskSettings(DataSettings, _TrainingSettings):
    """The built-in tasks: a transformers model given by `model`, or else a byte-level GPT."""

    private_data: Annotated[bool, Trait.ON_CARD_IF_SET] = Field(
        default=False, description="each worker trains on its own data, without digest check or shard leases"
    )
    model: Annotated[Text, Trait.PATH, HubSource(HUB_PREFIX, "revision")] = Field(
        default="",
        description="causal or encoder-decoder language model, classifier or LoRA adapter: a Hub name or a folder",
    )
    revision: Annotated[Text, Trait.LOCAL, Trait.NEEDS_MODEL] = Field(
        default="", description="branch, tag or commit of a Hub model; the run pins the commit"
    )
    base_model: Annotated[
        Text, Trait.PATH, HubSource(HUB_PREFIX, "base_revision"), Trait.NEEDS_MODEL, Trait.AFFECTS_MEMORY
    ] = Field(default="", description="base of an adapter given as --model; empty = the one it names")
    base_revision: Annotated[Text, Flag(), Trait.LOCAL, Trait.NEEDS_MODEL] = Field(
        default="", description="branch, tag or commit of that base model on the Hub"
    )
    lora_rank: Annotated[
        int,
        Field(ge=0, le=4096),
        Flag(aliases=("--lora-r",)),
        Trait.NEEDS_MODEL,
        Trait.AFFECTS_MEMORY,
        Trait.ON_CARD_IF_SET,
    ] = Field(
        default=0, description="train LoRA adapters of this rank on linear layers and experts; 0 = train all weights"
    )
    lora_alpha: Annotated[NotNegative, Trait.NEEDS_LORA, Trait.ON_CARD_IF_SET] = Field(
        default=0.0, description="adapters are scaled by alpha / rank; 0 = twice the rank"
    )
    lora_dropout: Annotated[float, Field(ge=0, lt=1), Trait.NEEDS_LORA, Trait.ON_CARD_IF_SET] = Field(
        default=0.0, description="dropout probability on the input of each adapter"
    )
    lora_target_modules: Annotated[Text, Trait.NEEDS_LORA, Trait.AFFECTS_MEMORY] = Field(
        default="", description="comma-separated layers that get adapters, such as q_proj,v_proj; empty = all"
    )
    lora_modules_to_save: Annotated[Text, Trait.NEEDS_LORA, Trait.AFFECTS_MEMORY] = Field(
        default="", description="comma-separated modules that train fully beside the adapters, such as lm_head"
    )
    load_in_4bit: Annotated[bool, Trait.NEEDS_LORA, Trait.AFFECTS_MEMORY, Trait.ON_CARD_IF_SET] = Field(
        default=False, description="QLoRA: keep the frozen linear layers in 4 bits; needs bitsandbytes"
    )
    model_version: Annotated[int, Field(ge=1, le=MODEL_VERSION), Flag("--task.model-version")] = Field(
        default=MODEL_VERSION,
        description="version of the rules that choose model class and adapters; a stored run keeps its own",
    )
    from_scratch: Annotated[bool, Trait.AFFECTS_MEMORY] = Field(
        default=False, description="initialise the model randomly from its config"
    )
    dtype: Annotated[Literal["fp32", "bf16", "fp16"], Trait.NEEDS_MODEL, Trait.DEFAULT_VARIES, Trait.ON_CARD_IF_SET] = (
        Field(
            default="fp32",
            description="type of the frozen weights under LoRA, where the default is the checkpoint's; trained "
            "parameters are fp32",
        )
    )
    gradient_checkpointing: Annotated[bool, Trait.LOCAL, Trait.NEEDS_MODEL, Trait.AFFECTS_MEMORY] = Field(
        default=False, description="recompute activations to save memory; if unset, each worker decides by its memory"
    )
    trust_remote_code: Annotated[bool, Trait.LOCAL, Trait.CUSTOM_PER_WORKER] = Field(
        default=False, description="run Python code that comes with the model; never taken from the run"
    )

    @property
    def model_rules(self) -> ModelRules:
        return ModelRules(self.model_version)

    @staticmethod
    def data_fields() -> frozenset[str]:
        """Return the names of the settings that select and interpret the data."""
        return frozenset(DataSettings.model_fields)

    def refuse(self, names: frozenset[str], reason: str) -> None:
        """Raise ConfigError if one of these settings, which would have no effect, differs from its default."""
        for name, value in self.model_dump(include=set(names), exclude_defaults=True).items():
            raise ConfigError(f"task.{name} = {value!r} {reason}")


def parse_settings(settings: Mapping[str, Scalar]) -> TaskSettings:
    """Check the built-in task's settings.

    Raises:
        ConfigError: a setting is unknown or out of range; the text names each one.
    """
    try:
        return TaskSettings.model_validate(dict(settings))
    except ValidationError as error:
        faults = "; ".join(_error_message(fault["loc"], fault["msg"]) for fault in error.errors(include_url=False))
        raise ConfigError(f"Invalid task settings: {faults}") from error


def _error_message(location: tuple[int | str, ...], message: str) -> str:
    if not location:
        return message.removeprefix("Value error, ")
    if message.startswith("Extra inputs"):
        known = ", ".join(TaskSettings.model_fields)
        return f"there is no setting task.{location[0]}; there are {known}"
    return f"task.{location[0]}: {message}"
