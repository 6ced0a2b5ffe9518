"""Keep work that predates a cooldown from spending it. Pure.

A learner trains on at the full rate until it hears of a cooldown, which an outage may delay for long. The cooldown
never waits for it, but moves back as that work becomes known: with each contribution and each report.
"""

from typing import Final

from pydantic import BaseModel, ValidationError

from isles.brokers.store.index import Index
from isles.proto.run.record import PAST_BUDGETS_MAX, Budget, RunRecord

COOLDOWN: Final = "cooldown"
"""Key of the index value that holds a `Cooldown`."""


class Cooldown(BaseModel):
    """The stored state of the current cooldown: its limits, and the learners that may not have heard of it."""

    cut_number: int = 0
    first_cut_number: int = 0
    """Each move makes a new cut. A learner that knows this one lowers its rate."""
    fraction: float = 0.0
    """The length that the operator asked for, as a share of the work before it."""
    budget_max: int = 0
    absent: dict[str, str] = {}
    """Learner that has not confirmed the cooldown -> its incarnation at the cut."""
    counted: dict[str, int] = {}
    """Such a learner -> the tokens that it may still contribute without a move, as a sum over fragments."""

    @classmethod
    def read(cls, index: Index) -> Cooldown:
        try:
            return cls.model_validate_json(index.value(COOLDOWN) or b"")
        except ValidationError:
            return cls()

    def save(self, index: Index) -> None:
        index.put_value(COOLDOWN, self.model_dump_json().encode())

    def applies_to(self, record: RunRecord) -> bool:
        return record.cooldown_from is not None and record.budget_cuts[-1].number == self.cut_number

    def moved(self, record: RunRecord, done: int, earlier: int) -> RunRecord:
        """Return a record whose cooldown is as far along at `done + earlier` tokens as this one's is at `done`."""
        *kept, cut = record.budget_cuts
        length = cut.after - cut.start
        spent = min(max(0, done - cut.start), length - 1)
        share_left, reached = 1 - spent / length, cut.start + spent + earlier
        after = min(self.budget_max, cut.after + earlier + int(self.fraction * earlier * share_left))
        start = after - max(1, round((after - reached) / share_left))
        if (start, after) == (cut.start, cut.after):
            return record
        cut = cut.model_copy(update={"number": cut.number + 1, "start": start, "after": after})
        new = record.with_budget(Budget(tokens=after), (*kept, cut))
        if len(record.past_budgets) < PAST_BUDGETS_MAX:
            return new
        return new.model_copy(update={"past_budgets": record.past_budgets})  # workers' commands still state these
