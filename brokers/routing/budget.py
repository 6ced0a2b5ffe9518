"""Handlers for RAISE_BUDGET, CHANGE_RATE and FINISH, the changes to a run that its broker makes while it runs. Pure."""

from __future__ import annotations

from isles.brokers.base.events import Instruction, MessageArrived
from isles.brokers.base.replies import log, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.routing.state import State
from isles.proto.errors import ConfigError
from isles.proto.messages import (
    BUDGET_PROTOCOL,
    EARLY_END_PROTOCOL,
    LEARNERS_MAX,
    RATE_PROTOCOL,
    BudgetRaised,
    ChangeRate,
    Done,
    Error,
    Finish,
    Finished,
    RaiseBudget,
)


def handle_raise_budget(
    state: State, session: Session, arrival: MessageArrived, message: RaiseBudget
) -> list[Instruction]:
    """Handle RAISE_BUDGET: store the larger budget, which reopens a finished run."""
    record, budget = state.record, message.budget
    assert record is not None
    if fault := record.budget_fault(budget):
        return respond(arrival, Error(code="settings", text=fault))
    outdated = _outdated(state, BUDGET_PROTOCOL, ("worker", "relay", "outer", "evaluator"))
    answer = reply(arrival, BudgetRaised(outdated=outdated))
    if budget == record.budget and state.ending.reason != "operator":  # a repeated request
        return answer
    state.raise_budget(budget)
    changes = {f"run.{budget.unit}": [record.budget.amount, budget.amount]}
    logged = log("info", "run.changed", settings_epoch=len(record.past_sync), changes=changes, operator=session.id)
    return [*answer, logged, *state.review_ending()]


def handle_change_rate(
    state: State, session: Session, arrival: MessageArrived, message: ChangeRate
) -> list[Instruction]:
    """Handle CHANGE_RATE: store the rate, which workers learn from the answer to their next heartbeat."""
    record, rate = state.record, message.learning_rate
    assert record is not None
    if rate == record.learning_rate:  # a repeated request
        return reply(arrival, Done())
    if outdated := _outdated(state, RATE_PROTOCOL, ("worker", "relay")):
        others = f" and {len(outdated) - 1} more" if outdated[1:] else ""
        text = f"{outdated[0]}{others} would keep the old rate. Upgrade isles there, or stop those processes."
        return respond(arrival, Error(code="settings", text=text))
    try:
        state.change_rate(rate)
    except ConfigError as error:
        return respond(arrival, Error(code="settings", text=str(error)))
    changes = {"task.learning_rate": [record.learning_rate, rate]}
    logged = log("info", "run.changed", settings_epoch=len(record.past_sync), changes=changes, operator=session.id)
    return [*reply(arrival, Done()), logged]


def handle_finish(state: State, session: Session, arrival: MessageArrived, _message: Finish) -> list[Instruction]:
    """Handle FINISH: store the end, which workers learn from the answer to their next heartbeat."""
    assert state.record is not None
    logs = state.ending.finish_now(state.record, session.id, state.now)
    answer = Finished(outdated=_outdated(state, EARLY_END_PROTOCOL, ("worker", "relay")))
    return [*reply(arrival, answer), *logs, *state.review_ending()]


def _outdated(state: State, protocol: tuple[int, int], roles: tuple[str, ...]) -> tuple[str, ...]:
    """Name the connected clients that are too old to follow a change, or hide it from others."""
    heard_after = state.now - state.settings.learner_lease_seconds
    names = {
        str(client.owner)
        for client in state.sessions
        if client.protocol < protocol
        and client.role in roles
        and not client.has_left
        and client.heard_at >= heard_after
    }
    return tuple(sorted(names)[:LEARNERS_MAX])
