"""Decide with Opacus's accountant whether a step fits into a site's budget, and enter it in the ledger."""

import math
from copy import copy
from typing import Any, Final

from isles.proto.runtime.clock import Clock
from isles.workers.learner.privacy.ledger import History, Ledger, Mechanism, count_steps, extended

RESERVED_SECONDS: Final = 0.25
"""Training time for which steps are reserved at once. Slower steps are written one by one."""
RESERVED_SHARE: Final = 0.05
"""Limit of a reservation, as a share of the steps so far."""
EPSILON_TOLERANCE: Final = 0.01
"""How far below its target `make_private_with_epsilon` may end after the planned epochs."""


def epsilon_of(accountant: Any, history: History, delta: float) -> float:
    """Return the epsilon that an accountant of this kind gives for `history`."""
    if not history:
        return 0.0
    trial = copy(accountant)
    trial.history = history
    return float(trial.get_epsilon(delta))


class Account:
    """The steps that a site has taken and may still take. Other threads may only read `num_steps`."""

    def __init__(self, ledger: Ledger, accountant: Any, epsilon: float, delta: float, clock: Clock) -> None:
        self.ledger = ledger
        self.history: History = ledger.content.history
        """The steps taken. The ledger also has those that are reserved."""
        self.num_steps = count_steps(self.history)
        self._accountant = accountant
        self._epsilon, self._delta = epsilon, delta
        self._clock = clock
        self._mechanism: Mechanism | None = None
        """What the following four fields refer to."""
        self._num_allowed = self._num_reserved = 0
        self._stride = 1
        self._is_near_limit = False
        self._reserved_at, self._steps_then = clock.now(), self.num_steps

    def allows(self, mechanism: Mechanism, count: int = 1) -> bool:
        """Return whether `count` more such steps stay within the budget.

        The accountant takes a tenth of a second, so it is asked about blocks of steps. They double until one does not
        fit, and are then halved.
        """
        if self._epsilon <= self.ledger.content.used_up_epsilon:
            return False
        if mechanism != self._mechanism:
            self._mechanism, self._num_allowed, self._num_reserved = mechanism, 0, 0
            self._stride, self._is_near_limit = 1, False
        while self._num_allowed < count and self._stride:
            trial = extended(self.history, mechanism, self._num_allowed + self._stride)
            if epsilon_of(self._accountant, trial, self._delta) <= self._epsilon:
                self._num_allowed += self._stride
            else:
                self._is_near_limit = True
            self._stride = self._stride // 2 if self._is_near_limit else 2 * self._stride
        return self._num_allowed >= count

    def spend(self, mechanism: Mechanism) -> None:
        """Count a step that `allows` has just accepted. It is durable on return, or UsageError is raised."""
        assert mechanism == self._mechanism
        assert self._num_allowed
        if not self._num_reserved:
            self._reserve(mechanism)
        self._num_allowed -= 1
        self._num_reserved -= 1
        self.history = extended(self.history, mechanism, 1)
        self.num_steps += 1

    def settle(self, *, is_stopping: bool, is_used_up: bool = False) -> None:
        """Give back the reserved steps. A site that stops within Opacus's tolerance of its limit has spent it all."""
        content = self.ledger.content.model_copy(update={"history": self.history})
        if is_stopping and self.history:
            left = self._epsilon - epsilon_of(self._accountant, self.history, self._delta)
            if is_used_up or left <= EPSILON_TOLERANCE:
                content = content.model_copy(update={"used_up_epsilon": max(self._epsilon, content.used_up_epsilon)})
        self._num_reserved = 0
        if content != self.ledger.content:
            self.ledger.write(content)

    def _reserve(self, mechanism: Mechanism) -> None:
        now = self._clock.now()
        seconds = now - self._reserved_at
        in_time = RESERVED_SECONDS * (self.num_steps - self._steps_then) / seconds if seconds > 0 else math.inf
        count = max(1, int(min(in_time, RESERVED_SHARE * self.num_steps, self._num_allowed)))
        history = extended(self.history, mechanism, count)
        self.ledger.write(self.ledger.content.model_copy(update={"history": history}))
        self._num_reserved, self._reserved_at, self._steps_then = count, now, self.num_steps
