"""Handlers for RAISE_BUDGET, LOWER_BUDGET, CHANGE_RATE and FINISH, which change a run while its broker runs. Pure."""

import math
from collections.abc import Mapping
from typing import Final

from isles.brokers.base.events import Instruction, Log, MessageArrived
from isles.brokers.base.replies import log, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.core.cooldown import Cooldown
from isles.brokers.core.ending import work_merged
from isles.brokers.routing.state import State
from isles.proto.errors import ConfigError
from isles.proto.messages import (
    ChangeRate,
    Contribution,
    Done,
    Error,
    Finish,
    LowerBudget,
    Progress,
    RaiseBudget,
)
from isles.proto.run.record import RunRecord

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
    answer = reply(arrival, Done())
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
    try:
        new = _lowered(state, record, message)
    except ConfigError as error:
        return respond(arrival, Error(code="settings", text=str(error)))
    if (new.budget, new.cooldown_from) == (record.budget, record.cooldown_from) and not state.ending.is_finished:
        return reply(arrival, Done())
    if new.cooldown_from is not None and new.budget.tokens and not new.sync.is_deterministic:
        _note_absent(state, record, new, message.cooldown)
    state.extend_run(new)
    action = "started a cooldown, which ends at" if message.cooldown else "lowered the budget to"
    action += f" {new.budget.amount:,} {new.budget.unit}"
    logged = _changed(record, session, action, {f"run.{new.budget.unit}": [record.budget.amount, new.budget.amount]})
    return [*reply(arrival, Done()), logged, *state.review_ending()]


def _lowered(state: State, record: RunRecord, message: LowerBudget) -> RunRecord:
    """Return the record with the cut."""
    done, notice = _work_done(state, record), 0.0
    if record.budget.tokens and not state.ending.is_finished:
        throughput = sum(speed.tokens_per_second for speed in state.membership.speeds.values())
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


def _work_done(state: State, record: RunRecord) -> int:
    """Return the spent part of the budget. Unmerged work counts, as in the workers' schedules."""
    done = work_merged(record, state.ending.heads)
    if not record.budget.tokens:
        return done
    num_fragments, work, present = record.sync.num_fragments, state.membership.work, _present(state)
    pending = (work.pending(name, num_fragments) for name in state.index.pending_learners() - present)
    return done + (work.unmerged(present) + sum(pending)) // num_fragments


def _present(state: State) -> set[str]:
    """Return the learners whose unmerged work is known and expected, and who should hear of a cut in time."""
    membership, recently = state.membership, state.now - NOTICE_HEARTBEATS * state.settings.heartbeat_seconds
    return {
        name
        for name, incarnation in membership.incarnations(membership.live - membership.blocked).items()
        if membership.work.has_reported(name)
        and membership.heard_at(name) >= recently
        and not state.ending.is_late(name, incarnation)
    }


def _note_absent(state: State, old: RunRecord, new: RunRecord, fraction: float) -> None:
    """Store what the new cut has counted of each learner. A budget given as a number never grows."""
    cut = new.budget_cuts[-1]
    old_budget = state.cooldown.budget_max if state.cooldown.applies_to(old) else old.budget.amount
    state.cooldown = Cooldown(
        cut_number=cut.number,
        first_cut_number=cut.number,
        fraction=fraction,
        budget_max=min(old_budget, cut.before) if fraction else cut.after,
        absent={one.learner: one.incarnation for one in state.index.learners()},
        counted=_counted(state, old.sync.num_fragments, notice=cut.start - _work_done(state, old)),
    )
    state.cooldown.save(state.index)


def _counted(state: State, num_fragments: int, notice: int) -> dict[str, int]:
    """Return each present learner's unsubmitted work, plus its share of the notice or else a step."""
    counted = {name: max(0, _unsubmitted(state, name, num_fragments)) for name in sorted(_present(state))}
    speeds = state.membership.speeds
    seconds = notice / (sum(speed.tokens_per_second for speed in speeds.values()) or math.inf)
    for name, speed in speeds.items():
        if name in counted:
            counted[name] += num_fragments * round(max(seconds * speed.tokens_per_second, speed.tokens_per_step))
    return counted


def _unsubmitted(state: State, learner: str, num_fragments: int) -> int:
    """Return the reported tokens that are in no accepted contribution, as a sum over fragments."""
    return state.membership.work.unmerged([learner]) - state.membership.work.pending(learner, num_fragments)


def count_accepted_work(state: State, contribution: Contribution) -> list[Log]:
    """Move the cooldown past the uncounted part of a new contribution, unless its learner has confirmed the cut."""
    assert state.record is not None
    name, cooldown = contribution.id, state.cooldown
    if name.learner not in cooldown.absent or name.fragment >= state.record.sync.num_fragments:
        return []
    if counted := cooldown.counted.get(name.learner, 0):
        cooldown.counted[name.learner] = max(0, counted - contribution.tokens)
        cooldown.save(state.index)
    return _move_cooldown(state, name.learner, contribution.tokens - counted)


def count_reported_work(state: State, session: Session, report: Progress) -> list[Log]:
    """Move the cooldown past the work that a learner did before it heard of it. Call it before the reply is built."""
    learner, cooldown, num_fragments = session.id, state.cooldown, len(report.unmerged)
    if learner not in cooldown.absent or learner in state.membership.blocked:
        return []
    tokens, counted = _unsubmitted(state, learner, num_fragments), cooldown.counted.get(learner, 0)
    has_restarted = cooldown.absent[learner] != session.incarnation
    if has_restarted:  # only its checkpoint predates the cut
        tokens -= report.tokens * num_fragments
    elif learner in cooldown.counted and report.cut_number >= cooldown.first_cut_number:
        tokens -= (report.tokens - report.tokens_before_cut) * num_fragments
    if has_restarted or report.cut_number >= cooldown.first_cut_number:
        del cooldown.absent[learner]
        cooldown.counted.pop(learner, None)
    elif tokens > counted:
        cooldown.counted[learner] = tokens
    else:
        return []
    cooldown.save(state.index)
    return _move_cooldown(state, learner, tokens - counted)


def _move_cooldown(state: State, learner: str, tokens: int) -> list[Log]:
    """Store a later cut. `tokens` is a sum over fragments."""
    record, cooldown, work = state.record, state.cooldown, state.membership.work
    assert record is not None
    num_fragments = record.sync.num_fragments
    if (earlier := tokens // num_fragments) <= 0 or not cooldown.applies_to(record) or state.ending.is_finished:
        return []
    done = (work.merged(num_fragments) + work.unmerged(_present(state) - {learner})) // num_fragments
    if (new := cooldown.moved(record, done, earlier)) is record:
        return []
    cooldown.cut_number = new.budget_cuts[-1].number
    cooldown.save(state.index)
    state.extend_run(new)
    text = f"Worker {learner} has work from before the cooldown, which now ends at {new.budget.amount:,} tokens."
    changes = {"run.tokens": [record.budget.amount, new.budget.amount]}
    return [log("info", "run.changed", settings_epoch=len(record.past_sync), changes=changes, text=text)]


def handle_change_rate(
    state: State, session: Session, arrival: MessageArrived, message: ChangeRate
) -> list[Instruction]:
    """Handle CHANGE_RATE: store the rate, which workers learn from the answer to their next heartbeat."""
    record, rate = state.record, message.learning_rate
    assert record is not None
    if rate == record.learning_rate:  # a repeated request
        return reply(arrival, Done())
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
    is_worker = session.role == "worker"
    if is_worker and state.record.has_private_data:
        text = f"Worker {session.id} cannot end a run with private data for the other sites. An operator can."
        return respond(arrival, Error(code="bad-message", text=text))
    logs = state.ending.finish_now(state.record, session.id, state.now, is_worker=is_worker)
    return [*reply(arrival, Done()), *logs, *state.review_ending()]
