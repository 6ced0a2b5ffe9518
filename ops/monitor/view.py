"""An immutable view of a run, shared by the terminal, the dashboard and the exporters.

Every number is finite, and None means unknown. Times are Unix seconds on the broker's clock. Metric names, device names
and event texts come from clients, so show them as plain text.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from isles.ops.crash import Crash
from isles.proto.messages import RelayInfo, Status, SyncInfo, Totals

Verdict = Literal["healthy", "warning", "critical", "waiting", "finished", "failed", "stopped", "unreachable"]
"""`warning`: the run advances, but needs attention. `critical`: it does not advance. `waiting`: it has not begun.
`failed`: its launcher or follower has given it up. Only a `RunSource` knows that.
"""

LearnerState = Literal[
    "starting", "training", "draining", "stalled", "silent", "quarantined", "crashed", "failed", "left", "gone"
]
"""`stalled`: heartbeats without work. `silent`: no heartbeats. `left`: a clean exit. `gone`: silent for a long time,
or absent for an unknown reason. `crashed`: it has died, and does not train again yet. `failed`: it was given up.
"""
WORKING_STATES: Final[frozenset[LearnerState]] = frozenset({"starting", "training", "draining"})


@dataclass(frozen=True)
class Finding:
    """One reason why a run is not healthy."""

    name: str
    """Stable identifier, such as `learner.silent`."""
    level: Literal["info", "warning", "critical"]
    text: str
    remedy: str = ""
    subjects: tuple[str, ...] = ()
    """The affected learners or relays."""
    since_unix: float | None = None


@dataclass(frozen=True)
class Health:
    verdict: Verdict
    summary: str
    """One sentence for a headline."""
    findings: tuple[Finding, ...] = ()
    """Most severe first."""


@dataclass(frozen=True)
class LearnerView:
    learner: str
    region: str
    state: LearnerState
    last_seen_seconds: float = 0.0
    last_contribution_seconds: float | None = None
    """Age of its last accepted contribution."""
    steps: int = 0
    tokens: int = 0
    tokens_per_second: float = 0.0
    """0 unless it is training."""
    step_seconds: float = 0.0
    num_shards: int = 0
    device: str = ""
    loss: float | None = None
    learning_rate: float | None = None
    blocked_seconds: float | None = None
    """Time that its training thread has spent in isles since its process started."""
    blocked_fraction: float | None = None
    """The same as a share of recent wall time."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    """Latest custom metrics."""
    not_finite: tuple[str, ...] = ()
    """Metrics, including `loss`, whose latest values were NaN or infinite."""
    merged_share: float | None = None
    waiting_fraction: float | None = None
    """Both as in `WorkerShare`."""
    host: str = ""
    """Under Docker, the container's ID."""


@dataclass(frozen=True)
class WorkerShare:
    """A learner's work totals for the run, kept after it leaves."""

    learner: str
    region: str
    merged_share: float
    """Its share of the merged tokens."""
    waiting_fraction: float | None = None
    """Share of its time, since its last start, in which it has waited for rounds or in outages."""
    num_workers: int = 1
    """More for `REGION.others`."""


@dataclass(frozen=True)
class RegionView:
    region: str
    learners: tuple[LearnerView, ...] = ()
    relays: tuple[RelayInfo, ...] = ()

    @property
    def num_working(self) -> int:
        return sum(one.state in WORKING_STATES for one in self.learners)

    @property
    def tokens_per_second(self) -> float:
        return sum(one.tokens_per_second for one in self.learners)


@dataclass(frozen=True)
class SourceView:
    """One source of a run that streams or mixes its data."""

    name: str
    share: float
    """This source's fraction of the tokens that the learners have trained on since their processes started."""
    passes: int = 1
    """Above 1, the source repeats."""


@dataclass(frozen=True)
class SiteView:
    """One site of a run with private data. `SiteInfo` defines the fields that it shares."""

    site: str
    num_examples: int | None = None
    num_workers: int = 0
    num_live: int = 0
    intended_share: float | None = None
    actual_share: float | None = None
    passes: float | None = None
    validation: Mapping[str, float | None] = field(default_factory=dict)
    """The site's newest metrics of the global model. Here, None stands for NaN or infinity."""
    validated_tokens: float | None = None
    """The merged tokens of the model that it validated."""
    validated_unix: float | None = None
    is_final: bool = False
    """Whether that model is the newest of a finished run."""
    epsilon: float | None = None
    """The limit of the site's privacy budget, if it has one."""
    delta: float | None = None
    is_privacy_spent: bool = False
    paced_by: str | None = None
    retired: str | None = None


@dataclass(frozen=True)
class SiteMean:
    """The sites' newest validations, combined."""

    metrics: Mapping[str, float | None]
    """The means by intended share, of the metrics that all counted sites report. None if no value is finite."""
    worst_site: str | None = None
    """The site with the highest loss."""
    worst_loss: float | None = None
    missing_sites: tuple[str, ...] = ()
    """The sites that are not retired, and are not in the means or have no finite loss."""
    mixes_versions: bool = False
    is_final: bool = False
    """Whether all counted sites validated the final model."""
    notes: tuple[str, ...] = ()
    """Sentences on what the means lack or mix."""


class Traffic(NamedTuple):
    """The bytes of payload that the broker has received and sent."""

    up: int
    down: int


class Point(NamedTuple):
    unix: float
    tokens: float
    """Tokens merged by then."""
    value: float


Series = tuple[Point, ...]
"""Oldest first, about 1,000 points at most. New points are appended, and old ones are averaged or thinned out."""


@dataclass(frozen=True)
class History:
    """The run's curves. Successive views share one object until a curve changes."""

    train_loss: Series = ()
    validation_loss: Series = ()
    learning_rate: Series = ()
    tokens_per_second: Series = ()
    """Tokens trained per second, over all learners."""
    learners: Series = ()
    """Learners that were training."""
    participation: Series = ()
    """Contributions per round."""
    goodput: Series = ()
    """From 0 to 1, like `RunView.goodput`."""
    blocked_fraction: Series = ()
    bytes_up_per_second: Series = ()
    bytes_down_per_second: Series = ()
    training_seconds: Series = ()
    """The bill's time of training so far."""
    metrics: Mapping[str, Series] = field(default_factory=dict)
    """Custom metrics, averaged over the learners."""
    evaluations: Mapping[str, Series] = field(default_factory=dict)
    """The other metrics of the evaluator or the script, such as `validation_accuracy`."""
    sites: Mapping[str, Series] = field(default_factory=dict)
    """The sites' validation metrics, as `SITE/METRIC`."""
    site_means: Mapping[str, Series] = field(default_factory=dict)
    """Their weighted means, by metric."""
    worst_site_loss: Series = ()
    outages: Series = ()
    """The first sample after each time without a broker or learners. The value is that time in seconds."""
    pauses: Series = ()
    """The start of each unusually long time without a round. The value is that time in seconds."""


@dataclass(frozen=True)
class TimelineEvent:
    """A broker log event that is kept in the store, or an event in the log of the run's launcher."""

    seq: int
    """Increases over the whole run, across broker restarts. Evicted events leave gaps. 0 for the launcher's."""
    unix: float
    level: str
    """`info`, `warning` or `error`."""
    event: str
    text: str = ""
    """The event as a sentence."""
    learner: str = ""
    region: str = ""
    fields: Mapping[str, Any] = field(default_factory=dict)
    """The log event's fields."""


@dataclass(frozen=True)
class StragglerView:
    """A learner that is too slow to be worth waiting for. `Straggler` in `proto.messages` explains the fields."""

    learner: str
    cause: str
    seconds: float
    needed_by: str
    merged_share: float
    """Its share of the merged tokens."""


@dataclass(frozen=True)
class RoundsView:
    """The rounds so far. The times are None until a worker has measured a round."""

    per_fragment: int
    """The lowest number of rounds that any fragment has had."""
    steps: float | None = None
    """The time of a round in steps: from taking a delta to applying its version."""
    seconds: float | None = None
    waiting_fraction: float | None = None
    """Share of the learners' time, since their last starts, in which they have waited for rounds."""
    advice: str = ""
    """Advice on how to wait less, if the waiting share is large."""
    stragglers: tuple[StragglerView, ...] = ()
    """The slowest first."""
    limited_by: str = ""
    """A description of the run's bottleneck."""
    recent_waiting_fraction: float | None = None
    """In a live run: the share of waiting in its last cycles, from which `limited_by` then follows."""


@dataclass(frozen=True)
class RunView:
    """Everything known about a run at one moment. While the broker is unreachable, the last values are kept."""

    place: str
    """The broker address or run folder, for messages."""
    health: Health
    revision: int = 0
    """Increases with every view of one source."""
    is_live: bool = False
    """Whether a broker is answering."""
    run: str = ""
    """Empty until the first worker creates the run."""
    name: str = ""
    """The run's display name, from NEXT_RUN or its folder."""
    store: str = ""
    """Random store ID. If it changes, this is another run, and event sequence numbers start again."""
    unix: float = 0.0
    """Time of the values. For a stopped run, its last activity."""
    started_unix: float | None = None
    progress: float = 0.0
    eta_seconds: float | None = None
    """Time left at the recent rate of progress."""
    num_parameters: int = 0
    totals: Totals = field(default_factory=Totals)
    tokens_per_second: float = 0.0
    token_unit: str = "tokens"
    """The word for the run's counts of tokens, from its record."""
    train_loss: float | None = None
    validation_loss: float | None = None
    not_finite: frozenset[str] = frozenset()
    """The metrics whose newest value is NaN or infinite, such as `loss` or `validation_loss`. Such a loss is None
    above, and the curve of such a metric ends with an outdated value.
    """
    participation: float | None = None
    """Recent contributions per round. For a run that has ended, the mean."""
    goodput: float | None = None
    """Share of all trained tokens that have been merged."""
    bytes_up_per_second: float = 0.0
    bytes_down_per_second: float = 0.0
    last_round_seconds: float | None = None
    """Age of the newest merged version."""
    sync: SyncInfo | None = None
    """The sync values in effect. For a run that has ended, the last ones."""
    rounds: RoundsView | None = None
    sources: tuple[SourceView, ...] = ()
    regions: tuple[RegionView, ...] = ()
    history: History = field(default_factory=History)
    events: tuple[TimelineEvent, ...] = ()
    """Oldest first: at most 1,000 of the broker, and from a `RunSource` also the launcher's."""
    status: Status | None = None
    """The broker's reply, for fragments, leases and store usage. None before the first one."""
    sites: tuple[SiteView, ...] = ()
    site_mean: SiteMean | None = None
    sites_awaited: int = 0
    """Further sites that must join before the first step."""
    workers: tuple[WorkerShare, ...] = ()
    """The largest share first."""
    crashes: tuple[Crash, ...] = ()

    def expects(self, learner: LearnerView) -> bool:
        """Return whether a learner counts in "3 of 4 working". A silent one does not during ordinary churn."""
        if learner.state == "silent":
            return not any((one.name, one.level) == ("learner.silent", "info") for one in self.health.findings)
        return learner.state not in ("left", "gone")

    @property
    def traffic(self) -> Traffic:
        """The figures of the summary: those of the bill, or else the totals of a run that began without one."""
        bill = self.status.telemetry.bill if self.status and self.status.telemetry else None
        counts = self.totals if bill is None or bill.is_partial else bill
        return Traffic(counts.bytes_up, counts.bytes_down)

    @property
    def num_learners_peak(self) -> int:
        """The most learners that have trained at once."""
        return round(max((point.value for point in self.history.learners), default=0))

    @property
    def learners(self) -> tuple[LearnerView, ...]:
        """All learners, by region and name."""
        return tuple(learner for region in self.regions for learner in region.learners)
