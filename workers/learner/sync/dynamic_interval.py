"""A learner's sync interval H: fixed or chosen by the outer, and optionally scaled by the learner's speed. Pure.

With a fixed H, a full round waits for the slowest learner, and contributions drift apart without sync requests. With H
proportional to speed, all learners take about the same time. Dynamic local updates (arXiv 2401.09135) scale by the
fastest learner; this module uses the median, so that a new or faulty learner does not affect the others.
"""

from typing import Final

from isles.proto.rules.automatic import COSTLY_INTERVAL_MAX, INTERVAL_MIN, RECENT_CHOICES
from isles.proto.run.record import SyncSettings

INTERVAL_FACTOR_MAX: Final = 8
"""Largest multiple of H. Bounds staleness, and keeps a near-zero step time from suppressing all contributions."""


class SyncInterval:
    """Keeps `steps`, the interval in effect."""

    def __init__(self, sync: SyncSettings, *, is_automatic: bool) -> None:
        self.is_automatic: Final = is_automatic
        self.steps = self._initial = min(INTERVAL_MIN, sync.interval_steps) if is_automatic else sync.interval_steps
        self._chosen: dict[int, int] = {}
        self._typical_seconds = self._own_seconds = 0.0
        self.steps_max = 0
        """The allowed lead, or 0 if none limits the interval."""

    def follow(self, fragment: int, interval_steps: int, *, is_new: bool = True) -> None:
        """Take the choice that came with a version, if any. The longest of the newest choices applies."""
        if not self.is_automatic or not interval_steps:
            return
        is_first = fragment not in self._chosen
        if is_new or is_first:
            if is_first:  # it may stem from a bandwidth cap that was since lifted
                interval_steps = min(interval_steps, COSTLY_INTERVAL_MAX)
            self._chosen.pop(fragment, None)  # keeps the choices in the order of their arrival
            self._chosen[fragment] = interval_steps
            self._update()

    def set_step_times(self, *, typical_seconds: float, own_seconds: float) -> None:
        """Scale the interval as `scaled_interval` does."""
        self._typical_seconds, self._own_seconds = typical_seconds, own_seconds
        self._update()

    def limit(self, steps_max: int) -> None:
        """Keep the interval within the allowed lead. 0 lifts the limit."""
        self.steps_max = steps_max
        self._update()

    def _update(self) -> None:
        shared = max(list(self._chosen.values())[-RECENT_CHOICES:], default=self._initial)
        scaled = scaled_interval(shared, typical_seconds=self._typical_seconds, own_seconds=self._own_seconds)
        self.steps = min(scaled, self.steps_max or scaled)


def scaled_interval(interval_steps: int, *, typical_seconds: float, own_seconds: float) -> int:
    """Return clamp(round(H * typical / own), 1, INTERVAL_FACTOR_MAX * H), in inner steps.

    The times are per inner step, of the median learner and of this one. Return H if either is 0 (unknown).
    """
    if typical_seconds <= 0 or own_seconds <= 0:
        return interval_steps
    interval_max = INTERVAL_FACTOR_MAX * interval_steps
    return max(1, round(min(interval_steps * (typical_seconds / own_seconds), interval_max)))
