"""Key revocation: end sessions as soon as their key is removed from the allow-list. Pure.

Sessions opened through a revoked relay end without an error, so that their clients can rejoin by another route.
"""

from isles.brokers.auth.access import SHOWN_CHARACTERS
from isles.brokers.base.events import AbandonUpload, AllowListChanged, Instruction, Send
from isles.brokers.base.replies import log
from isles.brokers.base.sessions import Session
from isles.brokers.monitoring.refusals import Client
from isles.brokers.routing.state import State
from isles.proto.messages import Channel, Error


def apply_allow_list(state: State, event: AllowListChanged) -> list[Instruction]:
    """Install a new allow-list, and notify and end the sessions that it no longer permits."""
    state.access.allowed = event.allowed
    workers = {key.name for key in event.allowed or () if key.role == "worker"}
    state.sites.key_names = None if event.allowed is None else workers
    state.share_memory(event.allowed)
    if event.allowed is None:
        return []
    for key in event.allowed:  # one that was denied while it had no name will join under a name
        state.refusals.forget(Client(name=f"{key.public[:SHOWN_CHARACTERS]}.."))
    instructions: list[Instruction] = []
    for session in state.sessions:
        if state.access.is_revoked(session):
            instructions += _end(state, session)
        elif state.access.is_cut_off(session):
            state.sessions.end(session)
    unsigned = state.uploads.drop_where(lambda one: bool(one.signer) and not state.access.is_allowed(one.signer))
    instructions += [AbandonUpload(upload.transfer, upload.blob) for upload in unsigned]
    return [*instructions, *state.downloads.serve()]


def _end(state: State, session: Session) -> list[Instruction]:
    """End a session and release its resources. Its accepted contributions stay accepted."""
    state.sessions.end(session)
    state.downloads.drop_session(session.token)
    dropped = state.uploads.drop_where(lambda upload: upload.session == session.token)
    if session.role == "worker" and state.membership.is_current(session.id, session.incarnation):
        state.membership.leave(session.id)
    if session.role == "outer":
        state.leases.release(session.id, session.incarnation)
    if session.role == "relay":
        state.relays.leave(session.id)
    text = f"Key {session.key_name} of {session.role} {session.id} is not in the allow-list any more."
    notices = [
        Send(Channel.CONTROL, connection, Error(code="denied", text=text))
        for channel, connection in session.connections.items()
        if channel is Channel.CONTROL and not session.via  # a relay would treat the denial as its own
    ]
    logged = log("warning", "client.revoked", role=session.role, id=session.id, key=session.key_name)
    return [*(AbandonUpload(upload.transfer, upload.blob) for upload in dropped), *notices, logged]
