"""Record a run's history, timeline, bill and learner activity in the index, and serve them from memory. Pure.

Samples and events are served only once they are written, so their sequence numbers stay valid after a crash.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import fmean
from typing import Final

import msgpack

from isles.brokers.base.events import Instruction, Log
from isles.brokers.base.replies import log
from isles.brokers.core import ledger
from isles.brokers.core.membership import Membership
from isles.brokers.core.relay_registry import RelayRegistry
from isles.brokers.core.status import measure_progress
from isles.brokers.core.undone import marked
from isles.brokers.monitoring.activity import Activity
from isles.brokers.monitoring.bill import BillMeter
from isles.brokers.monitoring.history import add_sample, mean_metrics, not_finite_names
from isles.brokers.monitoring.timeline import add_entries, is_notable, make_entry
from isles.brokers.store.index import RUN_RECORD, DamagedEntryError, Index
from isles.brokers.store.sql.encoding import encode
from isles.proto.messages import (
    TELEMETRY_PAGE,
    Bill,
    LearnerActivity,
    LearnerReport,
    MergeInput,
    Part,
    Progress,
    Sample,
    Straggler,
    Telemetry,
    TimelineEntry,
    Timing,
)
from isles.proto.run.record import RunRecord

# Kinds of rows in the index.
SAMPLE: Final = "sample"
EVENT: Final = "event"
LEARNERS: Final = "learners"
BILL: Final = "bill"

SAVE_SECONDS: Final = 30.0
"""Interval between writes of the learners' reports. Live learners repeat them after a restart."""
PRESENCE_EVENTS: Final = frozenset({"client.left", "client.revoked", "learner.expired", "learner.quarantined"})
"""Events after which a learner reports nothing more, so that its state is written at once."""


@dataclass
class StoredTelemetry:
    samples: list[Sample] = field(default_factory=list)
    events: list[TimelineEntry] = field(default_factory=list)
    learners: tuple[LearnerActivity, ...] = ()
    bill: Bill | None = None


def read_telemetry(index: Index) -> StoredTelemetry:
    """Read what brokers have recorded. Damaged rows are skipped, since training does not need them."""
    stored = StoredTelemetry()
    for kind, _, body in index.telemetry():
        with suppress(ValueError, TypeError, msgpack.UnpackException):
            fields = msgpack.unpackb(body)
            if kind == SAMPLE:
                stored.samples.append(Sample.model_validate(fields))
            elif kind == EVENT:
                stored.events.append(TimelineEntry.model_validate(fields))
            elif kind == LEARNERS:
                stored.learners = Telemetry.model_validate(fields).learners
            elif kind == BILL:
                stored.bill = Bill.model_validate(fields)
    return stored


def forget_learner_reports(index: Index) -> None:
    """Drop the learners' last losses and other metrics, which describe the weights that a rollback abandons."""
    learners = tuple(one.changed(report=None) for one in read_telemetry(index).learners)
    index.put_telemetry([(LEARNERS, 0, encode(Telemetry(learners=learners)))])


def start_time(index: Index) -> float | None:
    """Return the Unix time at which the run was initialised, if it is known."""
    with suppress(DamagedEntryError):
        if first := index.version(0, 0):
            return first.committed_unix or None
    return None


class Recorder:
    """The telemetry of one broker process. Call its methods inside an index transaction."""

    def __init__(
        self, index: Index, membership: Membership, relays: RelayRegistry, heartbeat_seconds: float, now: float
    ) -> None:
        self._index = index
        self._membership = membership
        self._relays = relays
        stored = read_telemetry(index)
        self._samples, self._events = stored.samples, stored.events
        self._activity = Activity(stored.learners, heartbeat_seconds, now)
        for one in membership.infos_of(membership.training):
            self._activity.set_active(one.learner, one.region)
        self._written_bill = stored.bill
        self.meter = BillMeter(stored.bill or Bill(is_partial=index.value(RUN_RECORD) is not None), membership)
        self._write_bill()  # or a crash before the first flush would make a new run look older than its bill
        self._unwritten: list[tuple[float, Log]] = []
        self._record: RunRecord | None = None
        self._started_unix: float | None = None
        self._sampled_at = self._saved_at = now
        self._sampled_steps = {one.learner: one.steps for one in membership.infos()}
        self._sampled_timings: dict[str, Timing] = {}
        self._silent_relays: set[str] = set()
        self._interrupted = membership.incarnations(membership.live)
        """The learners that were live when the last broker ended, and have not joined this one."""

    def start(self, incarnation: str, unix: float) -> None:
        """Note the start of this broker, which may be a restart or a takeover."""
        self.observe([log("warning" if self._interrupted else "info", "broker.started", incarnation=incarnation)], unix)

    def beat(self, learner: str, message: Progress, now: float, unix: float, final_unix: float | None) -> None:
        """Record a learner's heartbeat. `final_unix` is the time of the last round, once the model is final."""
        self.meter.beat(learner, message, unix, final_unix)
        self.observe(self._activity.beat(learner, message, now), unix)

    def set_stragglers(self, learners: Mapping[str, Straggler | None]) -> None:
        """Record which of these learners are stragglers."""
        for learner, straggler in learners.items():
            self._activity.set_straggler(learner, straggler)

    def count_merged(self, inputs: Iterable[MergeInput]) -> None:
        for one in inputs:
            self._activity.count_merged(one.id.learner, one.tokens)

    def observe(self, instructions: Iterable[Instruction], unix: float) -> None:
        """Follow the log events among `instructions`. The next tick writes the notable ones."""
        for event in instructions:
            if type(event) is not Log:
                continue
            fields = event.fields
            if event.event == "run.changed":
                self._record = None
            learner = fields.get("id") if fields.get("role") == "worker" else fields.get("learner")
            if learner:
                self._activity.observe(learner, event, unix)
                self.meter.observe(learner, event, unix)
                if event.event == "client.joined" and self._interrupted.pop(learner, None) == fields["incarnation"]:
                    fields = {**fields, "is_reconnect": True}
            if is_notable(event):
                if known := self._activity.learners.get(learner or ""):
                    host = known.report.host if known.report and known.presence != "joined" else ""
                    fields = {"region": known.region, **({"host": host} if host else {}), **fields}
                self._unwritten.append((unix, Log(event.level, event.event, fields)))

    def tick(self, now: float, unix: float) -> None:
        """Look for silent learners, and write new events."""
        self.observe(self._activity.find_silent(now), unix)
        self._write_events(now)

    def flush(self, now: float, unix: float, *, is_last: bool = False) -> None:
        """Write a sample, unless the run is idle. Call periodically, and at shutdown with `is_last`."""
        self._watch_relays(now, unix)
        self._write_events(now)
        self._activity.retain(self._membership.is_active)
        self.meter.retain(self._membership.is_active)
        self._write_bill()
        if is_last and self._activity.learners:
            self._write_learners(now)
        seconds, self._sampled_at = now - self._sampled_at, now
        try:
            sample = self._measure(seconds, unix)
        except DamagedEntryError, ValueError:
            return  # the requests that need the damaged entry report it
        if sample is not None:
            self._write(SAMPLE, add_sample(self._samples, sample, self._record.rollbacks if self._record else ()))
            if now - self._saved_at >= SAVE_SECONDS or not self._membership.live:  # no later sample may come
                self._write_learners(now)

    def activity_of(self, learner: str) -> LearnerActivity | None:
        return self._activity.learners.get(learner)

    def page(self, store: str, record: RunRecord | None, samples_after: int, events_after: int) -> Telemetry:
        """Return the learners, and the next samples and events."""
        self._started_unix = self._started_unix or start_time(self._index)
        return Telemetry(
            store=store,
            started_unix=self._started_unix,
            bill=self.meter.bill,
            learners=self._activity.listing(),
            samples=marked(_page(self._samples, samples_after), record),
            events=_page(self._events, events_after),
        )

    def _measure(self, seconds: float, unix: float) -> Sample | None:
        self._record = self._record or ledger.run_record(self._index)
        if self._record is None:
            return None
        membership = self._membership
        last = self._samples[-1] if self._samples else Sample(seq=0, unix=0.0)
        if not (membership.live or last.gauges.get("learners") or self._index.sums().participants != last.merged):
            return None
        totals, progress = measure_progress(self._index, self._record, self._index.heads(), membership.tokens_produced)
        if (unix, totals.merged) == (last.unix, last.merged):  # the flush at shutdown, straight after a periodic one
            return None
        gauges, reports = self._measure_learners()
        return Sample(
            seq=last.seq + 1,
            unix=max(0.0, unix),
            seconds=last.seconds + seconds,
            training_seconds=self.meter.training_seconds,
            progress=progress,
            tokens_merged=totals.tokens_merged,
            tokens_produced=totals.tokens_produced,
            rounds=totals.rounds_committed,
            merged=totals.merged,
            bytes_up=totals.bytes_up,
            bytes_down=totals.bytes_down,
            gauges=gauges,
            metrics=mean_metrics((report.metrics, 1) for report in reports),
            not_finite=not_finite_names([report.metrics for report in reports]),
        )

    def _measure_learners(self) -> tuple[dict[str, float], list[LearnerReport]]:
        """Return a sample's gauges and reports. These include learners that stopped since the last sample."""
        known, infos = self._activity.learners, self._membership.infos()
        training = {name for name in self._membership.training if name in known and known[name].presence != "silent"}
        before, self._sampled_steps = self._sampled_steps, {one.learner: one.steps for one in infos}
        stepped = {one.learner for one in infos if one.steps > before.get(one.learner, 0)}
        reports = [one.report for name, one in known.items() if one.report and (name in training or name in stepped)]
        gauges = {
            "learners": float(len(training)),
            "tokens_per_second": sum(one.tokens_per_second for one in infos if one.learner in training),
        }
        if reports:
            gauges["blocked_fraction"] = fmean(report.blocked_fraction for report in reports)
        return gauges | self._measure_waiting(training), reports

    def _measure_waiting(self, training: set[str]) -> dict[str, float]:
        """Sum the times that the learners whom rounds wait for have reported since the last sample."""
        known, before = self._activity.learners, self._sampled_timings
        names = sorted(training - self._membership.unawaited)
        self._sampled_timings = {name: timing for name in names if (timing := known[name].timing)}
        pairs = [(before[name], timing) for name, timing in self._sampled_timings.items() if name in before]
        return {  # a restart resets both counters
            "waited_seconds": sum(max(0.0, new.waited_seconds - old.waited_seconds) for old, new in pairs),
            "trained_seconds": sum(max(0.0, new.trained_seconds - old.trained_seconds) for old, new in pairs),
        }

    def _watch_relays(self, now: float, unix: float) -> None:
        silent = self._relays.silent(now)
        for relay in sorted(silent.keys() - self._silent_relays):
            self.observe([log("warning", "relay.silent", relay=relay, region=silent[relay])], unix)
        for relay in sorted(self._silent_relays - silent.keys()):
            self.observe([log("info", "relay.returned", relay=relay)], unix)
        self._silent_relays = set(silent)

    def _write_events(self, now: float) -> None:
        if not self._unwritten:
            return
        unwritten, self._unwritten = self._unwritten, []
        first = self._events[-1].seq + 1 if self._events else 1
        entries = [make_entry(seq, unix, event) for seq, (unix, event) in enumerate(unwritten, first)]
        self._write(EVENT, add_entries(self._events, entries))
        if any(entry.event in PRESENCE_EVENTS for entry in entries):
            self._write_learners(now)

    def _write_learners(self, now: float) -> None:
        self._saved_at = now
        self._write(LEARNERS, {0: Telemetry(learners=self._activity.listing())})

    def _write_bill(self) -> None:
        if (bill := self.meter.bill) != self._written_bill:
            self._write(BILL, {0: bill})
            self._written_bill = bill

    def _write(self, kind: str, changes: Mapping[int, Part | None]) -> None:
        self._index.put_telemetry([(kind, seq, encode(one)) for seq, one in changes.items() if one])
        if removed := [(kind, seq) for seq, one in changes.items() if one is None]:
            self._index.delete_telemetry(removed)


def _page[Item: (Sample, TimelineEntry)](items: list[Item], after: int) -> tuple[Item, ...]:
    first = bisect_right(items, after, key=lambda one: one.seq)
    return tuple(items[first : first + TELEMETRY_PAGE])
