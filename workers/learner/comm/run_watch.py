"""The run's state as the broker last reported it, and the duration of the broker's silence. Pure."""

from typing import Final, NamedTuple

from isles.proto.messages import Heads, Pace, RunState, Scaling
from isles.proto.run.budget_cuts import BudgetCuts, budget_order, cooldown_position
from isles.proto.run.record import Budget, RateChange, Rollback, RunRecord

PAUSE_SECONDS: Final = 10.0
"""A longer gap between two counts means that this process was suspended, since heartbeats are more frequent."""


class SeenHeads(NamedTuple):
    """The newest version of every fragment, and when the broker's answer arrived."""

    versions: dict[int, int]
    at: float
    is_at_rest: bool = False


class RunWatch:
    """The communication thread calls the methods. Any thread may read the attributes, which are replaced whole."""

    def __init__(self) -> None:
        self.budget: tuple[Budget, BudgetCuts] | None = None
        """The newest budget reported since the join, with its cuts."""
        self.rate_change: RateChange | None = None
        self.rollbacks: tuple[Rollback, ...] = ()
        """Both are the newest reported since the join."""
        self.state: RunState | None = None
        """None until the first answer."""
        self.heads: SeenHeads | None = None
        self.validates_for_site = True
        self.pace: Pace | None = None
        """Both as in the newest ALIVE."""
        self.scaling: Scaling | None = None
        self.best_scores: dict[str, float] = {}
        """Both as in the newest ALIVE, or else in WELCOME."""
        self.silent_seconds = 0.0
        """How long heartbeats have gone unanswered, not counting time in which this process was suspended."""
        self._counted_at: float | None = None

    @property
    def is_cooling(self) -> bool:
        return self.budget is not None and cooldown_position(self.budget[0].amount, self.budget[1]) is not None

    @property
    def cut_number(self) -> int:
        return 0 if self.budget is None else budget_order(self.budget[0].amount, self.budget[1])[0]

    def see_budget(self, budget: Budget, cuts: BudgetCuts) -> None:
        known = self.budget
        if known is None or budget_order(budget.amount, cuts) > budget_order(known[0].amount, known[1]):
            self.budget = budget, cuts

    def see_record(self, record: RunRecord) -> None:
        """Take the changes that were made while the broker was down."""
        self.see_budget(record.budget, record.budget_cuts)
        self._see_rate_change(record.last_rate_change)
        if len(record.rollbacks) > len(self.rollbacks):
            self.state = None  # a finished run has reopened under the same budget
            self.rollbacks = record.rollbacks

    def updated(self, record: RunRecord) -> RunRecord:
        """Return the record of the join with the changes that were reported since. Any thread may call this."""
        if (budget := self.budget) is not None:
            record = record.with_budget(*budget)
        rollbacks = max(record.rollbacks, self.rollbacks, key=len)
        return record.with_rate_change(self.rate_change).model_copy(update={"rollbacks": rollbacks})

    def _see_rate_change(self, change: RateChange | None) -> None:
        if change is not None and (self.rate_change is None or change.number > self.rate_change.number):
            self.rate_change = change

    def see_state(self, state: RunState | None) -> None:
        """Record a state, unless a later one has overtaken it."""
        if state is None:
            return
        self.see_budget(state.budget, state.budget_cuts)
        self._see_rate_change(state.rate_change)
        known = self.state
        is_final = known is not None and (known.budget, known.budget_cuts) == self.budget and bool(known.final_versions)
        may_change = state.is_constrained or (known is not None and known.is_cut_short)
        if (state.budget, state.budget_cuts) == self.budget and (may_change or not is_final):
            self.state = state

    def see_heads(self, reply: Heads, now: float) -> None:
        self.see_state(reply.run_state)
        self.heads = SeenHeads({head.fragment: head.version for head in reply.heads}, now, reply.is_at_rest)

    def count_silence(self, unanswered_since: float | None, now: float) -> None:
        """Update `silent_seconds`. `unanswered_since` is when the oldest unanswered heartbeat was sent, if any."""
        last, self._counted_at = self._counted_at, now
        if unanswered_since is None or last is None:
            self.silent_seconds = 0.0
        elif now - last <= PAUSE_SECONDS:
            self.silent_seconds = min(self.silent_seconds + now - last, now - unanswered_since)
