"""The `worker` and `evaluator` settings. They are local to a process; shared settings are in the run record."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Final, Literal, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ByteSize,
    ConfigDict,
    Field,
    PrivateAttr,
    TypeAdapter,
    ValidationError,
    WithJsonSchema,
    field_validator,
    model_validator,
)
from pydantic.functional_validators import ModelWrapValidatorHandler

from isles.proto.auth.invites import apply_invite, gives_addresses
from isles.proto.client.route import RELAY_TIMEOUT_SECONDS, Route
from isles.proto.config.timeouts import timeout_errors, times_of
from isles.proto.config.traits import Flag, Trait
from isles.proto.messages import SHARDS_MAX
from isles.proto.run.ids import NAME_LENGTH_MAX, Name, is_name
from isles.proto.run.record import BUDGET_MAX, NotNegative, Positive
from isles.proto.transport.address import DEFAULT_BROKER, BrokerAddress

DEVICE_KINDS: Final = ("auto", "cpu", "cuda", "mps")


def parse_device(text: str) -> str:
    """Return the canonical spelling of a device name. Raises ValueError if it is invalid."""
    name = text.strip().lower()
    if name not in DEVICE_KINDS and not re.fullmatch(r"cuda:[0-9]{1,3}", name):
        raise ValueError("Input should be 'auto', 'cpu', 'cuda' or 'mps', or a GPU index such as 'cuda:1'")
    return name


DeviceName = Annotated[
    str,
    AfterValidator(parse_device),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "string", "enum": list(DEVICE_KINDS)},
                {"type": "string", "title": "cuda:N", "description": "a GPU index such as cuda:1"},
            ]
        }
    ),
]

MEMORY_BYTES_MIN: Final = 1 << 16
"""A smaller memory size is a number whose unit was forgotten."""


def parse_memory(size: object) -> int:
    """Return the bytes of a memory size such as `24GiB`, or 0 for 0. Raises ValueError if it is invalid."""
    try:
        count = int(TypeAdapter(ByteSize).validate_python(size))
    except ValidationError:
        count = -1
    if count and count < MEMORY_BYTES_MIN:
        raise ValueError("Input should be a size with a unit, such as 24GiB or 800MB")
    return count


MemorySize = Annotated[
    int,
    BeforeValidator(parse_memory),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "string", "title": "SIZE", "description": "a size such as 24GiB"},
                {"type": "integer", "title": "BYTES", "description": "a number of bytes"},
            ]
        }
    ),
]

Precision = Literal["auto", "fp32", "bf16", "fp16"]
Parallel = Literal["none", "ddp", "fsdp"]

HELD_VARIABLE: Final = "SUPERVISOR_FIRST_STORE"
"""Set by `isles supervise --hold`, to the first store that it has seen, if any. Its worker follows into later runs."""
RANK_VARIABLE: Final = "LOCAL_RANK"
"""Environment variable, also set by torchrun, with a process's index on its machine. Selects the GPU."""

WORKER_DEVICES_VARIABLE: Final = "LOCAL_WORKER_DEVICES"
"""Environment variable in which a launcher lists the device setting of each training process, by `LOCAL_RANK`."""
EVALUATOR_DEVICE_VARIABLE: Final = "LOCAL_EVALUATOR_DEVICE"
"""The same for the evaluator; empty if there is none."""
EVALUATOR_RANK_VARIABLE: Final = "LOCAL_EVALUATOR_RANK"
"""The evaluator's `LOCAL_RANK`. By default it follows those of the workers."""

THREADS_MAX: Final = 1024
"""Upper limit, above the core count of any machine."""

Threads = Annotated[int, Field(ge=0, le=THREADS_MAX)]


class _ClientSettings(BaseModel):
    """Settings common to workers and evaluators."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    broker: Annotated[BrokerAddress, Trait.LOCAL] = Field(
        default=DEFAULT_BROKER,
        description="broker address: tcp://HOST:PORT with the first of three ports, or wss://HOST/PATH",
    )
    key: Annotated[Path | None, Trait.LOCAL] = Field(
        default=None, description="key file from `isles keys`; omit it for a broker without authentication"
    )
    relay: Annotated[BrokerAddress | None, Trait.LOCAL] = Field(
        default=None,
        description="address of the regional relay to connect through; a broker address, if also set, is the fallback",
    )
    relay_timeout_seconds: Positive = Field(
        default=RELAY_TIMEOUT_SECONDS,
        description="seconds of relay silence before falling back to the broker; allow several heartbeats",
    )
    device: DeviceName = Field(default="auto", description="compute device; auto is cuda if available, else cpu")

    @property
    def route(self) -> Route:
        """The route to the run. With a relay, the broker is used only if it was set explicitly."""
        broker = self.broker if self.relay is None or "broker" in self.model_fields_set else None
        return Route(broker, self.key, self.relay, self.relay_timeout_seconds)

    @property
    def address(self) -> str:
        """The primary address, for messages."""
        return self.route.address


class WorkerSettings(_ClientSettings):
    """A worker's identity, compute resources, checkpoints and timeouts."""

    invite: Path | None = Field(default=None, description="file from `isles invite`, with addresses, key and region")
    id: Annotated[str, Field(max_length=NAME_LENGTH_MAX)] = Field(
        default="",
        description="worker ID, stable across restarts; if empty, assigned by the broker (with a key) or derived "
        "from the host name",
    )
    region: Name = Field(default="local", description="region name, for status output and relays")
    threads: Threads = Field(
        default=0, description="CPU threads per tensor operation; 0 = torch's default, within the CPU quota"
    )
    precision: Annotated[Precision, Flag(), Trait.AFFECTS_MEMORY] = Field(
        default="auto",
        description="autocast precision; auto is bf16 (fp16 on older GPUs) for --model on CUDA, and fp32 otherwise",
    )
    tf32: Annotated[bool, Flag()] = Field(
        default=False, description="train with TensorFloat-32 for fp32 matrix products, on Ampere and newer GPUs"
    )
    parallel: Annotated[Parallel, Trait.LOCKSTEP] = Field(
        default="none",
        description="under torchrun, train one model on all ranks with DDP or FSDP2; none = one worker per process",
    )
    device_copies: Literal["async", "blocking"] = Field(
        default="async",
        description="async computes a round on the GPU, and copies only quantised values in the background; blocking "
        "copies the parameters to the host in the training thread, and pins no memory",
    )
    gradient_accumulation: Annotated[
        int,
        Field(ge=1, le=65_536),
        Flag(aliases=("--grad-accum", "--gradient-accumulation-steps")),
        Trait.LOCKSTEP,
        Trait.AFFECTS_MEMORY,
    ] = Field(default=1, description="batches per optimizer step")
    memory_limit: Annotated[MemorySize, Flag()] = Field(
        default=0, description="memory that this worker may use on its device, such as 20GiB; 0 = what is free"
    )
    micro_batch_size: Annotated[int, Field(ge=0, le=65_536), Flag(), Trait.AFFECTS_MEMORY] = Field(
        default=0, description="most examples per forward pass; does not change the gradient; 0 = as memory allows"
    )
    torch_compile: Annotated[bool, Flag()] = Field(
        default=False, description="compile the repeated blocks of a built-in task's model with torch.compile"
    )
    use_kernels: Annotated[bool, Flag()] = Field(
        default=False,
        description="download GPU kernels for --model from the Hugging Face Hub and run them; never taken from the run",
    )
    step_seconds: Annotated[NotNegative, Flag()] = Field(
        default=0.0, description="minimum seconds per inner step; 0 = full speed"
    )
    num_shards: Annotated[int, Field(ge=1, le=SHARDS_MAX), Trait.LOCKSTEP] = Field(
        default=16, description="number of data shards to lease at a time"
    )
    checkpoint_dir: Annotated[Path | None, Trait.LOCAL] = Field(
        default=Path("checkpoints"),
        description="folder for checkpoints, with one subfolder per worker; without it a restarted worker cannot "
        "resume",
    )
    checkpoint_seconds: Positive | None = Field(
        default=None,
        description="seconds between checkpoints; if unset, 10, or as many as keep their mean rate under 3 MB/s",
    )
    join_timeout_seconds: Annotated[Positive, Trait.LOCKSTEP] = Field(
        default=120.0, description="seconds to wait for the broker or for data without progress before giving up"
    )
    await_run: bool = Field(
        default=False,
        description="never start the run: wait until another worker has defined its labels, length and settings",
    )
    follow_any_run: Annotated[bool, Flag()] = Field(
        default=False,
        description="on an invited machine: join the next run even if it uses this machine's private data, or other "
        "remote code; never taken from the run",
    )
    drain_timeout_seconds: Annotated[Positive, Trait.LOCKSTEP] = Field(
        default=30.0, description="seconds without progress before giving up on merging the remaining work"
    )
    broker_timeout_seconds: NotNegative = Field(
        default=0.0,
        description="seconds without a broker before writing a checkpoint and exiting with code 12; 0 = no limit",
    )
    log_every_seconds: Positive = Field(default=5.0, description="seconds between progress log lines")

    _follows_invite: bool = PrivateAttr(default=False)

    @property
    def route(self) -> Route:
        """The route to the run. It follows edits of the invite, unless an address was also given."""
        return replace(super().route, follows_invite=self._follows_invite)

    @model_validator(mode="wrap")
    @classmethod
    def _read_invite(cls, given: Any, validate: ModelWrapValidatorHandler[Self]) -> Self:
        if not isinstance(given, dict) or given.get("invite") is None:
            return validate(given)
        settings = validate(apply_invite(given))
        settings._follows_invite = gives_addresses(given)  # noqa: SLF001 - same class
        return settings

    @field_validator("id")
    @classmethod
    def _check_id(cls, name: str) -> str:
        return _checked_name(name)

    @model_validator(mode="after")
    def _check(self) -> Self:
        _check_join_timeout(self.route, self.join_timeout_seconds)
        return self


FOLLOW_THE_RUN: Final = ("every_cycles", "every_seconds_min", "time_fraction_max", "save_best")
"""The evaluator's settings whose defaults give way to the search for the best model."""


class EvaluatorSettings(_ClientSettings):
    """An evaluator's schedule and timeouts."""

    id: Annotated[str, Field(max_length=NAME_LENGTH_MAX)] = Field(
        default="evaluator", description="evaluator ID, unique in the run"
    )
    threads: Threads = Field(
        default=1, description="CPU threads per tensor operation; 0 = torch's default, within the CPU quota"
    )
    offload: bool = Field(
        default=False,
        description="keep the model in host memory and move one layer at a time to the device; if unset, only if "
        "the model does not fit beside a worker",
    )
    every_cycles: Annotated[int, Field(ge=1, le=1_000_000)] = Field(
        default=1, description="new versions of every fragment between evaluations"
    )
    every_seconds_min: NotNegative = Field(
        default=5.0, description="minimum seconds between the starts of two evaluations"
    )
    time_fraction_max: Annotated[float, Field(gt=0, le=1)] = Field(
        default=0.05, description="largest fraction of the time spent validating while the run trains"
    )
    quiet_seconds: Positive = Field(
        default=5.0, description="seconds without a new version before a finished run is evaluated again"
    )
    save_every: Annotated[int, Field(ge=0, le=BUDGET_MAX), Flag()] = Field(
        default=0, description="keep an intermediate model every this many merged tokens; 0 = none"
    )
    save_total_limit: Annotated[int, Field(ge=0, le=BUDGET_MAX), Flag()] = Field(
        default=0, description="keep only this many of the newest --save-every models, besides the best one; 0 = all"
    )
    save_best: Annotated[bool, Flag()] = Field(
        default=True,
        description="keep the model with the lowest validation loss in models/best; if given, also validate after "
        "each epoch or tenth of the budget",
    )
    save_dir: Path = Field(default=Path("models"), description="folder for intermediate models and the best one")
    niceness: Annotated[int, Field(ge=0, le=19)] = Field(
        default=5, description="nice increment, to yield CPU to workers on the same machine; 0 = none"
    )
    join_timeout_seconds: Positive = Field(default=120.0, description="seconds to wait for the broker before giving up")
    record_timeout_seconds: NotNegative = Field(
        default=0.0, description="seconds to wait for the first worker to start the run; 0 = no limit"
    )
    fetch_timeout_seconds: Positive = Field(
        default=600.0, description="seconds without progress in fetching the fragments before a retry"
    )
    final_timeout_seconds: Positive = Field(
        default=30.0, description="seconds without progress before giving up on the final fetch and report"
    )

    @field_validator("id")
    @classmethod
    def _check_id(cls, name: str) -> str:
        if not name:
            raise ValueError("an evaluator needs a name")
        return _checked_name(name)

    @model_validator(mode="after")
    def _check(self) -> Self:
        if wrong := timeout_errors(times_of("evaluator", self)):
            raise ValueError(wrong[0])
        _check_join_timeout(self.route, self.join_timeout_seconds)
        return self


def _check_join_timeout(route: Route, join_timeout_seconds: float) -> None:
    if route.relay and route.broker and join_timeout_seconds <= route.relay_timeout_seconds:
        raise ValueError(
            f"join_timeout_seconds = {join_timeout_seconds:g} must exceed relay_timeout_seconds = "
            f"{route.relay_timeout_seconds:g}, or joining times out before the fallback to the home broker. Raise the "
            "first or lower the second."
        )


def _checked_name(name: str) -> str:
    if name and not is_name(name):
        raise ValueError(
            f"{name!r} is not a valid name. Use up to {NAME_LENGTH_MAX} lower-case letters, digits, dots, dashes and "
            "underscores, starting and ending with a letter or digit."
        )
    return name
