"""Track each learner's reports, and notice missing heartbeats long before its lease ends. Pure.

Heartbeats come from their own thread, so a slow step is not silence. Rounds and leases ignore what is tracked here.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final

from isles.brokers.base.events import Log
from isles.brokers.base.replies import log
from isles.proto.messages import (
    COUNT_MAX,
    LEARNERS_MAX,
    LOSS_METRIC,
    LearnerActivity,
    LearnerReport,
    Progress,
    Straggler,
)
from isles.proto.run.ids import NAME_LENGTH_MAX

SILENT_BEATS: Final = 2.0
"""Heartbeat intervals without one after which a learner is silent."""
SILENT_SECONDS_MIN: Final = 2.0
"""With frequent heartbeats, shorter gaps are ordinary scheduling and network delays."""
GAP_FACTOR: Final = 1.5
GAP_MEMORY_SECONDS: Final = 600.0
"""After a false alarm, as on a congested link, the limit is `GAP_FACTOR` times that gap for this long."""
PAUSE_SECONDS: Final = 0.75
"""A longer time between ticks means that the broker was held up, and that heartbeats may be waiting in its queue."""
DETAILED_MAX: Final = 512
"""Learners that are listed with all their metrics. The rest have only their loss, so that STATUS fits in a header."""
ARCHIVED_MAX: Final = 256
"""Archived learners that keep their own share of the work. The smaller shares are summed as REGION.others."""


class Activity:
    """The monitoring state of the active learners, and the work of the archived ones."""

    def __init__(self, stored: Iterable[LearnerActivity], heartbeat_seconds: float, now: float) -> None:
        self.learners = {one.learner: one for one in stored}
        self._summed: dict[str, LearnerActivity] = {}
        """The last learners that went into a sum, from which they are taken out again if they return."""
        self._limit_seconds = max(SILENT_SECONDS_MIN, SILENT_BEATS * heartbeat_seconds)
        self._beat_at: dict[str, float] = {}
        """Last heartbeat of the learners from which more are expected."""
        self._raised_limits: dict[str, tuple[float, float]] = {}
        """Learner -> its limit in seconds, and when that ends."""
        self._ticked_at = self._resumed_at = now

    def beat(self, learner: str, message: Progress, now: float) -> list[Log]:
        """Record a heartbeat, and return the events that it causes."""
        before, events = self._get(learner), []
        if before.presence == "silent" and learner in self._beat_at:
            gap = now - self._beat_at[learner]
            self._raised_limits[learner] = GAP_FACTOR * gap, now + GAP_MEMORY_SECONDS
            events.append(log("info", "learner.returned", learner=learner, silent_seconds=round(gap, 1)))
        if _has_diverged(message.telemetry) and not _has_diverged(before.report):
            events.append(log("warning", "loss.not_finite", learner=learner))
        self._beat_at[learner] = now
        presence = "active" if message.steps else "joined"
        self._update(learner, presence=presence, report=message.telemetry, timing=message.timing)
        return events

    def observe(self, learner: str, event: Log, unix: float) -> None:
        """Follow a log event about a learner."""
        match event.event:
            case "contribution.accepted":
                self._update(learner, contributed_unix=max(0.0, unix))
                return
            case "client.joined":
                self._update(learner, presence="joined", region=event.fields["region"])
            case "client.left" | "client.revoked" | "learner.quarantined":
                self._update(learner, presence="left")
            case "learner.expired" if self._get(learner).presence != "left" and not self._is_loading(learner):
                self._update(learner, presence="silent")
            case _:
                return
        self._beat_at.pop(learner, None)
        self._raised_limits.pop(learner, None)

    def set_active(self, learner: str, region: str) -> None:
        """Record a learner that trained under the last broker, which may have crashed before it stored that."""
        if self._get(learner).presence == "joined":
            self._update(learner, presence="active", region=region)

    def set_straggler(self, learner: str, straggler: Straggler | None) -> None:
        if self._get(learner).straggler != straggler:
            self._update(learner, straggler=straggler)

    def count_merged(self, learner: str, tokens: int) -> None:
        if (known := self.learners.get(learner)) is not None:
            self._update(learner, tokens_merged=min(COUNT_MAX, known.tokens_merged + tokens))

    def find_silent(self, now: float) -> list[Log]:
        """Mark the learners whose heartbeats have stopped. Call on every tick."""
        if now - self._ticked_at > PAUSE_SECONDS:
            self._resumed_at = now
        self._ticked_at = now
        if now - self._resumed_at < PAUSE_SECONDS:
            return []
        events = []
        for learner, beat_at in self._beat_at.items():
            if (gap := now - beat_at) > self._limit_seconds and self._get(learner).presence != "silent":
                limit, until = self._raised_limits.get(learner, (0.0, now))
                if gap > limit or now >= until:
                    self._update(learner, presence="silent")
                    events.append(log("warning", "learner.silent", learner=learner, silent_seconds=round(gap, 1)))
        return events

    def retain(self, is_active: Callable[[str], bool]) -> None:
        """Keep only the work of archived learners."""
        fresh = [name for name, one in self.learners.items() if one.presence != "archived" and not is_active(name)]
        if not fresh:
            return
        for name in fresh:
            self._update(name, presence="archived", report=None, straggler=None)
        archived = [one for name, one in self.learners.items() if not is_active(name) and name != _others(one.region)]
        for one in sorted(archived, key=lambda one: -one.tokens_merged)[ARCHIVED_MAX:]:
            self._summed[one.learner] = self.learners.pop(one.learner)
            self._add_to_others(one, 1)
        for name in list(islice(self._summed, max(0, len(self._summed) - LEARNERS_MAX))):
            del self._summed[name]

    def _add_to_others(self, one: LearnerActivity, sign: int) -> None:
        name = _others(one.region)
        total = self.learners.pop(name, None) or LearnerActivity(learner=name, region=one.region, num_learners=0)
        if num_learners := total.num_learners + sign:
            tokens = min(COUNT_MAX, max(0, total.tokens_merged + sign * one.tokens_merged))
            self.learners[name] = total.changed(presence="archived", tokens_merged=tokens, num_learners=num_learners)

    def listing(self) -> tuple[LearnerActivity, ...]:
        """Return the learners for STATUS and for the store, active ones first."""
        listed = sorted(self.learners.values(), key=lambda one: one.presence != "active")[:LEARNERS_MAX]
        return (*listed[:DETAILED_MAX], *map(_with_loss_only, listed[DETAILED_MAX:]))

    def _is_loading(self, learner: str) -> bool:
        """Whether a learner has joined and has yet to begin its heartbeats, which follow the loading of its weights."""
        return self._get(learner).presence == "joined" and learner not in self._beat_at

    def _get(self, learner: str) -> LearnerActivity:
        return self.learners.get(learner) or LearnerActivity(learner=learner)

    def _update(self, learner: str, **fields: Any) -> None:
        if (returned := self._summed.pop(learner, None)) is not None:
            self._add_to_others(returned, -1)
        self.learners[learner] = (returned or self._get(learner)).changed(**fields)


def _others(region: str) -> str:
    return f"{region[: NAME_LENGTH_MAX - len('.others')]}.others"


def _has_diverged(report: LearnerReport | None) -> bool:
    return report is not None and report.metrics.get(LOSS_METRIC, 0.0) is None


def _with_loss_only(one: LearnerActivity) -> LearnerActivity:
    if one.report is None:
        return one
    metrics = {name: value for name, value in one.report.metrics.items() if name == LOSS_METRIC}
    return one.changed(report=one.report.changed(metrics=metrics))
