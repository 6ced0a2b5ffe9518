"""Tell which passes of a loop end with an optimizer step."""

from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from statistics import median_low
from typing import Final

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from isles.workers.learner.optimizers.adapter import Subscriber, has_hooks, nested_optimizers
from isles.workers.learner.optimizers.replays import has_changed, sample_state
from isles.workers.learner.rates.called_schedulers import RECENT_STEPS

FIRST_ACCUMULATION_MAX: Final = 64
"""Passes for which a first optimizer step is awaited. Further ones are reported anyway, so that NaN is noticed."""


class Passes:
    """Follows the optimizers until `close`. `stated` is the `accumulation`, or 0 if only the steps show it."""

    def __init__(self, optimizers: Sequence[Optimizer], stated: int = 0) -> None:
        self._optimizers, self._look = nested_optimizers(optimizers), ExitStack()
        self._hooks = Subscriber(after=self._after_step, replayed=self._after_step).follow(self._optimizers)
        self.are_steps_hidden = not any(map(has_hooks, self._optimizers))
        """Whether the weights are trained in a way that no hook sees. Each pass is then taken to have a step."""
        self._before: list[Tensor] = []
        """Samples from the start of an overdue pass, in which no other optimizer has stepped."""
        self.has_stepped = False
        """Whether an optimizer has stepped in the present pass."""
        self.num_unstepped = 0
        """Passes since the last one with an optimizer step."""
        self.has_ever_stepped = self.is_cut = False
        """The second says that these passes are no whole accumulation, as at the end of a worker's epoch."""
        self._recent: deque[int] = deque(maxlen=RECENT_STEPS)
        self._accumulation = self._stated = stated

    @property
    def accumulation(self) -> int:
        """The passes in one optimizer step. Before the first one, at least those so far."""
        return self._accumulation or min(1 + self.num_unstepped, FIRST_ACCUMULATION_MAX)

    @property
    def knows_accumulation(self) -> bool:
        return bool(self._stated or self._recent)

    @property
    def is_overdue(self) -> bool:
        """Whether the passes without an optimizer step are too many for an accumulation."""
        return self.num_unstepped > self._unstepped_max

    @property
    def _unstepped_max(self) -> int:
        return 4 * self._accumulation or FIRST_ACCUMULATION_MAX

    def begin(self) -> None:
        """Begin a pass. If a step is overdue after it, the weights will show whether it had one."""
        if self.num_unstepped >= self._unstepped_max:
            self._before = sample_state(self._optimizers)
            self._look.enter_context(register_optimizer_step_post_hook(lambda *_: self._before.clear()))

    def end(self) -> bool:
        """End a pass, and return whether it had an optimizer step."""
        if self.num_unstepped >= self._unstepped_max:
            self._look.close()
            before, self._before = self._before, []
            if before and not self.has_stepped and has_changed(before, self._optimizers):
                self.are_steps_hidden, self.num_unstepped = True, 0
        self.are_steps_hidden &= not self.has_stepped
        has_stepped, self.has_stepped = self.has_stepped or self.are_steps_hidden, False
        self.num_unstepped += 1
        if has_stepped:
            if not self.is_cut:
                self._recent.append(self.num_unstepped)
            self._accumulation = self._stated or median_low(
                self._recent or [max(self._accumulation, self.num_unstepped)]
            )
            self.num_unstepped, self.is_cut, self.has_ever_stepped = 0, False, True
        return has_stepped

    def close(self) -> None:
        self._look.close()
        self._hooks.close()

    def _after_step(self, *_: object) -> None:
        self.has_stepped = True
