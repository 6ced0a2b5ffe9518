"""Inputs of the goodput simulation: the fleet, its failure model and its recovery times.

Four values are fitted to the table in Decoupled DiLoCo (arXiv 2604.21428), which gives a chip's mean time between
failures but not the cost of a failure: `restart_seconds`, `scale_down_seconds`, `scale_up_seconds` and
`return_wait_seconds`. The table is in `isles.ops.planning.goodput.published`. All other values are modelling
assumptions or run settings.
"""

from typing import Annotated, Final, Literal

from pydantic import BaseModel, ConfigDict, Field

from isles.proto.run.presets import QUORUM_MAX
from isles.proto.run.record import NotNegative, Positive, Share, SyncSettings

YEAR_SECONDS: Final = 365.25 * 86_400
CHIPS_MAX: Final = 100_000_000
"""Forty times the largest fleet of the published table; a month of it has 8 million failures."""
LEARNERS_MAX: Final = 1024
"""Four times the largest learner count measured on one broker."""
DAYS_MAX: Final = 3660.0
"""Ten years, which exceeds any machine's service life."""

Returns = Literal["constant", "exponential", "lognormal"]
System = Literal["data-parallel", "elastic", "decoupled"]

SYSTEM_NAMES: Final[dict[System, str]] = {
    "data-parallel": "data parallel, not elastic",
    "elastic": "data parallel, elastic",
    "decoupled": "decoupled",
}
"""Display names for tables."""

_Days = Annotated[float, Field(ge=0, le=DAYS_MAX, allow_inf_nan=False)]
_Steps = Annotated[int, Field(ge=1, le=1_000_000)]


class Scenario(BaseModel):
    """A fleet and its training configuration. Each time field's suffix gives its unit."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    chips: Annotated[int, Field(ge=1, le=CHIPS_MAX)] = Field(
        default=1_200_000, description="Number of chips in the fleet."
    )
    learners: Annotated[int, Field(ge=1, le=LEARNERS_MAX)] = Field(
        default=8, description="M: number of workers, which share the chips evenly."
    )
    days: Annotated[float, Field(gt=0, le=DAYS_MAX, allow_inf_nan=False)] = Field(
        default=30.0, description="Simulated time, in days."
    )
    seed: Annotated[int, Field(ge=0, lt=2**63)] = Field(default=1, description="Random seed.")

    chip_failure_years: Positive = Field(
        default=1.0, description="Mean time between two failures of one chip, in years."
    )
    failure_shape: Annotated[float, Field(ge=0.3, le=10, allow_inf_nan=False)] = Field(
        default=1.0,
        description="Shape of the Weibull distribution of the time between two failures of a chip: 1 = exponential, "
        "below 1 = a chip that failed soon fails again, above 1 = chips wear out.",
    )
    slice_chips: Annotated[int, Field(ge=1, le=1_000_000)] = Field(
        default=64,
        description="Number of chips (a host or rack) that an elastic group loses while one of them is down.",
    )
    return_minutes: Positive = Field(default=10.0, description="Mean repair time of a chip, in minutes.")
    return_distribution: Returns = Field(
        default="exponential",
        description="Distribution of the repair time. For lognormal, the standard deviation equals the mean.",
    )

    restart_seconds: Positive = Field(
        default=75.0,
        description="Pause of a non-elastic group after a failure, in seconds (fitted).",
    )
    scale_down_seconds: Positive = Field(
        default=20.0, description="Pause of an elastic group to remove a failed chip, in seconds (fitted)."
    )
    scale_up_seconds: Positive = Field(
        default=15.0, description="Pause of an elastic group to readmit repaired chips, in seconds (fitted)."
    )
    return_wait_seconds: NotNegative = Field(
        default=80.0,
        description="Time that a repaired chip waits for a pause before forcing one, in seconds (fitted).",
    )

    places: Annotated[int, Field(ge=1, le=LEARNERS_MAX)] = Field(
        default=8, description="Number of sites of differing speed that data-parallel training keeps in lock step."
    )
    speed_spread: Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)] = Field(
        default=0.0, description="Standard deviation of site and worker speeds, as a fraction of the mean."
    )
    step_jitter: Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)] = Field(
        default=0.0, description="Standard deviation of a site's step time, as a fraction of the mean."
    )

    learner_failure_days: _Days = Field(
        default=0.0, description="Mean time between crashes of a worker, in days. 0 disables them."
    )
    learner_outage_seconds: Positive = Field(
        default=300.0, description="Mean restart time of a crashed worker, in seconds."
    )
    checkpoint_seconds: Positive = Field(
        default=600.0, description="Interval between a worker's checkpoints, in seconds."
    )

    step_seconds: Positive = Field(default=1.0, description="Time of one inner step, in seconds.")
    interval_steps: _Steps = Field(default=24, description="H: inner steps between two contributions to one fragment.")
    num_fragments: Annotated[int, Field(ge=1, le=4096)] = Field(default=24, description="P: number of fragments.")
    quorum: Annotated[int, Field(ge=1, le=QUORUM_MAX)] = Field(
        default=1, description="K: number of workers that a round waits for, capped at the number of live workers."
    )
    overlap_steps: NotNegative = Field(
        default=2.0, description="tau: inner steps that a synchronisation may take, which the grace window fills."
    )
    grace_share: Share = Field(default=0.9, description="gamma: fraction of the slack that the grace window may use.")
    grace_min_seconds: NotNegative = Field(default=0.0, description="Shortest grace window, in seconds.")
    grace_max_seconds: NotNegative = Field(default=10.0, description="Longest grace window, in seconds.")
    sync_requests: bool = Field(
        default=True, description="Whether an open round sends sync requests to workers that have not contributed."
    )
    message_seconds: NotNegative = Field(
        default=0.05, description="One-way latency between a worker and the broker, in seconds."
    )
    transfer_seconds: NotNegative = Field(
        default=0.3,
        description="Transfer time of a contribution or version between a worker and the broker, in seconds.",
    )
    sync_seconds: NotNegative = Field(default=0.3, description="Time of a merge and its commit, in seconds.")
    learner_lease_seconds: Positive = Field(
        default=10.0, description="Time after which rounds stop waiting for a paused worker, in seconds."
    )

    broker_failure_days: _Days = Field(
        default=0.0, description="Mean time between broker crashes, in days. 0 disables them."
    )
    broker_outage_seconds: Positive = Field(default=30.0, description="Duration of a broker outage, in seconds.")
    outer_failure_days: _Days = Field(
        default=0.0, description="Mean time between crashes of the active outer, in days. 0 disables them."
    )
    outer_outage_seconds: Positive = Field(
        default=3.0,
        description="Outer failover time, in seconds: the lease duration, or the restart time if there is no standby.",
    )

    @property
    def seconds(self) -> float:
        """The simulated time, in seconds."""
        return self.days * 86_400

    @property
    def sync(self) -> SyncSettings:
        """The sync settings to pass to the outer's quorum and grace window functions."""
        return SyncSettings(
            interval_steps=self.interval_steps,
            num_fragments=self.num_fragments,
            quorum=self.quorum,
            overlap_steps=self.overlap_steps,
            grace_share=self.grace_share,
            grace_min_seconds=self.grace_min_seconds,
            grace_max_seconds=self.grace_max_seconds,
            sync_requests=self.sync_requests,
        )

    def for_system(self, system: System) -> Scenario:
        """Return the scenario for `system`. Systems that are not decoupled use a single learner."""
        return self if system == "decoupled" else self.model_copy(update={"learners": 1})
