"""A learner's link on the virtual clock: a queue in each direction, which the production meter watches."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from isles.proto.automatic import CODECS, TRANSFER_ROUND_TRIPS
from isles.proto.sizing import bits_of
from isles.workers.learner.sync.costs import CostMeter


class Link:
    """Carries fragments of `sizes` values, all of them in `model_steps` at the coarsest codec. Times are in steps."""

    def __init__(self, sizes: Sequence[int], *, latency: float, model_steps: float, step_seconds: float) -> None:
        self._sizes, self._latency, self._unit = sizes, latency, step_seconds
        self._steps_per_byte = 8 * model_steps / (bits_of(CODECS[0]) * sum(sizes))
        self._free_at = {"upload": 0.0, "download": 0.0}
        self.meter = CostMeter(sizes, shares_cpu=False)
        self.meter.add("round_trip", latency * step_seconds / TRANSFER_ROUND_TRIPS)

    def carry(self, direction: Literal["upload", "download"], now: float, fragment: int, codec: str) -> float:
        """Queue a payload, and return when it has arrived. It has a large model's bits per value, without padding."""
        num_bytes = self._sizes[fragment] * bits_of(codec) / 8
        end = max(now + self._latency, self._free_at[direction]) + num_bytes * self._steps_per_byte
        self._free_at[direction] = end
        self.meter.start(direction, now * self._unit, fragment)
        self.meter.stop(direction, end * self._unit, fragment)
        self.meter.add("bytes_up" if direction == "upload" else "bytes_down", num_bytes, fragment)
        return end
