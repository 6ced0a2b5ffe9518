"""Collect the measurements from which the outer chooses the sync interval and the grace window. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, get_args

from isles.proto.messages import COST_SECONDS_MAX, SyncCosts
from isles.proto.rules.automatic import TRANSFER_ROUND_TRIPS
from isles.proto.rules.work_meter import WorkMeter

Measure = Literal["round_trip", "upload", "download", "bytes_up", "bytes_down", "submit", "apply", "encode", "decode"]

BLOCKING: Final[tuple[Measure, ...]] = ("submit", "apply")
BACKGROUND: Final[tuple[Measure, ...]] = ("encode", "decode")
TRANSFERS: Final[tuple[Measure, ...]] = ("upload", "download")

UNMEASURED_ROUND_TRIPS: Final = 3
"""Assumed duration of an upload until one has been measured."""


class CostMeter:
    """Recent samples of one learner. Any thread may add samples, as long as each measure has one writer."""

    def __init__(self, sizes: Sequence[int], *, shares_cpu: bool) -> None:
        """`sizes` are the values in each fragment. With `shares_cpu`, background coding takes time from training."""
        sizes = [1] * (sizes + 1) if isinstance(sizes, int) else sizes
        self._sizes = sizes
        self._overheads: tuple[Measure, ...] = BLOCKING + BACKGROUND if shares_cpu else BLOCKING
        self._meters = {measure: WorkMeter(sizes) for measure in get_args(Measure)}
        self._occupied = {measure: WorkMeter(sizes) for measure in TRANSFERS}
        """Transfer times without round trips, and without the wait for other fragments."""
        self._started: dict[tuple[Measure, int], float] = {}

    def add(self, measure: Measure, value: float, fragment: int = 0) -> None:
        """Record a duration in seconds, or a size in bytes."""
        self._meters[measure].add(fragment, value)

    def start(self, measure: Measure, now: float, fragment: int = 0) -> None:
        """Start timing a transfer, unless it is being timed already."""
        self._started.setdefault((measure, fragment), now)

    def stop(self, measure: Measure, now: float, fragment: int = 0, share: float = 1.0) -> None:
        """Record the time since `start`, if there was one, as if only `share` of the bytes had been transferred."""
        if (started := self._started.pop((measure, fragment), None)) is not None:
            latency = min(now - started, TRANSFER_ROUND_TRIPS * self._largest("round_trip"))
            self.add(measure, latency + share * (now - started - latency), fragment)
            self._occupied[measure].add_span(fragment, min(now, started + latency), now, share)

    def cancel(self, measure: Measure, fragment: int = 0) -> None:
        self._started.pop((measure, fragment), None)

    def cancel_all(self) -> None:
        """Drop the timings in progress, which an outage has made meaningless."""
        self._started.clear()

    def report(self) -> SyncCosts:
        """Summarise the samples for PROGRESS."""
        round_trip = self._largest("round_trip")
        up, down = (self._occupied[measure].estimates() for measure in TRANSFERS)
        overhead = sum(sum(self._meters[measure].estimates()) for measure in self._overheads)
        return SyncCosts(
            round_trip_seconds=round_trip,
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
