"""Quarantine learners whose contributions repeatedly fail the outer's screening. Pure.

Only consecutive rejections count: a merged contribution resets the streak. Contributions submitted before the last
counted rejection are skipped, because one incident corrupts the open contributions to several fragments at once.
"""

from collections.abc import Iterable
from typing import Final

from isles.brokers.base.events import AbandonUpload, Instruction, MessageArrived
from isles.brokers.base.replies import log, reply, respond
from isles.brokers.base.sessions import Session
from isles.brokers.routing.state import State
from isles.brokers.store.index import QuarantineState, StoredRow
from isles.proto.messages import (
    ClaimBest,
    Constrain,
    Done,
    Error,
    Finish,
    Message,
    Offer,
    Pardon,
    Settle,
    Shards,
    Upload,
    WarningInfo,
)
from isles.proto.observability.alert import Alert
from isles.proto.runtime.advice import advised

REASON_MAX: Final = 1000
"""Characters of the outer's rejection reason to quote in messages."""
LOST: Final = "lost"
"""Rejection kind for a payload that the store lost. It does not count against the learner."""
BLOCKED_MESSAGES: Final[frozenset[type[Message]]] = frozenset({Offer, Shards, Upload, ClaimBest, Finish, Constrain})
"""Messages refused from a quarantined learner. Reading remains allowed."""


def record_rejections(state: State, rows: Iterable[StoredRow], message: Settle) -> list[Instruction]:
    """Count new rejections and start quarantines. Call in the transaction that rejects the contributions."""
    lost = {rejection.id for rejection in message.rejections if rejection.kind == LOST}
    instructions: list[Instruction] = []
    for row in rows:
        if row.id not in lost:
            instructions += _record_rejection(state, row)
    return instructions


def _record_rejection(state: State, row: StoredRow) -> list[Instruction]:
    settings, learner = state.settings, row.id.learner
    before = state.index.quarantine_state(learner)
    if before is None or not settings.quarantine_rejections:
        return []
    is_in_a_row = before.num_rejected > 0
    if is_in_a_row and before.incarnation == row.id.incarnation and row.id.number <= before.number:
        return []
    num_rejected = before.num_rejected + 1
    until = before.until_unix
    is_too_many = num_rejected >= settings.quarantine_rejections
    if is_too_many:
        until = state.unix + settings.quarantine_seconds
    number = state.index.highest_answered(learner, row.id.incarnation)
    state.index.put_quarantine_state(
        learner, QuarantineState(num_rejected, row.reason, until, row.id.incarnation, number)
    )
    return _begin(state, learner, num_rejected, row.reason) if is_too_many else []


def _begin(state: State, learner: str, num_rejected: int, reason: str) -> list[Instruction]:
    """Start a quarantine: free the learner's shards, exclude it from rounds and drop its uploads."""
    seconds = state.settings.quarantine_seconds
    state.quarantined[learner] = state.unix + seconds
    if state.membership.holder(learner) is not None:
        state.membership.leave(learner)
    dropped = state.uploads.drop_where(lambda upload: upload.learner == learner)
    logged = log(
        "warning",
        "learner.quarantined",
        learner=learner,
        num_rejected=num_rejected,
        seconds=seconds,
        reason=reason[:REASON_MAX],
    )
    return [*(AbandonUpload(upload.transfer, upload.blob) for upload in dropped), logged]


def cap_deadlines(state: State) -> None:
    """Cap quarantine deadlines, so that setting the wall clock back cannot extend them."""
    latest = state.unix + state.settings.quarantine_seconds
    state.quarantined = {learner: min(until, latest) for learner, until in state.quarantined.items()}


def is_quarantined(state: State, learner: str) -> bool:
    return state.unix < state.quarantined.get(learner, 0.0)


def quarantine_error(state: State, learner: str) -> Error | None:
    """Return the error to send to a learner, or None if it is not quarantined."""
    if not is_quarantined(state, learner):
        return None
    return Error(code="quarantined", text=_alert(state, learner, state.index.quarantine_state(learner)).text)


def quarantine_infos(state: State) -> tuple[WarningInfo, ...]:
    """Return the active quarantines as status warnings."""
    lasting = {learner: until for learner, until in state.quarantined.items() if state.unix < until}
    streaks = state.index.quarantine_states(lasting) if lasting else {}
    seconds = state.settings.quarantine_seconds
    return tuple(
        _alert(state, learner, streaks.get(learner)).info("learner.quarantined", learner, until - seconds)
        for learner, until in sorted(lasting.items(), key=lambda one: one[1])
    )


def _alert(state: State, learner: str, streak: QuarantineState | None) -> Alert:
    streak = streak or QuarantineState()
    minutes = (state.quarantined[learner] - state.unix) / 60
    return Alert(
        f"Too many consecutive contributions of worker {learner} were rejected (last reason: "
        f"{streak.reason[:REASON_MAX]}).",
        f"Fix its training or data, then restart it in {minutes:.0f} min or after an operator runs "
        + advised("unquarantine", learner)
        + ". The limit is broker.quarantine_rejections.",
    )


def handle_unquarantine(state: State, session: Session, arrival: MessageArrived, message: Pardon) -> list[Instruction]:
    """Handle PARDON: end a quarantine and reset the rejection streak."""
    if state.index.quarantine_state(message.learner) is None:
        text = f"This run has no worker {message.learner}. See " + advised("status") + " for the worker IDs."
        return respond(arrival, Error(code="not-found", text=text))
    state.index.put_quarantine_state(message.learner, QuarantineState())
    if state.quarantined.pop(message.learner, None) is None:
        return reply(arrival, Done())
    return [*reply(arrival, Done()), log("info", "learner.pardoned", learner=message.learner, operator=session.id)]
