"""Handlers for RAISE_BUDGET, LOWER_BUDGET, CHANGE_RATE and FINISH, which change a run while its broker runs. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from isles.brokers.base.events import Instruction, MessageArrived
from isles.brokers.base.replies import log, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.core.ending import work_merged
from isles.brokers.routing.state import State
from isles.proto.errors import ConfigError
from isles.proto.messages import (
    BUDGET_PROTOCOL,
    CUT_PROTOCOL,
    EARLY_END_PROTOCOL,
    LEARNERS_MAX,
    RATE_PROTOCOL,
    BudgetRaised,
    ChangeRate,
    Done,
    Error,
    Finish,
    Finished,
    LowerBudget,
    RaiseBudget,
)
from isles.proto.run_record import RunRecord

BUDGET_ROLES: Final = ("worker", "relay", "outer", "evaluator")
NOTICE_HEARTBEATS: Final = 2
"""A cut starts this far ahead, or the rate would jump: reports are a heartbeat old, and the news takes another."""
NOTICE_FRACTION_MAX: Final = 0.25
"""The most of the remaining work that may pass before a cut starts."""


def handle_raise_budget(
    state: State, session: Session, arrival: MessageArrived, message: RaiseBudget
) -> list[Instruction]:
    """Handle RAISE_BUDGET: store the larger budget, which reopens a finished run."""
    record, budget = state.record, message.budget
    assert record is not None
    if fault := record.budget_fault(budget):
        return respond(arrival, Error(code="settings", text=fault))
    outdated = _outdated(state, BUDGET_PROTOCOL, BUDGET_ROLES)
    answer = reply(arrival, BudgetRaised(outdated=outdated))
    if budget == record.budget and state.ending.reason != "operator":  # a repeated request
        return answer
    state.raise_budget(budget)
    action = f"set the budget to {budget.amount:,} {budget.unit}"
    logged = _changed(record, session, action, {f"run.{budget.unit}": [record.budget.amount, budget.amount]})
    return [*answer, logged, *state.review_ending()]


def handle_lower_budget(
    state: State, session: Session, arrival: MessageArrived, message: LowerBudget
) -> list[Instruction]:
    """Handle LOWER_BUDGET: store the cut, which workers learn from the answer to their next heartbeat."""
    record = state.record
    assert record is not None
    if message.amount == record.budget.amount:  # a repeated request
        return reply(arrival, Done())
    if outdated := _outdated(state, CUT_PROTOCOL, BUDGET_ROLES):
        return respond(arrival, _too_old(outdated, "budget"))
    try:
        new = _lowered(state, record, message)
    except ConfigError as error:
        return respond(arrival, Error(code="settings", text=str(error)))
    if (new.budget, new.cooldown_from) == (record.budget, record.cooldown_from) and not state.ending.is_finished:
        return reply(arrival, Done())
    state.extend_run(new)
    for client in state.sessions:
        if client.protocol < CUT_PROTOCOL and client.role in BUDGET_ROLES:
            state.sessions.end(client)  # it is silent now. If it returns, it must join again, and is refused
    action = "started a cooldown, which ends at" if message.cooldown else "lowered the budget to"
    action += f" {new.budget.amount:,} {new.budget.unit}"
    logged = _changed(record, session, action, {f"run.{new.budget.unit}": [record.budget.amount, new.budget.amount]})
    return [*reply(arrival, Done()), logged, *state.review_ending()]


def _lowered(state: State, record: RunRecord, message: LowerBudget) -> RunRecord:
    """Return the record with the cut. Unmerged work counts as done, as in the workers' schedules."""
    done, notice = work_merged(record, state.ending.heads), 0.0
    if record.budget.tokens and not state.ending.is_finished:
        num_fragments, membership = record.sync.num_fragments, state.membership
        done += membership.work.unmerged(membership.live - membership.blocked) // num_fragments
        throughput = sum(speed.tokens_per_second for speed in membership.speeds.values())
        notice = NOTICE_HEARTBEATS * state.settings.heartbeat_seconds * throughput
    if done >= record.budget.amount or state.ending.reason not in (None, "operator"):
        raise ConfigError(f"The run {record.run} has finished training already.")
    amount = message.amount
    if message.cooldown:
        if not done:
            raise ConfigError(f"The run {record.run} has not trained yet. Wait, or end it without --cooldown.")
        amount = min(record.budget.amount, done + max(1, round(message.cooldown * done)))
    start = done + int(min(notice, NOTICE_FRACTION_MAX * max(0, amount - done)))
    return record.with_lower_budget(amount, start, is_cooldown=bool(message.cooldown))


def handle_change_rate(
    state: State, session: Session, arrival: MessageArrived, message: ChangeRate
) -> list[Instruction]:
    """Handle CHANGE_RATE: store the rate, which workers learn from the answer to their next heartbeat."""
    record, rate = state.record, message.learning_rate
    assert record is not None
    if rate == record.learning_rate:  # a repeated request
        return reply(arrival, Done())
    if outdated := _outdated(state, RATE_PROTOCOL, ("worker", "relay")):
        return respond(arrival, _too_old(outdated, "rate"))
    try:
        state.change_rate(rate)
    except ConfigError as error:
        return respond(arrival, Error(code="settings", text=str(error)))
    changes = {"task.learning_rate": [record.learning_rate, rate]}
    return [*reply(arrival, Done()), _changed(record, session, f"set the learning rate to {rate:g}", changes)]


def _changed(record: RunRecord, session: Session, action: str, changes: Mapping[str, object]) -> Instruction:
    fields = {"settings_epoch": len(record.past_sync), "changes": changes, "operator": session.id}
    return log("info", "run.changed", **fields, text=f"An operator has {action}.")


def handle_finish(state: State, session: Session, arrival: MessageArrived, _message: Finish) -> list[Instruction]:
    """Handle FINISH: store the end, which workers learn from the answer to their next heartbeat."""
    assert state.record is not None
    logs = state.ending.finish_now(state.record, session.id, state.now)
    answer = Finished(outdated=_outdated(state, EARLY_END_PROTOCOL, ("worker", "relay")))
    return [*reply(arrival, answer), *logs, *state.review_ending()]


def _too_old(outdated: tuple[str, ...], setting: str) -> Error:
    others = f" and {len(outdated) - 1} more" if outdated[1:] else ""
    text = f"{outdated[0]}{others} would keep the old {setting}. Upgrade isles there, or stop those processes."
    return Error(code="settings", text=text)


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
