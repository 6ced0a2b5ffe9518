"""Settings of `isles plan`: the model, sites, links and synchronisation."""

from typing import Annotated, Final, Literal

from pydantic import BaseModel, ConfigDict, Field

from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.rules.sizing import ModelSize
from isles.proto.run.codec_names import CodecName
from isles.proto.run.record import ApplyRule, Features, MinRounds, NotNegative, Positive, Share, SyncSettings

DAY_SECONDS: Final = 86_400.0
SITES_MAX: Final = 1024
"""Four times the largest learner count measured on one broker."""
PARAMETERS_MAX: Final = 10**14
"""Ten times the size of the largest models discussed publicly."""
SLOWDOWN: Final = 2.0
"""The rates are CPU times. Real processes also wait for each other and for the disk, and took 1.8 times as long."""

PUBLISHED_PARAMETERS: Final = 5_000_000_000
PUBLISHED_GBIT: Final = (198.0, 0.84)
"""Data-parallel and decoupled rates (arXiv 2604.21428): 8 sites, 5 B parameters, 4 bits, 24 fragments, 1 s steps."""
PUBLISHED_BITS: Final = 4 + 16 / 512
"""Fitted: 4 bits plus one float16 scale per 512 values gives 0.84 Gbit/s, against 0.83 without scales."""

_Count = Annotated[int, Field(ge=1, le=1_000_000)]
_Bits = Annotated[float, Field(ge=0, le=64, allow_inf_nan=False)]


class Rates(BaseModel):
    """Seconds per 10^9 values, on one core or GPU. `benchmarks/scale/README.md` has the source of each default."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    contribution: float = 1.0
    """The outer screens and adds one contribution."""
    version: float = 26.0
    """The outer whitens, steps, encodes and hashes a version."""
    unwhitened_version: float = 9.4
    """The same without whitening."""
    checkpoint: float = 41.0
    """The outer encodes its state."""
    commit: float = 0.01
    """For each fragment, whatever its size: the messages and synced writes of a version, in seconds."""
    serial_share: float = 0.04
    """The share of an outer's CPU time that holds the GIL, and that further cores therefore do not shorten."""
    load: float = 10.0
    """A learner or an outer checks and decodes one part of a checkpoint."""

    blocking: float = 0.05
    """Training waits while a learner's GPU subtracts, quantises and applies."""
    submit: float = 0.0006
    """The same for each fragment, whatever its size, in seconds."""
    learner: float = 3.8
    """Meanwhile its host compresses the contribution, and decodes, adds and checks the version."""

    cpu_learner: float = 8.4
    """A learner on a CPU encodes a contribution and receives a version, which takes its time from the steps."""
    cpu_copies: float = 1.0
    """It also takes a snapshot and applies the version."""
    cpu_submit: float = 0.002
    """Its time for each fragment, in seconds."""

    is_local: bool = False
    """Whether those that `isles plan --measure` times are of this machine."""

    @property
    def on_cpu(self) -> Rates:
        """The rates of learners that train on a CPU."""
        own = {"blocking": self.cpu_copies + self.cpu_learner, "submit": self.cpu_submit, "learner": self.cpu_learner}
        return self.model_copy(update=own)

    def outer_speed_up(self, num_cores: int) -> float:
        """Return how many times as fast an outer is on these cores as on one, by Amdahl's law."""
        return num_cores / (1 + self.serial_share * (num_cores - 1))


class PlanSettings(BaseModel):
    """Inputs of the capacity model. Rates are in Gbit/s (10^9 bits per second)."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    parameters: Annotated[int, Field(ge=1, le=PARAMETERS_MAX)] = Field(
        default=PUBLISHED_PARAMETERS, description="Number of model parameters."
    )
    largest_fragment: Annotated[int, Field(ge=0)] = Field(
        default=0, description="Parameters in the largest fragment. 0 assumes equal fragments."
    )
    learning_rate: NotNegative = Field(default=0.0, description="Peak inner learning rate. 0 assumes a high one.")
    rate_limit: NotNegative = Field(default=0.0, description="The highest rate that step scaling gives the model.")
    rates: Rates = Field(default=Rates(), description="CPU time of the outer and the workers.")
    dtype: Literal["fp32", "bf16"] = Field(
        default="fp32", description="Type in which the parameters are stored; fp32 with mixed precision."
    )
    sites: Annotated[int, Field(ge=1, le=SITES_MAX)] = Field(
        default=8, description="Number of sites, each with one worker."
    )
    step_seconds: Positive = Field(default=1.0, description="Time of one inner step, in seconds.")
    up_gbit: Positive = Field(default=2.0, description="Uplink capacity of each site, in Gbit/s.")
    down_gbit: Positive = Field(default=2.0, description="Downlink capacity of each site, in Gbit/s.")
    broker_gbit: Positive = Field(
        default=25.0, description="Link capacity of the broker's host in each direction, in Gbit/s."
    )
    round_trip_seconds: NotNegative = Field(
        default=0.1, description="Round-trip time between a site and the broker, in seconds."
    )

    interval_steps: _Count = Field(default=24, description="H: inner steps between two contributions to one fragment.")
    num_fragments: _Count = Field(default=24, description="P: number of fragments.")
    overlap_steps: NotNegative = Field(
        default=2.0, description="tau: inner steps that a synchronisation may overlap with training."
    )
    codec_up: CodecName = Field(default="step1.5", description="Codec of the deltas that workers send.")
    codec_down: CodecName = Field(default="step1.5", description="Codec of the updates that the outer publishes.")
    bits_up: _Bits = Field(default=0.0, description="Uplink bits per value. 0 uses the codec's measured value.")
    bits_down: _Bits = Field(default=0.0, description="Downlink bits per value. 0 uses the codec's measured value.")
    apply_rule: ApplyRule = Field(default="rebase", description="How a worker applies a new version.")
    checkpoint_versions: _Count = Field(
        default=16,
        description="Number of versions between checkpoints of a fragment. Unless given, slow merges lower it.",
    )
    checkpoint_bytes: Annotated[int, Field(ge=0)] = Field(
        default=1 << 30, description="Payload bytes per fragment that trigger an earlier checkpoint."
    )
    state_cache_bytes: Annotated[int, Field(ge=0)] = Field(
        default=4 << 30, description="Outer memory for fragment states, in bytes."
    )
    payload_cache_bytes: Annotated[int, Field(ge=0)] = Field(
        default=512 << 20, description="Outer memory for payloads awaiting a merge, in bytes."
    )

    features: Features = Field(default=AUTOMATIC, description="The run's features. Given sync settings remove some.")
    min_rounds: MinRounds | Literal["auto"] = Field(default="auto", description="Rounds that the workers wait for.")
    bandwidth_mbit: Positive | None = Field(default=None, description="Cap on each site's traffic, in Mbit/s.")

    utilisation_max: Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)] = Field(
        default=0.8,
        description="Maximum fraction of a link's or an outer's capacity to use. Determines the recommended H.",
    )
    cores_per_outer: _Count = Field(default=4, description="CPU cores of one outer. Determines the number of outers.")
    outers: _Count = Field(default=1, description="Number of outers, for the automatic H and the time of a restart.")
    days: Positive = Field(default=30.0, description="Length of the run, in days.")
    egress_dollars_per_gb: NotNegative = Field(default=0.05, description="Egress price, in dollars per 10^9 bytes.")

    gradient_bits: Annotated[float, Field(gt=0, le=64, allow_inf_nan=False)] = Field(
        default=16.0, description="Bits per gradient value in the data-parallel all-reduce."
    )
    reduce_share: Annotated[Share, Field(gt=0)] = Field(
        default=0.707,
        description="Fraction of a step available for the all-reduce (fitted). The backward pass is two thirds of a "
        "step.",
    )

    @property
    def size(self) -> ModelSize:
        largest = self.largest_fragment or -(-self.parameters // self.num_fragments)
        return ModelSize(self.parameters, largest, self.num_fragments)

    @property
    def sync(self) -> SyncSettings:
        """The sync settings that affect sizes and CPU time."""
        return SyncSettings(codec_up=self.codec_up, codec_down=self.codec_down, apply_rule=self.apply_rule)

    @property
    def slow_case(self) -> PlanSettings:
        """The same plan at the slow end of its range."""
        rates = {name: SLOWDOWN * value for name, value in self.rates if isinstance(value, float)}
        del rates["serial_share"]
        return self.model_copy(update={"rates": self.rates.model_copy(update=rates)})

    @property
    def run_steps(self) -> int:
        """The inner steps of each site."""
        return max(1, round(self.days * DAY_SECONDS / self.step_seconds))

    @property
    def interval_seconds(self) -> float:
        return self.interval_steps * self.step_seconds


Direction = Literal["up", "down", "in", "out", "ring"]
