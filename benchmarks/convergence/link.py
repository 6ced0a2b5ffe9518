"""A learner's link on the virtual clock: a queue in each direction, which the production meter watches."""

from collections.abc import Sequence
from typing import Literal

from isles.proto.rules.automatic import CODECS
from isles.proto.rules.sizing import bits_of
from isles.workers.learner.sync.costs import CostMeter

Direction = Literal["upload", "download"]


class Link:
    """Carries fragments of `sizes` values, all of them in `model_steps` at the coarsest codec. Times are in steps."""

    def __init__(self, sizes: Sequence[int], *, latency: float, model_steps: float, step_seconds: float) -> None:
        self._sizes, self._latency, self._unit = sizes, latency, step_seconds
        self._steps_per_byte = 8 * model_steps / (bits_of(CODECS[0]) * sum(sizes))
        self.free_at = {"upload": 0.0, "download": 0.0}
        """When each queue is empty. Learners that share a link share this object."""
        self.meter = CostMeter(sizes, shares_cpu=False)
        self.meter.round_trips.add(0.0, 2 * latency * step_seconds)

    def carry(self, direction: Direction, now: float, fragment: int, codec: str) -> float:
        """Queue a payload, measure it at once, and return when it has arrived."""
        end = self.queue(direction, now, fragment, codec)
        self.measure(end, direction, now, fragment, codec)
        return end

    def queue(self, direction: Direction, now: float, fragment: int, codec: str) -> float:
        """Queue a payload, and return when it has arrived."""
        begin = max(now + self._latency, self.free_at[direction])
        self.free_at[direction] = begin + self._num_bytes(fragment, codec) * self._steps_per_byte
        return self.free_at[direction]

    def measure(self, end: float, direction: Direction, start: float, fragment: int, codec: str) -> None:
        """Time an upload until its acceptance is back, and a download from when its first byte could arrive."""
        is_upload = direction == "upload"
        start, end = (start, end + self._latency) if is_upload else (start + self._latency, end)
        self.meter.start(direction, start * self._unit, fragment, num_round_trips=int(is_upload))
        self.meter.stop(direction, end * self._unit, fragment)
        self.meter.add(
            "bytes_up" if direction == "upload" else "bytes_down", self._num_bytes(fragment, codec), fragment
        )

    def _num_bytes(self, fragment: int, codec: str) -> float:
        """A payload has a large model's bits per value, without padding."""
        return self._sizes[fragment] * bits_of(codec) / 8
