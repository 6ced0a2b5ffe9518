"""Accumulate a broker's incremental replies, and build views from them. Performs no I/O."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from isles.brokers.core.status import REPORTS_MAX
from isles.brokers.monitoring.history import add_sample
from isles.brokers.monitoring.timeline import add_entries
from isles.ops.crash import Crash
from isles.ops.monitor.crashes import reported_crashes
from isles.ops.monitor.data_sources import data_sources
from isles.ops.monitor.event_text import describe_entry
from isles.ops.monitor.health import assess
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.monitor.rounds import rounds_view, worker_shares
from isles.ops.monitor.series import ThinnedSeries, Trends
from isles.ops.monitor.sites import SiteCurves, site_mean, site_views
from isles.ops.monitor.view import (
    Health,
    History,
    LearnerState,
    LearnerView,
    Point,
    RegionView,
    RunView,
    Series,
    TimelineEvent,
    WorkerShare,
)
from isles.proto.messages import (
    LEARNING_RATE_METRIC,
    LOSS_METRIC,
    METRICS_MAX,
    TELEMETRY_PAGE,
    AskStatus,
    LearnerActivity,
    LearnerInfo,
    ReportInfo,
    Sample,
    SiteInfo,
    Status,
    Telemetry,
    TimelineEntry,
)
from isles.proto.observability.validation import LOSS_NAME, LossTrend, values_in
from isles.proto.run.record import Rollback

GONE_SECONDS: Final = 900.0
"""Silence after which a learner counts as gone for good, like a reclaimed spot instance, and stops being a fault."""
RESUME_SECONDS: Final = 600.0
"""For this long after a broker's start, a learner of the earlier start is not missed. It joins once it has loaded."""
REPORTS_PAGE_MIN: Final = 32
"""A reply with this many reports may have been cut short by its size limit."""


class ViewBuilder:
    """The curves and events of one run, as far as they have been read. Not thread-safe."""

    def __init__(self, place: str) -> None:
        self._place = place
        self._samples: list[Sample] = []
        self._entries: list[TimelineEntry] = []
        self._events: tuple[TimelineEvent, ...] = ()
        self.reports: tuple[ReportInfo, ...] = ()
        """The newest reports that no rollback has undone, oldest first."""
        self._last_seq = 0
        self._evaluations = {LOSS_NAME: ThinnedSeries()}
        self.losses = LossCurve()
        self._trend = LossTrend()
        self._site_curves = SiteCurves()
        self._history: History | None = None
        self._not_finite: set[str] = set()

    def request(self) -> AskStatus:
        """Ask for what is new."""
        return AskStatus(
            reports_after=self._last_seq, telemetry_after=(_last_seq(self._samples), _last_seq(self._entries))
        )

    def take(self, status: Status) -> bool:
        """Add the reply to `request`, and return whether it was the last page."""
        page = status.telemetry or Telemetry()
        self.add_telemetry(page.samples, page.events)
        self.add_reports(status.reports, status.sites)
        return max(len(page.samples), len(page.events)) < TELEMETRY_PAGE and len(status.reports) < REPORTS_PAGE_MIN

    def add_telemetry(self, samples: Iterable[Sample], entries: Sequence[TimelineEntry]) -> None:
        for sample in samples:
            add_sample(self._samples, sample.changed(metrics={}, not_finite=()) if sample.is_undone else sample)
            self._history = None
            if not sample.is_undone:
                self._note_finite({**sample.metrics, **dict.fromkeys(sample.not_finite)})
        if entries:
            add_entries(self._entries, entries)
            known = {event.seq: event for event in self._events}
            self._events = tuple(known.get(entry.seq) or describe_entry(entry) for entry in self._entries)

    def add_reports(self, reports: Sequence[ReportInfo], sites: Sequence[SiteInfo] = ()) -> None:
        """Add the reports that are newer than all earlier ones. `sites` have the weights for the sites' reports."""
        new = sorted((one for one in reports if one.seq > self._last_seq), key=lambda one: one.seq)
        self._last_seq = _last_seq(new) or self._last_seq
        reports = [report for report in new if not report.is_undone]
        self.reports = (*self.reports, *reports)[-REPORTS_MAX:]
        self.losses.take(reports)
        self._trend.take(reports)
        for report in reports:
            self._history = None
            if report.site:
                self._site_curves.add(report, sites)
                continue
            self._note_finite(values := values_in(report))
            for name, value in values.items():
                if value is not None and (name in self._evaluations or len(self._evaluations) < METRICS_MAX):
                    self._evaluations.setdefault(name, ThinnedSeries()).add(Point(report.unix, report.tokens, value))

    def _note_finite(self, newest: Mapping[str, float | None]) -> None:
        for name, value in newest.items():
            if value is not None:
                self._not_finite.discard(name)
            elif len(self._not_finite) < 2 * METRICS_MAX or name in (LOSS_METRIC, LOSS_NAME):  # clients choose names
                self._not_finite.add(name)

    def build(self, status: Status, *, is_live: bool = True, crashes: Sequence[Crash] = ()) -> RunView:
        """Build the view at the time of `status`, whose own reports, samples and events have been added.

        `crashes` are those that a launcher has seen. The status has those of the supervisors.
        """
        crashes = (*crashes, *reported_crashes(status))
        trends, totals, page = Trends(self._samples, len(status.fragments)), status.totals, status.telemetry
        is_over = status.has_ended and not any(site.num_live for site in status.sites)
        if is_over and self._site_curves.add_mean(status.sites):  # without the sites that are away
            self._history = None
        history = self._history = self._history or self._site_curves.added_to(trends.history(self._evaluations))
        regions = _regions(status, self._events, crashes, is_live=is_live)
        is_active = not status.has_ended and any(region.num_working for region in regions)
        merged_unix = max((head.committed_unix for head in status.fragments if head.version), default=None)
        view = RunView(
            place=self._place,
            health=Health("waiting", ""),
            is_live=is_live,
            run=status.run,
            name=status.name or status.run,
            store=page.store if page else "",
            unix=status.unix,
            started_unix=page.started_unix if page else None,
            progress=status.shown_progress,
            num_parameters=status.num_parameters,
            totals=totals,
            tokens_per_second=sum(region.tokens_per_second for region in regions),
            token_unit=status.token_unit,
            train_loss=None if LOSS_METRIC in self._not_finite else _last(history.train_loss),
            validation_loss=None if self.losses.is_not_finite else self.losses.last,
            not_finite=frozenset(self._not_finite),
            participation=(is_active and _last(history.participation)) or totals.participation_mean or None,
            goodput=min(1.0, totals.tokens_merged / max(1, totals.tokens_produced)) if totals.merged else None,
            bytes_up_per_second=(is_active and _last(history.bytes_up_per_second)) or 0.0,
            bytes_down_per_second=(is_active and _last(history.bytes_down_per_second)) or 0.0,
            last_round_seconds=_age(status, merged_unix),
            sync=status.sync,
            sources=data_sources((one for region in regions for one in region.learners), history.metrics),
            regions=regions,
            history=history,
            events=self._events,
            status=status.changed(reports=self.reports),
            sites=site_views(status),
            site_mean=site_mean(status),
            sites_awaited=status.sites_awaited,
            workers=worker_shares(status),
            crashes=crashes,
        )
        self._trend.best_point = status.best.point_round if status.best else None
        self._trend.token_unit = status.token_unit
        health = assess(view, status, trends, self._trend)
        advance = trends if status.rollback is None else self._trends_since(status.rollback)
        is_advancing = health.verdict in ("healthy", "warning")
        budget = status.run_state.budget if status.run_state else None
        left = advance.seconds_left(view.progress, budget) if is_advancing else None
        is_running = is_live and not status.has_ended
        rounds = rounds_view(status, health, trends.waiting_fraction) if is_running else rounds_view(status)
        return replace(view, health=health, eta_seconds=left, rounds=rounds)

    def _trends_since(self, rollback: Rollback) -> Trends:
        """Follow the progress from a rollback on. What it undid says nothing about the time left."""
        samples = [
            sample.changed(
                tokens_merged=sample.tokens_merged - rollback.tokens_undone,
                rounds=sample.rounds - rollback.rounds_undone,
            )
            for sample in self._samples
            if sample.rounds >= rollback.at_round
        ]
        return Trends(samples, len(rollback.versions))


def _regions(
    status: Status, events: Sequence[TimelineEvent], crashes: Sequence[Crash], *, is_live: bool
) -> tuple[RegionView, ...]:
    activity = {one.learner: one for one in status.telemetry.learners} if status.telemetry else {}
    alerts = {(one.name, one.subject) for one in status.warnings}
    shares = {one.learner: one for one in worker_shares(status)}
    resuming = _resuming(status, events)
    crashed = {one.name: one for one in crashes if one.role == "worker"}
    members: dict[str, list[LearnerView]] = {relay.facts.region: [] for relay in status.relays if not relay.has_left}
    for info in sorted(status.learners, key=lambda one: (len(one.learner), one.learner)):
        known = activity.get(info.learner)
        presence = known.presence if known else ""
        state: LearnerState = "left" if presence == "left" else "gone"
        if is_live:
            state = _state(info, presence, alerts, resuming, status)
        state = _after_crash(state, crashed.pop(info.learner, None))
        members.setdefault(info.region, []).append(_learner(info, known, shares.get(info.learner), state, status))
    for crash in crashed.values():  # which have never joined
        members.setdefault(crash.region, []).append(LearnerView(crash.name, crash.region, _after_crash("gone", crash)))
    return tuple(_region(name, learners, status) for name, learners in sorted(members.items()))


def _after_crash(state: LearnerState, crash: Crash | None) -> LearnerState:
    """A worker that has crashed counts as working only once it takes steps again."""
    if crash is None or state == "quarantined":
        return state
    if crash.is_given_up:
        return "failed"
    return state if state == "training" else "crashed"


def _region(name: str, learners: Sequence[LearnerView], status: Status) -> RegionView:
    """Leave out a relay that was stopped, unless the region's workers train on without one."""
    relays = [relay for relay in status.relays if relay.facts.region == name]
    is_missed = any(one.state in ("starting", "training") for one in learners) and not any(r.is_live for r in relays)
    return RegionView(name, tuple(learners), tuple(relay for relay in relays if is_missed or not relay.has_left))


def _resuming(status: Status, events: Sequence[TimelineEvent]) -> set[str]:
    """Return the learners of the broker's earlier start that may still be loading.

    One that the earlier broker already missed counts only while nobody trains, or a restart would hide its outage.
    If another has outlived the restart, the run was not resumed, and none counts.
    """
    started_unix = status.unix - status.uptime_seconds
    has_survivor = any(one.unix >= started_unix and one.fields.get("is_reconnect") for one in events)
    if status.uptime_seconds >= RESUME_SECONDS or has_survivor:
        return set()
    missed_unix = {}
    if any(info.is_live and info.steps and info.last_seen_unix >= started_unix for info in status.learners):
        missed_unix = {
            one.learner: one.unix for one in events if one.event == "learner.silent" and one.unix < started_unix
        }
    return {
        one.learner for one in status.learners if missed_unix.get(one.learner, -1) < one.last_seen_unix < started_unix
    }


def _state(
    info: LearnerInfo, presence: str, alerts: Collection[tuple[str, str]], resuming: Collection[str], status: Status
) -> LearnerState:
    if ("learner.quarantined", info.learner) in alerts:
        return "quarantined"
    if presence == "silent" or not info.is_live:
        if presence == "left" or (info.is_draining and status.has_ended):  # its LEAVE may have been lost
            return "left"
        if status.unix - info.last_seen_unix > GONE_SECONDS or presence not in ("silent", "joined"):
            return "gone"
        if info.learner in resuming:
            return "gone"
        return "silent" if presence == "silent" else "starting"  # heartbeats begin once the model is loaded
    if ("learner.stalled", info.learner) in alerts or ("learner.not_finite", info.learner) in alerts:
        return "stalled"
    if info.is_draining:
        return "draining"
    return "training" if info.steps and presence != "joined" else "starting"


def _learner(
    info: LearnerInfo, known: LearnerActivity | None, share: WorkerShare | None, state: LearnerState, status: Status
) -> LearnerView:
    report = known.report if known else None
    reported = report.metrics if report else {}
    finite = {name: value for name, value in reported.items() if value is not None}
    return LearnerView(
        learner=info.learner,
        region=info.region,
        state=state,
        last_seen_seconds=_age(status, info.last_seen_unix) or 0.0,
        last_contribution_seconds=_age(status, known.contributed_unix if known else None),
        steps=info.steps,
        tokens=info.tokens,
        tokens_per_second=info.tokens_per_second if state == "training" else 0.0,
        step_seconds=info.step_seconds,
        num_shards=info.num_shards,
        host=report.host if report else "",
        device=report.device if report else "",
        loss=finite.pop(LOSS_METRIC, None),
        learning_rate=finite.pop(LEARNING_RATE_METRIC, None),
        blocked_seconds=report.blocked_seconds if report else None,
        blocked_fraction=report.blocked_fraction if report else None,
        metrics=finite,
        not_finite=tuple(name for name, value in reported.items() if value is None),
        merged_share=share.merged_share if share else None,
        waiting_fraction=share.waiting_fraction if share else None,
    )


def _age(status: Status, unix: float | None) -> float | None:
    return None if unix is None else max(0.0, status.unix - unix)


def _last(series: Series) -> float | None:
    return series[-1].value if series else None


def _last_seq(items: Sequence[Sample | TimelineEntry | ReportInfo]) -> int:
    return items[-1].seq if items else 0
