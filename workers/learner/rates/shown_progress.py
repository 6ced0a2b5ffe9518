"""The progress that a loop around `Learner.step` reads, from which it may set its rate.

From outside, a rate that follows it looks like one that follows the worker's own count. Two things tell them apart: the
former falls just after a read, and it stops falling when the progress stands still for a few steps.
"""

from collections.abc import Callable
from typing import Final

from isles.workers.learner.view import View

STILL_STEPS: Final = 6
"""Steps for which the progress stands still, once, when the rate begins to fall in every step."""


class ShownProgress:
    def __init__(self, view: Callable[[], View]) -> None:
        self._view = view
        self._shown: dict[str, float] = {}
        self._read_at = self._fell_at = -2
        self._still = range(0)

    def read(self, field: str) -> float:
        """Return this field of the view."""
        view = self._view()
        if view.num_steps not in self._still or field not in self._shown:
            self._shown[field] = getattr(view, field)
        self._read_at = view.num_steps
        return self._shown[field]

    def explains_fall(self) -> bool:
        """Return whether the progress can have lowered the rate in the present step."""
        step, before = self._view().num_steps, self._fell_at
        self._fell_at = step
        if step == before + 1 and not self._still:
            self._still = range(step, step + STILL_STEPS)
        return step - self._read_at <= 1 and step not in self._still[2:]
