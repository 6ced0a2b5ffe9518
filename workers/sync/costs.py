"""Collect the measurements from which the outer chooses the sync interval and the grace window. Pure."""

from __future__ import annotations

import statistics
from typing import Final, Literal

from isles.proto.automatic import TRANSFER_ROUND_TRIPS
from isles.proto.messages import COST_SECONDS_MAX, SyncCosts

Measure = Literal["round_trip", "upload", "download", "bytes_up", "bytes_down", "submit", "apply", "encode", "decode"]

BLOCKING: Final[tuple[Measure, ...]] = ("submit", "apply")
BACKGROUND: Final[tuple[Measure, ...]] = ("encode", "decode")

SAMPLES: Final = 3
"""Samples kept per measure and fragment. Their median ignores one outage, and follows a change in two rounds."""
UNMEASURED_ROUND_TRIPS: Final = 3
"""Assumed duration of an upload until one has been measured."""


class CostMeter:
    """Recent samples of one learner. Any thread may add samples, as long as each measure has one writer."""

    def __init__(self, num_fragments: int, *, shares_cpu: bool) -> None:
        """With `shares_cpu`, the model trains on the CPU, so that background coding also takes time from it."""
        self._num_fragments = num_fragments
        self._overheads: tuple[Measure, ...] = BLOCKING + BACKGROUND if shares_cpu else BLOCKING
        self._samples: dict[tuple[Measure, int], tuple[float, ...]] = {}
        self._medians: dict[Measure, dict[int, float]] = {}
        self._started: dict[tuple[Measure, int], float] = {}

    def add(self, measure: Measure, value: float, fragment: int = 0) -> None:
        """Record a duration in seconds, or a size in bytes."""
        earlier = self._samples.get((measure, fragment), ())
        recent = self._samples[measure, fragment] = (*earlier, max(0.0, value))[-SAMPLES:]
        self._medians.setdefault(measure, {})[fragment] = statistics.median_low(recent)

    def start(self, measure: Measure, now: float, fragment: int = 0) -> None:
        """Start timing, unless this measure is being timed already."""
        self._started.setdefault((measure, fragment), now)

    def stop(self, measure: Measure, now: float, fragment: int = 0, share: float = 1.0) -> None:
        """Record the time since `start`, if there was one, as if only `share` of the bytes had been transferred."""
        if (started := self._started.pop((measure, fragment), None)) is not None:
            latency = min(now - started, TRANSFER_ROUND_TRIPS * self._largest("round_trip"))
            self.add(measure, latency + share * (now - started - latency), fragment)

    def cancel(self, measure: Measure, fragment: int = 0) -> None:
        self._started.pop((measure, fragment), None)

    def cancel_all(self) -> None:
        """Drop the timings in progress, which an outage has made meaningless."""
        self._started.clear()

    def report(self) -> SyncCosts:
        """Summarise the samples for PROGRESS."""
        round_trip = self._largest("round_trip")
        return SyncCosts(
            round_trip_seconds=round_trip,
            upload_seconds=self._largest("upload") or min(COST_SECONDS_MAX, UNMEASURED_ROUND_TRIPS * round_trip),
            download_seconds=self._largest("download"),
            cycle_seconds=min(COST_SECONDS_MAX, sum(map(self._per_cycle, self._overheads))),
            cycle_bytes=round(max(self._per_cycle("bytes_up"), self._per_cycle("bytes_down"))),
        )

    def _values(self, measure: Measure) -> list[float]:
        return list(self._medians.get(measure, {}).values()) or [0.0]

    def _largest(self, measure: Measure) -> float:
        return min(COST_SECONDS_MAX, max(self._values(measure)))

    def _per_cycle(self, measure: Measure) -> float:
        """Sum over the fragments. Those without a sample count as the mean of the others."""
        values = self._values(measure)
        return sum(values) * max(1.0, self._num_fragments / len(values))
