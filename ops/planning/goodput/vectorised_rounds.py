"""Vectorised simulation of one fragment's rounds under K, H, sync requests and the grace window.

Time is split into segments that advance in parallel, one round per step. Arrays have one row per segment, and [S, M]
arrays have one column per learner. The rules match `isles.ops.planning.goodput.event_driven`, which uses the outer's
own functions.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from isles.ops.planning.goodput.results import Rounds
from isles.ops.planning.goodput.scenario import Scenario
from isles.ops.planning.goodput.trace import Flags, Floats, Trace, phases, step_seconds
from isles.ops.planning.goodput.vectorised_pauses import Clock, Pauses
from isles.outer.rounds.grace_window import AVERAGE_WEIGHT, OUTLIER_FACTOR

SEGMENTS: Final = 256
ROUNDS_WARM_UP: Final = 6
"""Uncounted rounds per segment, during which the moving averages and learner schedules stabilise."""
ROUNDS_COUNTED: Final = 24
"""Counted rounds per segment. About 6,000 in total estimate participation to half a percentage point."""
BOUNDARY_TOLERANCE: Final = 1e-6
"""Tolerance for rounding errors at step boundaries, as a fraction of a step."""


@dataclass
class _Learners:
    """The clocks of all learners, column by column."""

    clocks: list[Clock]
    absences: list[Clock]
    """Intervals in which each learner's lease has expired."""
    steps: Floats
    """[M] seconds of an inner step."""

    def boundary_after(self, times: Floats) -> Floats:
        """Return the index of the first step boundary at or after each of the [S, M] times."""
        trained = np.stack([clock.trained(times[:, m]) for m, clock in enumerate(self.clocks)], axis=1)
        return np.ceil(trained / self.steps - BOUNDARY_TOLERANCE)

    def time_of(self, boundaries: Floats) -> Floats:
        """Return the time at which each of the [S, M] step boundaries is reached."""
        return np.stack(
            [clock.time_at(boundaries[:, m] * self.steps[m]) for m, clock in enumerate(self.clocks)], axis=1
        )

    def gone_after(self, times: Floats) -> Floats:
        """Return the [S, M] earliest times, at or after the [S] `times`, at which each lease is expired."""
        columns = []
        for absence in self.absences:
            is_gone = np.isfinite(absence.paused_since(times))
            columns.append(np.where(is_gone, times, absence.next_pause(times)))
        return np.stack(columns, axis=1)


@dataclass
class _Tally:
    """Totals over the counted rounds."""

    num_rounds: int = 0
    participants: float = 0.0
    ages: float = 0.0
    gaps: float = 0.0
    contributions: float = 0.0
    began: Floats = field(default_factory=lambda: np.empty(0))
    ended: Floats = field(default_factory=lambda: np.empty(0))


class SegmentStates:
    """The state of one fragment in every segment."""

    def __init__(self, scenario: Scenario, trace: Trace, pauses: Sequence[Pauses]) -> None:
        lease = scenario.learner_lease_seconds
        absences = [
            Pauses.of(one.seconds, one.starts + lease, np.maximum(one.ends, one.starts + lease)) for one in pauses
        ]
        steps = step_seconds(scenario, scenario.learners)
        self.scenario = scenario
        self.learners = _Learners([Clock(one) for one in pauses], [Clock(_non_empty(one)) for one in absences], steps)
        self.broker = Clock(_outages(trace.seconds, trace.broker_outages))
        self.closed = Clock(_outages(trace.seconds, np.concatenate((trace.broker_outages, trace.outer_outages))))
        self.step = float(np.median(steps))
        length = (ROUNDS_WARM_UP + ROUNDS_COUNTED) * scenario.interval_steps * self.step
        self.free = np.linspace(0.0, max(0.0, trace.seconds - length), SEGMENTS)
        """[S] commit time of the current head."""
        shape = (SEGMENTS, scenario.learners)
        self.last = self.learners.boundary_after(np.broadcast_to(self.free[:, None], shape))
        """[S, M] the step boundary of each learner's last contribution."""
        self.ready = self.last + 1
        """[S, M] earliest boundary for each learner's next contribution."""
        if not scenario.sync_requests:  # without sync requests, learner phases become random in the long run
            self.last -= np.floor(scenario.interval_steps * phases(scenario, shape))
        self.pending = np.full(shape, np.inf)
        """[S, M] arrival times of contributions that missed their round."""
        self.quorum_average = np.zeros(SEGMENTS)
        self.sync_average = np.zeros(SEGMENTS)
        self.tally = _Tally()

    def advance(self, *, is_counted: bool) -> None:
        """Simulate one round in each segment."""
        taken, arrivals = self._contributions()
        opened = self.closed.end_of(np.maximum(self.free, arrivals.min(axis=1)))
        taken, arrivals = self._apply_sync_requests(taken, arrivals)
        everyone, quorum = self._moments(arrivals, opened)
        closes = self._close(opened, quorum, everyone)
        hits = self.closed.next_pause(opened)
        is_hit = hits < closes + self.scenario.sync_seconds
        if is_hit.any():  # the round restarts after the outage
            again = np.where(is_hit, self.closed.end_of(np.where(is_hit, hits, 0.0)), opened)
            opened, quorum, everyone = again, np.maximum(quorum, again), np.maximum(everyone, again)
            closes = self._close(opened, quorum, everyone)
        self._quorum_settles(quorum - opened)
        self._commit(taken, arrivals, closes, is_counted=is_counted)

    def _contributions(self) -> tuple[Floats, Floats]:
        """Return the [S, M] submission boundaries and arrival times under the learners' own schedules."""
        due = np.maximum(self.last + self.scenario.interval_steps, self.ready)
        is_pending = np.isfinite(self.pending)
        taken = np.where(is_pending, self.last, due)
        return taken, np.where(is_pending, self.pending, self._arrival(due))

    def _arrival(self, boundaries: Floats) -> Floats:
        return self.broker.end_of(self.learners.time_of(boundaries) + self.scenario.transfer_seconds)

    def _apply_sync_requests(self, taken: Floats, arrivals: Floats) -> tuple[Floats, Floats]:
        """Apply sync requests: the first arrival at this head makes the others submit at their next boundary."""
        if not self.scenario.sync_requests:
            return taken, arrivals
        first = np.where(arrivals >= self.free[:, None], arrivals, np.inf).min(axis=1)
        first = np.where(np.isfinite(first), first, self.free)
        received = np.broadcast_to((first + self.scenario.message_seconds)[:, None], taken.shape)
        requested = np.maximum(self.learners.boundary_after(received), self.ready)
        is_sooner = ~np.isfinite(self.pending) & (requested < taken)
        taken = np.where(is_sooner, requested, taken)
        return taken, np.where(is_sooner, self._arrival(taken), arrivals)

    def _moments(self, arrivals: Floats, opened: Floats) -> tuple[Floats, Floats]:
        """Return the [S] times at which all live learners have contributed, and at which quorum is reached."""
        first = arrivals.min(axis=1)
        awaited = np.minimum(arrivals, self.learners.gone_after(opened))
        everyone = np.maximum(np.maximum(awaited.max(axis=1), first), opened)
        rank = min(self.scenario.quorum, self.scenario.learners) - 1
        enough = np.partition(arrivals, rank, axis=1)[:, rank]
        return everyone, np.maximum(np.minimum(enough, everyone), opened)

    def _close(self, opened: Floats, quorum: Floats, everyone: Floats) -> Floats:
        """Return the closing times: the end of the grace window, or earlier if all learners have contributed."""
        scenario = self.scenario
        quorum_average = update_averages(self.quorum_average, quorum - opened)
        slack = scenario.overlap_steps * self.step - (quorum_average + self.sync_average)
        grace = np.clip(scenario.grace_share * slack, scenario.grace_min_seconds, scenario.grace_max_seconds)
        return np.maximum(np.minimum(everyone, quorum + grace), quorum)

    def _quorum_settles(self, seconds: Floats) -> None:
        self.quorum_average = update_averages(self.quorum_average, seconds)

    def _commit(self, taken: Floats, arrivals: Floats, closes: Floats, *, is_counted: bool) -> None:
        scenario = self.scenario
        committed = closes + scenario.sync_seconds
        seen = self.broker.end_of(committed + scenario.message_seconds + scenario.transfer_seconds)
        submitted = self.learners.time_of(taken)
        is_in = arrivals <= closes[:, None]
        is_late = ~is_in & (submitted < seen[:, None])
        if is_counted:
            gaps = ((taken - self.last) * self.learners.steps)[is_in | is_late]
            self._count(committed, is_in, committed[:, None] - submitted, gaps)
        applied = self.learners.boundary_after(np.broadcast_to(seen[:, None], taken.shape))
        self.ready = np.where(is_in, np.maximum(applied, taken + 1), self.ready)
        self.last = np.where(is_in | is_late, taken, self.last)
        self.pending = np.where(is_late, arrivals, np.inf)
        self.free = committed
        self.sync_average = update_averages(self.sync_average, np.full_like(committed, scenario.sync_seconds))

    def _count(self, committed: Floats, is_in: Flags, ages: Floats, gaps: Floats) -> None:
        tally = self.tally
        if not tally.num_rounds:
            tally.began = self.free
        tally.ended = committed
        tally.num_rounds += committed.size
        tally.participants += float(is_in.sum())
        tally.ages += float(np.sum(ages[is_in]))
        tally.gaps += float(np.sum(gaps))
        tally.contributions += float(np.count_nonzero(gaps))


def synchronise(scenario: Scenario, trace: Trace, pauses: Sequence[Pauses]) -> Rounds:
    """Estimate a run's round statistics from each learner's `pauses`."""
    rows = SegmentStates(scenario, trace, pauses)
    for number in range(ROUNDS_WARM_UP + ROUNDS_COUNTED):
        rows.advance(is_counted=number >= ROUNDS_WARM_UP)
    tally = rows.tally
    seconds = float(np.sum(tally.ended - tally.began))
    return Rounds(
        participation=tally.participants / (tally.num_rounds * scenario.learners),
        per_hour=3600 * scenario.num_fragments * tally.num_rounds / seconds,
        merge_seconds=tally.ages / max(tally.participants, 1.0),
        gap_seconds=tally.gaps / max(tally.contributions, 1.0),
    )


def update_averages(average: Floats, value: Floats) -> Floats:
    """Update an array of moving averages as `isles.outer.rounds.grace_window` does."""
    bounded = np.minimum(value, OUTLIER_FACTOR * average)
    return np.where(average == 0, value, average + AVERAGE_WEIGHT * (bounded - average))


def _outages(seconds: float, outages: Floats) -> Pauses:
    return Pauses.of(seconds, outages[:, 0], outages[:, 1])


def _non_empty(pauses: Pauses) -> Pauses:
    """Remove zero-length intervals."""
    is_solid = pauses.ends > pauses.starts
    return Pauses(pauses.seconds, pauses.starts[is_solid], pauses.ends[is_solid])
