"""Seeds whose operator lowers a budget in tokens, ends the run with a cooldown, and restores the budget."""

from dataclasses import dataclass
from typing import Final

from isles.ops.simulation.ending_scenario import FINAL_POLLS, SEED_PERIOD, OperatorActor
from isles.ops.simulation.waiting_scenario import is_waiting_seed
from isles.proto.messages import Done, Error, LowerBudget, Message, RaiseBudget, RunState
from isles.proto.run.budget_cuts import budget_order, cooldown_position
from isles.proto.run.record import Budget

SEED_OFFSET: Final = 19
"""With SEED_PERIOD, selects the seeds. Some of them also have relays or rollbacks."""
ENDLESS: Final = Budget(tokens=1 << 40)
FRACTIONS: Final = (1.0, 0.5, 0.1)
"""The cooldowns in turn. Each follows a plain cut."""


def is_cooldown_seed(seed: int) -> bool:
    return seed % SEED_PERIOD == SEED_OFFSET and not is_waiting_seed(seed)


@dataclass
class CooldownOperator(OperatorActor):
    """Restores the budget once the model is final, except for the second time, when it does not wait for the drain."""

    _num_restored: int = 0
    _order: tuple[int, int] = (0, 0)
    """The lowest `budget_order` that the next poll may show."""

    @property
    def is_done(self) -> bool:
        return self._num_restored == len(FRACTIONS)

    def _acknowledge(self, ask: Message, reply: Message) -> None:
        if isinstance(ask, RaiseBudget):
            super()._acknowledge(ask, reply)
            self._num_restored += 1
            self._order = self._order[0], ask.budget.amount
        elif isinstance(reply, Done):
            self._order = self._order[0] + 1, 0
        else:  # it came before the first step, or was repeated after the last
            assert isinstance(reply, Error)
            assert reply.code == "settings", f"a lower budget was refused: {reply}"

    def _choose(self, state: RunState) -> Message | None:
        amount, cuts = state.budget.amount, state.budget_cuts
        assert budget_order(amount, cuts) >= self._order, "an acknowledged budget was lost"
        self._order = budget_order(amount, cuts)
        if state.budget == ENDLESS:
            return LowerBudget(amount=amount // 2)
        if cooldown_position(amount, cuts) is None:
            return LowerBudget(cooldown=FRACTIONS[self._num_restored])
        is_due = self._num_final >= FINAL_POLLS or (state.is_finished and self._num_restored == 1)
        return RaiseBudget(budget=ENDLESS) if is_due else None
