"""Measure the effect of faults from logs: survivor progress, restarts, failovers and goodput. Performs no I/O.

Times are Unix timestamps written by the processes, which share a clock on one machine.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any, Final

from pydantic import BaseModel, ConfigDict

Line = Mapping[str, Any]

WINDOW_SECONDS: Final = 10.0
"""Minimum measurement window after a fault. It covers a restart and the survivors' next contributions."""
GAP_SECONDS: Final = 30.0
"""Progress is not interpolated between log lines that are further apart than this."""
COVERED_FRACTION: Final = 0.8
"""Fraction of a window that a learner's progress reports must cover. Below 1 because reports are periodic."""
LOADED_EVENTS: Final = frozenset({"broker.started", "process.loaded", "relay.started"})
JOINED_EVENTS: Final = frozenset({"learner.joined", "link.joined"})
STEPS_SECONDS_MIN: Final = 1.0
"""A rate over a shorter time is noise."""


class _Value(BaseModel):
    model_config = ConfigDict(frozen=True)


class FaultRecord(_Value):
    """Record of an injected or skipped fault."""

    number: int
    kind: str
    targets: tuple[str, ...]
    began_unix: float
    ended_unix: float
    seconds: float = 0.0
    """Planned duration."""
    failure: str = ""
    """Reason that the fault was skipped; empty if it was injected."""
    detail: str = ""


class Survivor(_Value):
    """Speed of an unaffected learner during a fault's window."""

    learner: str
    steps_per_second_before: float
    """Baseline rate: the median over the run."""
    steps_per_second_during: float
    steps_lost: float
    """(Baseline rate - window rate) * window length. Negative if the learner was faster than its baseline."""


class Effect(_Value):
    """Measurements over one fault's window."""

    fault: FaultRecord
    window_seconds: float
    survivors: tuple[Survivor, ...] = ()
    tokens_merged: float = 0.0
    """Mean over fragments."""
    rounds_committed: int = 0


class Restart(_Value):
    """Timings of a child's restart. A stage that was not reached is None."""

    child: str
    started_unix: float
    loading_seconds: float | None = None
    """Time for interpreter startup and imports; for a broker or relay, until it listens."""
    joined_seconds: float | None = None
    """Time from loading until it had the run's state; for a relay, until the broker replied."""
    sent_seconds: float | None = None
    """Time from loading until its first contribution was sent."""
    accepted_seconds: float | None = None
    """Time from loading until its first contribution was durable."""
    disturbed_by: int | None = None
    """Number of a fault that hit the child, its relay or the broker during recovery and so affects the timings."""


class FailOver(_Value):
    """Recovery timings after a fault hit the outer that held the lease."""

    fault: int
    kind: str
    outer: str
    heir: str = ""
    leased_seconds: float | None = None
    """Time until the lease was granted again; None if it never was."""
    committed_seconds: float | None = None
    """Time until the next version was committed."""


class Goodput(_Value):
    """Merged tokens per second (mean over fragments) over parts of the run; None where there is no such part."""

    whole: float | None = None
    calm: float | None = None
    """From the first round to the first fault."""
    disturbed: float | None = None
    """From the first fault to the end of the last."""


class ChaosMetrics(_Value):
    """All metrics of a chaos run."""

    effects: tuple[Effect, ...] = ()
    restarts: tuple[Restart, ...] = ()
    fail_overs: tuple[FailOver, ...] = ()
    goodput: Goodput = Goodput()

    @property
    def steps_lost_most(self) -> float:
        """Maximum steps lost by any survivor in any window."""
        return max((one.steps_lost for effect in self.effects for one in effect.survivors), default=0.0)


def measure(logs: Mapping[str, Sequence[Line]], faults: Sequence[FaultRecord]) -> ChaosMetrics:
    """Compute the metrics from each process's log lines (with a `unix` field) and the faults in time order."""
    happened = [fault for fault in faults if not fault.failure]
    hits = {name: [fault.began_unix for fault in happened if name in fault.targets] for name in logs}
    timelines = {
        name: timeline for name, lines in logs.items() if (timeline := StepTimeline.of(lines, hits[name])) is not None
    }
    rounds = Rounds.of(logs.get("broker", ()))
    return ChaosMetrics(
        effects=tuple(_effect(fault, happened, timelines, rounds) for fault in happened),
        restarts=tuple(_restarts(happened, logs)),
        fail_overs=tuple(_fail_overs(happened, logs.get("broker", ()))),
        goodput=_goodput(rounds, happened),
    )


# ----------------------------------------------------------------------------------------------------- learner progress


class StepTimeline:
    """A learner's inner steps over time, split into segments at restarts and at faults that hit it."""

    def __init__(self, segments: Sequence[Sequence[tuple[float, int]]]) -> None:
        self._segments = [segment for segment in segments if len(segment) > 1]
        rates = [
            (after[1] - before[1]) / (after[0] - before[0])
            for segment in self._segments
            for before, after in pairwise(segment)
            if after[0] > before[0]
        ]
        self.baseline = median(rates) if rates else 0.0

    @classmethod
    def of(cls, lines: Iterable[Line], hits: Sequence[float] = ()) -> StepTimeline | None:
        """Build a timeline from a worker's log and fault times. Return None if the log shows no progress."""
        segments: list[list[tuple[float, int]]] = [[]]
        for line in lines:
            unix = float(line["unix"])
            was_hit = segments[-1] and any(segments[-1][-1][0] < hit <= unix for hit in hits)
            if line["event"] == "process.started":
                segments.append([])
            elif line["event"] == "learner.progressed":
                if was_hit:
                    segments.append([])
                segments[-1].append((unix, int(line["steps"])))
        timeline = cls(segments)
        return timeline if timeline.baseline > 0 else None

    def steps(self, start: float, end: float) -> tuple[float, float] | None:
        """Return (steps, seconds covered) for a window, or None if no segment covers enough of it."""
        for segment in self._segments:
            first, last = max(start, segment[0][0]), min(end, segment[-1][0])
            if last - first >= max(STEPS_SECONDS_MIN, COVERED_FRACTION * (end - start)):
                done = _at(segment, last), _at(segment, first)
                return None if None in done else ((done[0] or 0.0) - (done[1] or 0.0), last - first)
        return None


def _at(segment: Sequence[tuple[float, int]], unix: float) -> float | None:
    """Interpolate the step count at a time."""
    index = bisect_left(segment, (unix, 0))
    if index == 0:
        return float(segment[0][1])
    if index == len(segment):
        return float(segment[-1][1])
    (before, low), (after, high) = segment[index - 1], segment[index]
    if after - before > GAP_SECONDS:
        return None
    return low + (high - low) * (unix - before) / (after - before)


class Rounds:
    """Committed rounds over time."""

    def __init__(self, rounds: Sequence[tuple[float, int, float]]) -> None:
        """Store rounds given as (time, fragment, cumulative tokens of that fragment)."""
        self._rounds = sorted(rounds)
        self._num_fragments = len({fragment for _, fragment, _ in rounds}) or 1

    @classmethod
    def of(cls, lines: Iterable[Line]) -> Rounds:
        """Read the rounds from the broker's log."""
        found = (line for line in lines if line["event"] == "round.committed")
        return cls([(float(line["unix"]), int(line["fragment"]), float(line["tokens"])) for line in found])

    def between(self, start: float, end: float) -> tuple[int, float]:
        """Return the number of rounds committed in (start, end] and their tokens, averaged over fragments."""
        before, after = dict[int, float](), dict[int, float]()
        num_rounds = 0
        for unix, fragment, tokens in self._rounds:
            if unix <= start:
                before[fragment] = tokens
            elif unix <= end:
                after[fragment] = tokens
                num_rounds += 1
        merged = sum(tokens - before.get(fragment, 0.0) for fragment, tokens in after.items())
        return num_rounds, merged / self._num_fragments

    @property
    def span(self) -> tuple[float, float] | None:
        """Times of the first and the last round; None if there are none."""
        return (self._rounds[0][0], self._rounds[-1][0]) if self._rounds else None


def _effect(
    fault: FaultRecord, faults: Sequence[FaultRecord], timelines: Mapping[str, StepTimeline], rounds: Rounds
) -> Effect:
    start, end = fault.began_unix, max(fault.ended_unix, fault.began_unix + WINDOW_SECONDS)
    survivors = []
    for learner, timeline in sorted(timelines.items()):
        own = [other for other in faults if learner in other.targets]
        is_hit = any(other.began_unix <= start <= other.ended_unix for other in own)
        until = min((other.began_unix for other in own if other.began_unix > start), default=end)
        counted = None if is_hit else timeline.steps(start, min(end, until))
        if counted is None:
            continue
        steps, seconds = counted
        lost = timeline.baseline * seconds - steps
        survivors.append(
            Survivor(
                learner=learner,
                steps_per_second_before=round(timeline.baseline, 3),
                steps_per_second_during=round(steps / seconds, 3),
                steps_lost=round(lost, 2),
            )
        )
    num_rounds, tokens = rounds.between(start, end)
    return Effect(
        fault=fault,
        window_seconds=round(end - start, 3),
        survivors=tuple(survivors),
        tokens_merged=tokens,
        rounds_committed=num_rounds,
    )


# ----------------------------------------------------------------------------------------------- restarts and failovers


def _restarts(faults: Sequence[FaultRecord], logs: Mapping[str, Sequence[Line]]) -> Iterable[Restart]:
    starts: dict[str, list[float]] = {}
    for line in logs.get("up", ()):
        if line["event"] == "child.started":
            starts.setdefault(str(line["child"]), []).append(float(line["unix"]))
    accepted: dict[str, list[float]] = {}
    for line in logs.get("broker", ()):
        if line["event"] == "contribution.accepted":
            accepted.setdefault(str(line["learner"]), []).append(float(line["unix"]))
    relays = {region: name for name, lines in logs.items() if (region := _region(lines, "relay.started"))}
    found = []
    for child, times in starts.items():
        lines = logs.get(child, ())
        route = {child, relays.get(_region(lines, "process.started"), "broker"), "broker"}
        hits = [fault for fault in faults if route & {*fault.targets}]
        for start, end in pairwise([*times, float("inf")]):
            if start != times[0]:
                found.append(_restart(child, start, end, lines, accepted.get(child, ()), hits))
    return sorted(found, key=lambda restart: restart.started_unix)


def _region(lines: Sequence[Line], event: str) -> str:
    """Return the region that a relay or worker logged."""
    entry = next((line for line in lines if line["event"] == event), {})
    settings = entry.get("settings")
    return str(entry.get("region") or (settings.get("region") if isinstance(settings, Mapping) else "") or "")


def _restart(
    child: str,
    start: float,
    end: float,
    lines: Sequence[Line],
    accepted: Sequence[float],
    hits: Sequence[FaultRecord],
) -> Restart:
    """Time one restart. `hits` are the faults that hit this child, its relay or the broker."""

    def first(events: Collection[str], after: float) -> float | None:
        return next((line["unix"] for line in lines if line["event"] in events and after <= line["unix"] < end), None)

    loaded = first(LOADED_EVENTS, start)
    if loaded is None:
        return Restart(child=child, started_unix=start)
    joined, sent = first(JOINED_EVENTS, loaded), first({"contribution.sent"}, loaded)
    taken = next((unix for unix in accepted if (joined or loaded) <= unix < end), None)
    hit = [fault.number for fault in hits if fault.ended_unix >= loaded and fault.began_unix < min(end, taken or end)]
    return Restart(
        child=child,
        started_unix=start,
        loading_seconds=round(loaded - start, 3),
        joined_seconds=None if joined is None else round(joined - loaded, 3),
        sent_seconds=None if sent is None else round(sent - loaded, 3),
        accepted_seconds=None if taken is None else round(taken - loaded, 3),
        disturbed_by=hit[0] if hit else None,
    )


def _fail_overs(faults: Sequence[FaultRecord], broker: Sequence[Line]) -> Iterable[FailOver]:
    leases = [
        (float(line["unix"]), str(line["outer"]), fragment)
        for line in broker
        if line["event"] == "outer.leased"
        for fragment in line.get("fragments", [0])
    ]
    commits = [(float(line["unix"]), line["fragment"]) for line in broker if line["event"] == "round.committed"]
    for fault in faults:
        holders = {fragment: outer for unix, outer, fragment in leases if unix <= fault.began_unix}
        lost = {fragment: outer for fragment, outer in holders.items() if outer in fault.targets}
        if fault.kind not in ("kill", "kill-all", "freeze") or not lost:
            continue
        leased = next(((unix, outer) for unix, outer, one in leases if unix > fault.began_unix and one in lost), None)
        after = next((unix for unix, one in commits if leased and unix >= leased[0] and one in lost), None)
        yield FailOver(
            fault=fault.number,
            kind=fault.kind,
            outer=min(lost.values()),
            heir="" if leased is None else leased[1],
            leased_seconds=None if leased is None else round(leased[0] - fault.began_unix, 3),
            committed_seconds=None if after is None else round(after - fault.began_unix, 3),
        )


def _goodput(rounds: Rounds, faults: Sequence[FaultRecord]) -> Goodput:
    span = rounds.span
    if span is None:
        return Goodput()
    first, last = span

    def over(start: float, end: float) -> float | None:
        return round(rounds.between(start, end)[1] / (end - start), 2) if end - start >= STEPS_SECONDS_MIN else None

    if not faults:
        return Goodput(whole=over(first, last), calm=over(first, last))
    began, ended = faults[0].began_unix, max(fault.ended_unix for fault in faults)
    disturbed = over(max(first, began), min(ended, last))
    return Goodput(whole=over(first, last), calm=over(first, began), disturbed=disturbed)
