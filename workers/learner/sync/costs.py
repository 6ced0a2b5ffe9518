"""Collect the measurements from which the outer chooses the sync interval and the grace window. Pure."""

import statistics
from collections import deque
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple, get_args

from isles.proto.client.window import RENEW_SECONDS
from isles.proto.messages import COST_SECONDS_MAX, SyncCosts
from isles.proto.rules.work_meter import WorkMeter

Measure = Literal["upload", "download", "bytes_up", "bytes_down", "submit", "apply", "encode", "decode"]

BLOCKING: Final[tuple[Measure, ...]] = ("submit", "apply")
BACKGROUND: Final[tuple[Measure, ...]] = ("encode", "decode")
TRANSFERS: Final[tuple[Measure, ...]] = ("upload", "download")

UNMEASURED_ROUND_TRIPS: Final = 3
"""Assumed duration of an upload until one has been measured."""


class _Heartbeat(NamedTuple):
    answered_at: float
    seconds: float
    clock_offset: float
    """The arrival of the answer on this machine's clock, less its departure on the broker's."""


class RoundTrips:
    """The link's latency, from the quickest heartbeat of the last RENEW_SECONDS. The others waited behind payloads."""

    def __init__(self) -> None:
        self._recent: deque[_Heartbeat] = deque()
        self.seconds = 0.0
        """0 until measured."""

    def add(self, asked_at: float, now: float, sent_at: float = 0.0) -> None:
        """Record an answer that the broker sent at its own time `sent_at`."""
        self._recent.append(_Heartbeat(now, now - asked_at, now - sent_at))
        while now - self._recent[0].answered_at > RENEW_SECONDS:
            self._recent.popleft()
        self.seconds = min(COST_SECONDS_MAX, *(one.seconds for one in self._recent))

    def earliest_arrival(self, sent_at: float, now: float) -> float:
        """Return when a message that is here now would have arrived without a queue or a payload."""
        return min(now, sent_at + min((one.clock_offset for one in self._recent), default=now - sent_at))

    def forget(self) -> None:
        """Drop the samples, since another broker has another clock. `seconds` stays until the next."""
        self._recent.clear()


class CostMeter:
    """Recent samples of one learner. Any thread may add samples, as long as each measure has one writer."""

    def __init__(self, sizes: Sequence[int], *, shares_cpu: bool) -> None:
        """`sizes` are the values in each fragment. With `shares_cpu`, background coding takes time from training."""
        self._sizes = sizes
        self._overheads: tuple[Measure, ...] = BLOCKING + BACKGROUND if shares_cpu else BLOCKING
        self._meters = {measure: WorkMeter(sizes) for measure in get_args(Measure)}
        self._occupied = {measure: WorkMeter(sizes) for measure in TRANSFERS}
        """Transfer times without round trips, and without the wait for other fragments."""
        self._started: dict[tuple[Measure, int], tuple[float, int]] = {}
        """The start of each transfer, and the round trips that it waits for."""
        self._num_trips: dict[Measure, deque[int]] = {measure: deque(maxlen=len(sizes)) for measure in TRANSFERS}
        self.round_trips: Final = RoundTrips()

    def add(self, measure: Measure, value: float, fragment: int = 0) -> None:
        """Record a duration in seconds, or a size in bytes."""
        self._meters[measure].add(fragment, value)

    def start(self, measure: Measure, now: float, fragment: int = 0, *, num_round_trips: int) -> None:
        """Start timing a transfer, unless it is being timed already."""
        self._started.setdefault((measure, fragment), (now, num_round_trips))

    def stop(self, measure: Measure, now: float, fragment: int = 0, share: float = 1.0) -> None:
        """Record the time since `start`, if there was one, as if only `share` of the bytes had been transferred."""
        if (measure, fragment) in self._started:
            started, num_round_trips = self._started.pop((measure, fragment))
            self._num_trips[measure].append(num_round_trips)
            latency = min(now - started, num_round_trips * self.round_trips.seconds)
            self.add(measure, latency + share * (now - started - latency), fragment)
            self._occupied[measure].add_span(fragment, min(now, started + latency), now, share)

    def cancel(self, measure: Measure, fragment: int = 0) -> None:
        self._started.pop((measure, fragment), None)

    def cancel_all(self) -> None:
        """Drop the timings in progress, which an outage has made meaningless."""
        self._started.clear()
        self.round_trips.forget()

    def report(self) -> SyncCosts:
        """Summarise the samples for PROGRESS."""
        round_trip = self.round_trips.seconds
        up, down = (self._occupied[measure].estimates() for measure in TRANSFERS)
        overhead = sum(sum(self._meters[measure].estimates()) for measure in self._overheads)
        return SyncCosts(
            round_trip_seconds=round_trip,
            round_trips=max(1, sum(statistics.median_low(one or [0]) for one in self._num_trips.values())),
            upload_seconds=self._largest("upload") or min(COST_SECONDS_MAX, UNMEASURED_ROUND_TRIPS * round_trip),
            download_seconds=self._largest("download"),
            cycle_seconds=min(COST_SECONDS_MAX, overhead),
            cycle_bytes=round(max(self._cycle_bytes("bytes_up"), self._cycle_bytes("bytes_down"))),
            link_seconds=min(COST_SECONDS_MAX, max(sum(up), sum(down))) if up or down or round_trip else None,
            payload_seconds=min(COST_SECONDS_MAX, 2 * max(up, default=0.0) + max(down, default=0.0)),
        )

    def _largest(self, measure: Measure) -> float:
        return min(COST_SECONDS_MAX, max(self._meters[measure].medians().values(), default=0.0))

    def _cycle_bytes(self, measure: Measure) -> float:
        """Sum over the fragments. Those without a sample get the bytes per value of the others."""
        medians = self._meters[measure].medians()
        num_measured = sum(self._sizes[fragment] for fragment in medians)
        return sum(medians.values()) * sum(self._sizes) / max(1, num_measured)
