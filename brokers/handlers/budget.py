"""Handler for RAISE_BUDGET, the one change to a run that its broker makes while it runs. Pure."""

from __future__ import annotations

from isles.brokers.core.events import Instruction, MessageArrived
from isles.brokers.core.replies import log, reply, respond
from isles.brokers.core.sessions import Session
from isles.brokers.core.state import State
from isles.proto.messages import BUDGET_PROTOCOL, LEARNERS_MAX, BudgetRaised, Error, RaiseBudget


def handle_raise_budget(
    state: State, session: Session, arrival: MessageArrived, message: RaiseBudget
) -> list[Instruction]:
    """Handle RAISE_BUDGET: store the larger budget, which reopens a finished run."""
    record, budget = state.record, message.budget
    assert record is not None
    if fault := record.budget_fault(budget):
        return respond(arrival, Error(code="settings", text=fault))
    answer = reply(arrival, BudgetRaised(outdated=_outdated(state)))
    if budget == record.budget:  # a repeated request
        return answer
    state.raise_budget(budget)
    changes = {f"run.{budget.unit}": [record.budget.amount, budget.amount]}
    logged = log("info", "run.changed", settings_epoch=len(record.past_sync), changes=changes, operator=session.id)
    return [*answer, logged, *state.review_ending()]


def _outdated(state: State) -> tuple[str, ...]:
    """Name the connected clients that keep the budget with which they joined, or hide the new one from others."""
    heard_after = state.now - state.settings.learner_lease_seconds
    names = {
        str(one.owner)
        for one in state.sessions
        if one.protocol < BUDGET_PROTOCOL
        and one.role != "operator"
        and not one.has_left
        and one.heard_at >= heard_after
    }
    return tuple(sorted(names)[:LEARNERS_MAX])
