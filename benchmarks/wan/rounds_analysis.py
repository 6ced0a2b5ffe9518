"""Split the rounds of a recording into stages, and its traffic into kinds. Only the second half counts."""

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import accumulate, pairwise
from typing import Any, Final

from benchmarks.wan.loss_job import Result
from benchmarks.wan.rounds_cases import worker_name
from benchmarks.wan.rounds_sites import Event, Recording

STAGES: Final = (
    "The opener's offer arrives",
    "The last other worker is asked",
    "The last delta is taken",
    "The last delta is stored",
    "The merge begins",
    "The version is committed",
    "The version arrives",
    "The version is applied",
)
"""Each stage by its end. The first begins when the opener takes its delta."""
PAYLOAD: Final = "Payloads"
FRAMING: Final = "ZMTP, CURVE and retransmissions"
PACKETS: Final = "TCP and IP headers"
HOME: Final = worker_name(0)
"""The worker at the broker's site."""


@dataclass(frozen=True)
class Delta:
    """The times of one contribution."""

    worker: str
    asked_at: float
    """No later than `taken_at`: a worker may take its delta unasked."""
    taken_at: float
    offered_at: float
    stored_at: float
    arrived_at: float
    applied_at: float
    delay_steps: int


@dataclass(frozen=True)
class Round:
    deltas: Sequence[Delta]
    merging_at: float
    committed_at: float

    @property
    def opener(self) -> Delta:
        return min(self.deltas, key=lambda delta: delta.taken_at)

    @property
    def others(self) -> list[Delta]:
        return [delta for delta in self.deltas if delta is not self.opener]

    def stage_seconds(self) -> list[float]:
        """Return the length of each of the `STAGES`. One that ends before an earlier one takes no time."""
        far = [delta for delta in self.deltas if delta.worker != HOME] or self.deltas
        ends = [
            self.opener.taken_at,
            self.opener.offered_at,
            max(delta.asked_at for delta in self.deltas),
            max(delta.taken_at for delta in self.deltas),
            max(delta.stored_at for delta in self.deltas),
            self.merging_at,
            self.committed_at,
            statistics.fmean(delta.arrived_at for delta in far),
            statistics.fmean(delta.applied_at for delta in far),
        ]
        return [end - begin for begin, end in pairwise(accumulate(ends, max))]


class Timeline:
    """Finds the events of a recording."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._events: dict[tuple[str, str, int | None], list[Event]] = defaultdict(list)
        for process, events in recording.events.items():
            for event in events:
                self._events[process, event["event"], event.get("fragment")].append(event)

    def second_half(self, process: str, name: str) -> list[Event]:
        begin, end = self._recording.half_at, self._recording.end_at
        return [one for one in self._recording.events[process] if one["event"] == name and begin <= one["at"] < end]

    def rounds(self) -> Iterator[Round]:
        """Yield the rounds that were committed in the second half, and that all of their workers have applied."""
        for commit in self.second_half("broker", "round.committed"):
            fragment, version = commit["fragment"], commit["version"]
            merging = self._find("outer", "merging", fragment, version=version)[-1]  # earlier ones were abandoned
            deltas = [self._delta(worker, number, fragment, version) for worker, number in merging["deltas"]]
            if all(deltas):
                yield Round([delta for delta in deltas if delta], merging["at"], commit["at"])

    def _delta(self, worker: str, number: int, fragment: int, version: int) -> Delta | None:
        arrived, applied = (
            next((one for one in self._find(worker, name, fragment) if one["version"] >= version), None)
            for name in ("arrived", "applied")
        )
        if arrived is None or applied is None:
            return None
        [taken] = self._find(worker, "taken", fragment, number=number)
        return Delta(
            worker,
            asked_at=min(one["at"] for one in (taken, *self._find(worker, "asked", fragment, version=version))),
            taken_at=taken["at"],
            offered_at=self._find("broker", "offered", fragment, learner=worker, number=number)[0]["at"],
            stored_at=self._find("broker", "contribution.accepted", fragment, learner=worker, number=number)[0]["at"],
            arrived_at=arrived["at"],
            applied_at=applied["at"],
            delay_steps=applied["step"] - taken["step"],
        )

    def _find(self, process: str, name: str, fragment: int, **fields: object) -> list[Event]:
        return [one for one in self._events[process, name, fragment] if fields.items() <= one.items()]


def traffic(recording: Recording, direction: str) -> dict[str, dict[str, float]]:
    """Return the count and the bytes of each kind, per fragment round, on the mean link of the other sites."""
    case, timeline = recording.case, Timeline(recording)
    clients = ["relay"] if case.has_relay else [worker_name(worker) for worker in range(1, case.workers)]
    counts: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for client in clients:
        for message in timeline.second_half(client, "message"):
            if message["direction"] == direction:
                counts.update({message["kind"]: 1, PAYLOAD: int(message["payload_bytes"] > 0)})
                sizes.update({message["kind"]: message["header_bytes"], PAYLOAD: message["payload_bytes"]})
    links = [link.up if direction == "up" else link.down for link in recording.links[1:]]
    sizes[FRAMING] = sum(link.stream_bytes for link in links) - sizes.total()
    sizes[PACKETS] = sum(link.num_bytes - link.stream_bytes for link in links)
    divisor = len(links) * len(timeline.second_half("broker", "round.committed"))
    return {kind: {"count": counts[kind] / divisor, "bytes": size / divisor} for kind, size in sizes.items()}


def analyse(recording: Recording) -> Result:
    """Return the figures of a run. Exits if its second half has no whole round."""
    case, timeline, seconds = recording.case, Timeline(recording), recording.end_at - recording.half_at
    if not (rounds := list(timeline.rounds())):
        raise SystemExit(f"no round ended in the last {seconds:.0f} s: raise --seconds")
    merges = timeline.second_half("outer", "merging")
    others = [delta for one in rounds for delta in one.others]
    stages = zip(STAGES, zip(*(one.stage_seconds() for one in rounds), strict=True), strict=True)
    num_steps = sum(len(timeline.second_half(worker_name(worker), "step")) for worker in range(case.workers))
    directions = [one for link in recording.links for one in (link.up, link.down)]
    events = [one for events in recording.events.values() for one in events]
    return {
        "case": asdict(case),
        "parameters": recording.parameters,
        "fragments": recording.fragments,
        "rounds_per_fragment": sum(one["event"] == "round.committed" for one in events) / recording.fragments,
        "second_half_rounds_per_fragment": len(timeline.second_half("broker", "round.committed")) / recording.fragments,
        "deltas_per_round": statistics.fmean(len(one.deltas) for one in rounds),
        "asked_per_round": sum(delta.asked_at < delta.taken_at for delta in others) / len(rounds),
        "opened_at_home": statistics.fmean(one.opener.worker == HOME for one in rounds),
        "opener_delay_steps": _spread(one.opener.delay_steps for one in rounds),
        "others_delay_steps": _spread(delta.delay_steps for delta in others),
        "interval_steps": _spread(one["interval_steps"] for one in merges),
        "interval_limits": _shares(one["interval_limit"] for one in merges),
        "codecs": _shares(one["codec"] for one in merges),
        "stage_seconds": {name: statistics.fmean(lengths) for name, lengths in stages},
        "traffic": {direction: traffic(recording, direction) for direction in ("up", "down")},
        "step_rate": num_steps * case.pace_seconds / case.workers / seconds,
        "link_busy": max(one.busy_seconds for one in directions) / seconds,
        "queue_seconds_max": max(one.queue_seconds_max for one in directions),
        "load": recording.load,
        "warnings": dict(Counter(one["event"] for one in events if one.get("level") in ("warning", "error"))),
    }


def _spread(values: Iterable[float]) -> dict[str, float] | None:
    ordered = sorted(values)
    return {"min": ordered[0], "median": statistics.median(ordered), "max": ordered[-1]} if ordered else None


def _shares(values: Iterable[Any]) -> dict[Any, float]:
    counts = Counter(values)
    return {value: count / counts.total() for value, count in counts.most_common()}
