"""Tell which passes of a loop end with an optimizer step."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import median_low
from typing import Final

from torch.optim import Optimizer

from isles.workers.learner.optimizers.copies import nested_optimizers, with_step_hooks

RECENT_STEPS: Final = 9
"""Optimizer steps whose median shows the loop's habit, although a `GradScaler` skips some and an epoch ends others."""
FIRST_ACCUMULATION_MAX: Final = 64
"""Passes for which a first optimizer step is awaited. Further ones are reported anyway, so that NaN is noticed."""


class Passes:
    """Follows the optimizers until `close`. `stated` is the `accumulation`, or 0 if only the steps show it."""

    def __init__(self, optimizers: Sequence[Optimizer], stated: int = 0) -> None:
        hookable = {with_step_hooks(one) for one, _ in nested_optimizers(optimizers)}
        self._hooks = [one.register_step_post_hook(self._after_step) for one in hookable if one is not None]
        self.has_stepped = False
        """Whether an optimizer has stepped in the present pass."""
        self.num_unstepped = 0
        """Passes since the last one with an optimizer step."""
        self._recent: deque[int] = deque(maxlen=RECENT_STEPS)
        self._accumulation = self._stated = stated

    @property
    def accumulation(self) -> int:
        """The passes in one optimizer step. Before the first one, at least those so far."""
        return self._accumulation or min(1 + self.num_unstepped, FIRST_ACCUMULATION_MAX)

    @property
    def has_ever_stepped(self) -> bool:
        return bool(self._recent)

    @property
    def is_overdue(self) -> bool:
        """Whether the passes without an optimizer step are too many for an accumulation."""
        return self.num_unstepped > (4 * self._accumulation or FIRST_ACCUMULATION_MAX)

    def end(self) -> bool:
        """End a pass, and return whether it had an optimizer step. Without hooks, each one is taken to have one."""
        has_stepped, self.has_stepped = self.has_stepped or not self._hooks, False
        self.num_unstepped += 1
        if has_stepped:
            self._recent.append(self.num_unstepped)
            self._accumulation, self.num_unstepped = self._stated or median_low(self._recent), 0
        return has_stepped

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _after_step(self, *_: object) -> None:
        self.has_stepped = True
