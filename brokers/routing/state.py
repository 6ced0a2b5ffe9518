"""State shared by the broker's handlers: the index, the time and the connected clients. Pure."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Literal

from isles.brokers.auth.access import AccessControl
from isles.brokers.base.events import Bytes, Instruction, Log, Publish, Send
from isles.brokers.base.limits import RoutingSettings
from isles.brokers.base.sessions import Sessions
from isles.brokers.core import ledger
from isles.brokers.core.best_scores import BestScores
from isles.brokers.core.cooldown import Cooldown
from isles.brokers.core.deliveries import Deliveries
from isles.brokers.core.ending import Ending
from isles.brokers.core.leases import Leases
from isles.brokers.core.lineage import Lineage
from isles.brokers.core.membership import Membership
from isles.brokers.core.migration import migrate_store
from isles.brokers.core.pinned_chains import PinnedChains
from isles.brokers.core.privacy import PrivacyBudgets
from isles.brokers.core.relay_registry import RelayRegistry
from isles.brokers.core.rollback_points import PointKeeper
from isles.brokers.core.site_epoch import SiteEpoch
from isles.brokers.core.site_reports import SiteReports
from isles.brokers.core.sites import Sites
from isles.brokers.core.step_counter import StepCounter
from isles.brokers.core.validations import Validations
from isles.brokers.monitoring.alerts import Alerts
from isles.brokers.monitoring.draws import DrawComparison
from isles.brokers.monitoring.processes import Processes
from isles.brokers.monitoring.recorder import Recorder
from isles.brokers.monitoring.refusals import Refusals
from isles.brokers.monitoring.remote_logs import RemoteLogs
from isles.brokers.store.index import DamagedEntryError, Index
from isles.brokers.transfer.downloads import Downloads
from isles.brokers.transfer.quotas import MemoryQuota, OfferRates, UnusedBlobs, shares_of
from isles.brokers.transfer.uploads import Uploads
from isles.proto.auth.keys import AllowList
from isles.proto.messages import Channel, Hint, Message, Pace, RunState, SyncChoices, SyncCosts
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, RunRecord

BYTES_PER_VALUE_MAX: Final = 8
"""Contribution size limit per value. The widest codec takes 4 bytes; headers and failed compression add little."""
CONTRIBUTION_BYTES_MIN: Final = 16 << 20
"""Size allowed for any contribution, however small its fragment. One maximum-size chunk is cheap to accept."""

NotificationKind = Literal["request", "settled", "initialised", "report", "beat"]


@dataclass
class State:
    """The state of one broker process; everything durable is in the index."""

    index: Index
    settings: RoutingSettings
    incarnation: str
    """Random per start of the process."""
    draw_token: Callable[[], str]
    """Generates unguessable session and rejoin tokens."""
    now: float
    """Monotonic time of the current event in seconds; initially the start time."""
    unix: float
    """The same instant in Unix seconds, for stored timestamps."""
    seq: int = 0
    """Sequence number of the last notification."""
    bytes_down: int = 0
    """Payload bytes sent to workers, evaluators and relays, not yet in the index."""
    damaged: set[str] = field(default_factory=set)
    """Digests of unreadable blobs. Uploading a blob again repairs it."""
    unused_since: dict[str, float] = field(default_factory=dict)
    """Digest -> monotonic time since which the blob is unreferenced. Blobs stored by an earlier process count from
    the start of this one.
    """
    unused: UnusedBlobs = field(default_factory=UnusedBlobs)
    """The same blobs, by the key name that uploaded them to this process."""
    sync_requests: dict[int, tuple[int, float]] = field(default_factory=dict)
    """Fragment -> the head version and the time of its last sync request."""
    choices: dict[int, tuple[int, SyncChoices]] = field(default_factory=dict)
    """Fragment -> the last version that a client has asked for, with its choices."""
    chains: PinnedChains = field(default_factory=PinnedChains)
    access: AccessControl = field(default_factory=AccessControl)
    refusals: Refusals = field(default_factory=Refusals)
    num_required: int = 0
    """Live learners that the leading outer requires for a merge, from its last LEASE."""
    merge_seconds: float = 0.0
    """The outer's typical time for a merge and its commit, from its last COMMIT."""
    deliveries: Deliveries = field(init=False)
    notified_at: float = field(init=False)
    started_at: float = field(init=False)
    sessions: Sessions = field(init=False)
    uploads: Uploads = field(init=False)
    downloads: Downloads = field(init=False)
    membership: Membership = field(init=False)
    sites: Sites = field(init=False)
    site_reports: SiteReports = field(init=False)
    privacy: PrivacyBudgets = field(init=False)
    ending: Ending = field(init=False)
    points: PointKeeper = field(init=False)
    validations: Validations = field(init=False)
    leases: Leases = field(init=False)
    offers: OfferRates = field(init=False)
    relays: RelayRegistry = field(init=False)
    quarantined: dict[str, float] = field(init=False)
    """Learner -> end of its quarantine in Unix seconds, possibly in the past."""
    alerts: Alerts = field(init=False)
    recorder: Recorder = field(init=False)
    processes: Processes = field(init=False)
    store: str = field(init=False)
    """Random name of the store."""
    validator: str = ""
    """With shared data: the worker whose turn it is to validate, if any."""
    _record: RunRecord | None = None
    _num_values: list[int] | None = None

    def __post_init__(self) -> None:
        settings, now = self.settings, self.now
        self.started_at = self.notified_at = now
        self.sessions = Sessions(self.draw_token, settings.sessions_max, settings.sessions_per_key_max)
        self.deliveries = Deliveries(self.sessions)
        first_transfer = int(self.incarnation[:8], 16) << 20
        self.uploads = Uploads(settings, MemoryQuota.per_direction(settings), first_transfer=first_transfer)
        self.downloads = Downloads(settings, MemoryQuota.per_direction(settings))
        self.offers = OfferRates(settings.offers_per_minute_max)
        self.relays = RelayRegistry(self.index, settings.learner_lease_seconds)
        self.alerts = Alerts(settings)
        self.draws = DrawComparison()
        self.site_reports = SiteReports(self.index)
        with self.index.transaction():
            migrate_store(self.index)
            self.store = ledger.store_name(self.index, self.incarnation)
            self.replaced_stores = Lineage.read(self.index).replaced
            self.quarantined = self.index.quarantined()
            self.leases = Leases(self.index, lease_seconds=settings.outer_lease_seconds, now=now)
            self.membership = Membership(
                self.index, lease_seconds=settings.learner_lease_seconds, num_shards=settings.num_shards, now=now
            )
            self.site_epoch = SiteEpoch(self.membership)
            self.sites = Sites(self.index, self.membership, settings)
            self.privacy = PrivacyBudgets(self.index, self.membership)
            self.cooldown = Cooldown.read(self.index)
            self.processes = Processes(self.index)
            self.recorder = Recorder(self.index, self.membership, self.relays, settings.heartbeat_seconds, now)
        self.remote_logs = RemoteLogs(self.alerts, self.refusals, self.recorder)
        self.ending = Ending(self.index, self.membership, settings, now)
        self.step_counter = StepCounter(self.index, self.membership, self.sessions, settings.heartbeat_seconds)
        self.best_scores = BestScores(self.index)
        self.points = PointKeeper(self.index, settings, self.damaged)
        self.validations = Validations(self.index, settings.early_stopping_patience)
        self.is_best_kept = False
        """Whether an evaluator has said that it keeps the best model."""
        self.recorder.start(self.incarnation, self.unix)

    def share_memory(self, allowed: AllowList | None) -> None:
        """Divide transfer memory among the key names. In-flight data over a new quota is left to finish."""
        for memory in (self.uploads.memory, self.downloads.memory):
            memory.share(shares_of(allowed))

    @property
    def record(self) -> RunRecord | None:
        """The run record, or None before INIT. Only its budget changes while the broker runs."""
        if self._record is None:
            try:
                self._record = ledger.run_record(self.index)
            except ValueError as error:
                raise DamagedEntryError(
                    "the run record in the index of the store is damaged: stop the broker and restore the store folder "
                    "from a copy"
                ) from error
        return self._record

    @property
    def has_sites(self) -> bool:
        """Whether the run exists and has sites with private data."""
        return self.record is not None and PRIVATE_SITES in self.record.features

    def private_site(self, learner: str) -> str:
        """Return a learner's site, or an empty string if the run has none."""
        return self.membership.site_of(learner) if self.has_sites else ""

    @property
    def paces(self) -> dict[str, Pace]:
        """The pace of each learner whose site is too fast for its share of the steps."""
        if self.record is None or PRIVATE_SITES not in self.record.features:
            return {}
        return self.sites.paces(self.record, self.now)

    def raise_budget(self, budget: Budget) -> None:
        """Store a larger budget and reopen the run."""
        assert self.record is not None
        self.extend_run(self.record.with_budget(budget))

    def change_rate(self, learning_rate: float) -> None:
        """Store another learning rate. A finished run stays finished. Raises ConfigError if the run cannot have it."""
        assert self.record is not None
        record = self.record.with_learning_rate(learning_rate, self.unix)
        ledger.put_run_record(self.index, record)
        self._record = record

    def extend_run(self, record: RunRecord) -> None:
        """Store a record with a new budget, and reopen the run."""
        ledger.put_run_record(self.index, record)
        self.ending.reopen()
        self._record = record

    def review_validations(self) -> list[Log]:
        """Take in new reports, which may end the run."""
        if self.record is not None:
            self.validations.read(self.record, self.sites.infos(self.record) if self.has_sites else ())
        self.validations.save()
        return self.review_ending()

    def review_ending(self) -> list[Log]:
        """Finish the run or make its model final, if that is due."""
        if self.record is None:
            return []
        recently = self.now - self.settings.learner_lease_seconds
        uploading = self.uploads.contributors(recently) - self.membership.blocked
        is_spent = bool(self.privacy.stopped) and self.privacy.are_all_spent(self.sites.retired)
        return self.ending.review(
            self.record,
            uploading,
            self.now,
            is_privacy_spent=is_spent,
            is_patience_spent=self.validations.is_patience_spent,
        )

    @property
    def run_state(self) -> RunState | None:
        """The budget and the phase of the run, or None before INIT."""
        if self.record is None:
            return None
        state = self.ending.run_state(self.record.budget).changed(budget_cuts=self.record.budget_cuts)
        if (best := self.validations.best) is not None and not self.record.has_private_data:
            state = state.changed(best_loss=best.loss)
        if self.ending.has_constraints and self.record.takes_constraints:
            state = state.changed(has_constraints=True)
        change = self.record.last_rate_change
        return state.changed(rate_change=change, patience=self.validations.patience, is_best_kept=self.is_best_kept)

    @property
    def fragment_sizes(self) -> list[int]:
        """The number of values in each fragment of the run."""
        if self._num_values is None:
            assert self.record is not None
            self._num_values = [one.num_values for one in Manifest.from_text(self.record.manifest).fragments]
        return self._num_values

    def num_values(self, fragment: int) -> int:
        """Return the number of values in a fragment, or 0 for an unknown fragment."""
        return self.fragment_sizes[fragment] if fragment < len(self.fragment_sizes) else 0

    @property
    def member_costs(self) -> list[SyncCosts]:
        """The transfer times of the learners that rounds wait for."""
        return [one.costs for one in self.membership.infos_of(self.membership.members) if one.costs]

    def contribution_bytes_max(self, fragment: int) -> int:
        """Return an upper bound in bytes on a contribution to this fragment, under any codec."""
        return CONTRIBUTION_BYTES_MIN + BYTES_PER_VALUE_MAX * self.num_values(fragment)

    def send(self, token: str, channel: Channel, message: Message, payload: Bytes | None = None) -> list[Instruction]:
        """Send a message on a session's latest connection for the channel.

        Relayed sessions are skipped, because a relay forwards only replies to proxied requests. Their clients retry.
        """
        session = self.sessions.get(token)
        if session is None or session.via or channel not in session.connections:
            return []
        return [Send(channel, session.connections[channel], message, payload)]

    def hint(self, kind: NotificationKind, *, fragment: int = 0, version: int = 0, learner: str = "") -> Publish:
        """Build the next notification for all subscribers."""
        self.seq += 1
        self.notified_at = self.now
        return Publish(
            Hint(
                broker_incarnation=self.incarnation,
                seq=self.seq,
                kind=kind,
                fragment=fragment,
                version=version,
                learner=learner,
            )
        )
