"""Turn a run's samples and evaluations into curves and rates. Performs no I/O."""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from isles.ops.monitor.view import History, Point, Series
from isles.proto.messages import LEARNING_RATE_METRIC, LOSS_METRIC, METRICS_MAX, Sample
from isles.proto.observability.validation import LOSS_NAME
from isles.proto.run.record import Budget

POINTS_MAX: Final = 1000
RATE_SECONDS_MIN: Final = 10.0
RATE_CYCLES: Final = 2
"""Rates are taken over this many cycles, because totals jump at each round."""
TREND_FACTOR: Final = 6
"""Goodput, waiting and the time left use a window this many times longer."""
OUTAGE_SECONDS_MIN: Final = 3.0
"""Time that the samples must have missed to count as an outage. Less may be a correction of the clock."""
PAUSE_CYCLES: Final = 3
PAUSE_SECONDS_MIN: Final = 10.0
"""A time without a round is a pause if it lasts `PAUSE_CYCLES` of the cycles before and after it, and this long."""
RECURRENCES_MIN: Final = 3
RECURRENCE_FACTOR: Final = 10
"""`RECURRENCES_MIN` pauses, each within this many times their length of the next, are part of the run's pace. A script
that validates between its steps has such pauses.
"""
GAUGES: Final = ("learners", "tokens_per_second", "blocked_fraction")


class ThinnedSeries:
    """Keeps every n-th point and the last one. At the limit, n doubles."""

    def __init__(self) -> None:
        self._kept: list[Point] = []
        self._end: Series = ()
        self._num_added = 0
        self._every = 1

    def add(self, point: Point) -> None:
        if len(self._kept) == POINTS_MAX:
            del self._kept[1::2]
            self._every *= 2
        self._end = (point,) if self._num_added % self._every else ()
        if not self._end:
            self._kept.append(point)
        self._num_added += 1

    @property
    def points(self) -> Series:
        return (*self._kept, *self._end)


class _Pause(NamedTuple):
    """The positions of the sample with the last round before a pause, and of that with the first round after it."""

    begin: int
    end: int
    seconds: float
    is_certain: bool
    """False until the cycles after it show that the interval has not simply grown."""


class Trends:
    """Rates over trailing windows of a run's samples. Time in which the run was stopped does not count."""

    def __init__(self, samples: Sequence[Sample], num_fragments: int) -> None:
        self._samples = samples
        self._times = [sample.seconds for sample in samples]
        self._num_fragments = num_fragments
        missed = ((new.unix - old.unix) - (new.seconds - old.seconds) for old, new in pairwise(samples))
        self._outages = {at: seconds for at, seconds in enumerate(missed, 1) if seconds >= OUTAGE_SECONDS_MIN}
        """The position of the first sample after each outage -> its length."""
        self.cycle_seconds: float | None = None
        """Mean time in which every fragment is merged once."""
        self.roundless_seconds = 0.0
        """Time since the last round."""
        if samples:
            first, last = samples[0], self._reaching(samples[-1].rounds)
            self.roundless_seconds = samples[-1].seconds - last.seconds
            if 0 < first.rounds < last.rounds:  # the history began within a cycle
                first = self._reaching(min(last.rounds, first.rounds + num_fragments))
            if last.rounds > first.rounds:
                self.cycle_seconds = (last.seconds - first.seconds) * num_fragments / (last.rounds - first.rounds)
        self._window = max(RATE_SECONDS_MIN, RATE_CYCLES * (self.cycle_seconds or 0.0))
        self._pauses = list(self._find_pauses())

    def _find_pauses(self) -> Iterator[_Pause]:
        samples, num_rounds = self._samples, RATE_CYCLES * self._num_fragments
        changes = [next(group) for _, group in groupby(range(len(samples)), key=lambda at: samples[at].rounds)]
        for begin, end in pairwise(changes):
            seconds = samples[end - 1].seconds - samples[begin].seconds
            if seconds < PAUSE_SECONDS_MIN or samples[begin].rounds - num_rounds <= samples[0].rounds:
                continue
            earlier = samples[begin].seconds - self._reaching(samples[begin].rounds - num_rounds).seconds
            is_certain = samples[-1].rounds >= samples[end].rounds + num_rounds
            last = self._reaching(samples[end].rounds + num_rounds) if is_certain else samples[-1]
            cycle_seconds = max(earlier, last.seconds - samples[end].seconds) / RATE_CYCLES
            if seconds >= PAUSE_CYCLES * cycle_seconds:
                yield _Pause(begin, end, seconds, is_certain)

    @property
    def waiting_fraction(self) -> float | None:
        """The share of their recent time in which the learners waited. None if the broker does not record it."""
        if not self._samples:
            return None
        recent = self._samples[bisect_right(self._times, self._times[-1] - TREND_FACTOR * self._window) :]
        waited = sum(one.weight * one.gauges.get("waited_seconds", 0.0) for one in recent)
        trained = sum(one.weight * one.gauges.get("trained_seconds", 0.0) for one in recent)
        return waited / (waited + trained) if waited + trained else None

    def seconds_left(self, progress: float, budget: Budget | None = None) -> float | None:
        """Extrapolate the progress between recent rounds. Return None until there are two to compare.

        A sample's own progress refers to the budget of its time. With the current `budget`, it is recomputed, so that
        the estimate stays right after the budget was raised.
        """
        if (span := self._recurring_span() or self._steady_span()) is None:
            return None
        first, last = span
        gained = _progress(last, budget) - _progress(first, budget)
        return (1 - progress) * (last.seconds - first.seconds) / gained if gained > 0 else None

    def _recurring_span(self) -> tuple[Sample, Sample] | None:
        """Return the starts of the last two pauses, if the run keeps pausing."""
        if len(self._pauses) < RECURRENCES_MIN:
            return None
        pauses = self._pauses[-RECURRENCES_MIN:]
        times = [*(self._times[one.begin] for one in pauses), self._times[-1]]
        if max(new - old for old, new in pairwise(times)) > RECURRENCE_FACTOR * min(one.seconds for one in pauses):
            return None
        return self._samples[pauses[-2].begin], self._samples[pauses[-1].begin]

    def _steady_span(self) -> tuple[Sample, Sample] | None:
        """Return the ends of the latest rounds without an outage or a pause, whose work is merged in a burst."""
        breaks = sorted({*self._outages, *(one.end for one in self._pauses)})
        for begin, end in reversed(list(pairwise([0, *breaks, len(self._samples)]))):
            settled = self._samples[begin].rounds + RATE_CYCLES * self._num_fragments if begin else 1
            if end and self._samples[end - 1].rounds >= settled:
                last = self._reaching(self._samples[end - 1].rounds)
                first = self._reaching(max(settled, self._before(last, TREND_FACTOR * self._window).rounds))
                if not begin or last.seconds - first.seconds >= self._window:
                    return first, last
        return None

    def history(self, evaluations: Mapping[str, ThinnedSeries]) -> History:
        curves: dict[str, list[Point]] = defaultdict(list)
        metrics: dict[str, list[Point]] = defaultdict(list)
        for sample in self._samples:
            for name, value in self._measurements(sample):
                curves[name].append(Point(sample.unix, sample.tokens_merged, value))
            for name, value in sample.metrics.items():
                metrics[name].append(Point(sample.unix, sample.tokens_merged, value))
        for at, seconds in self._outages.items():
            curves["outages"].append(Point(self._samples[at].unix, self._samples[at].tokens_merged, seconds))
        for pause in (one for one in self._pauses if one.is_certain):
            first = self._samples[pause.begin]
            curves["pauses"].append(Point(first.unix, first.tokens_merged, pause.seconds))
        curves["train_loss"] = metrics.pop(LOSS_METRIC, [])
        curves["learning_rate"] = metrics.pop(LEARNING_RATE_METRIC, [])
        newest = sorted(metrics, key=lambda name: -metrics[name][-1].unix)[:METRICS_MAX]
        evaluated = {name: series.points for name, series in sorted(evaluations.items())}
        return History(
            validation_loss=evaluated.pop(LOSS_NAME, ()),
            evaluations=evaluated,
            sites={},
            site_means={},
            metrics={name: tuple(metrics[name]) for name in sorted(newest)},
            **{name: tuple(points) for name, points in curves.items()},
        )

    def _measurements(self, sample: Sample) -> Iterator[tuple[str, float]]:
        yield from ((name, sample.gauges[name]) for name in GAUGES if name in sample.gauges)
        yield "training_seconds", sample.training_seconds
        base = self._before(sample, self._window)
        if (seconds := sample.seconds - base.seconds) > 0:
            yield "bytes_up_per_second", max(0, sample.bytes_up - base.bytes_up) / seconds
            yield "bytes_down_per_second", max(0, sample.bytes_down - base.bytes_down) / seconds
        if sample.rounds > base.rounds:
            yield "participation", (sample.merged - base.merged) / (sample.rounds - base.rounds)
        base = self._before(sample, TREND_FACTOR * self._window)
        if sample.rounds and (produced := sample.tokens_produced - base.tokens_produced) > 0:
            yield "goodput", min(1.0, (sample.tokens_merged - base.tokens_merged) / produced)

    def _reaching(self, rounds: int) -> Sample:
        """Return the first sample with at least this many rounds."""
        return self._samples[bisect_left(self._samples, rounds, key=lambda one: one.rounds)]

    def _before(self, sample: Sample, seconds: float) -> Sample:
        """Return the newest sample that is at least `seconds` older, or else the first."""
        return self._samples[max(0, bisect_right(self._times, sample.seconds - seconds) - 1)]


def _progress(sample: Sample, budget: Budget | None) -> float:
    if budget is None:
        return sample.progress
    return budget.progress(tokens_merged=sample.tokens_merged, rounds_committed=sample.rounds)
