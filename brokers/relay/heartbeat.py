"""Relay heartbeats: link liveness, statistics and allow-list updates. Pure."""

from dataclasses import dataclass, field
from typing import Final

from pydantic import ValidationError

from isles.brokers.base.replies import log
from isles.brokers.base.sessions import Session
from isles.brokers.relay.events import Instruction, KeepKeys, Recheck
from isles.brokers.relay.state import RelayState
from isles.brokers.transfer.quotas import shares_of
from isles.proto.auth.keys import AllowedKey, AllowList
from isles.proto.client.protocol import Answered
from isles.proto.messages import Channel, Error, RelayAlive, RelayBeat, RelayFacts
from isles.proto.observability.forwarding import LogOutbox

LOST_SECONDS: Final = 5.0
"""Silence after which the link counts as lost: five default heartbeats. Extended if heartbeats are less frequent."""
LOST_BEATS: Final = 3


@dataclass
class HeartbeatState:
    """Heartbeat timing of one relay."""

    started_at: float
    asked_at: float | None = None
    round_trip_seconds: float = 0.0
    lost_at: float | None = None
    """Start of the current outage, once it has been logged."""
    has_left: bool = False
    """A further heartbeat would make the relay live again."""
    logs: LogOutbox = field(default_factory=LogOutbox)


def beat(state: RelayState, heartbeats: HeartbeatState) -> list[Instruction]:
    """Send a heartbeat if one is due, and log once if the home broker has gone silent."""
    link = state.links.clients[0]
    instructions: list[Instruction] = []
    is_due = heartbeats.asked_at is None or state.now - heartbeats.asked_at >= link.limits.heartbeat_seconds
    if link.session and is_due and not heartbeats.has_left and not link.is_asking(RelayBeat):
        heartbeats.asked_at = state.now
        facts, logs = collect_stats(state, heartbeats), heartbeats.logs.batch(state.now)
        asked = link.ask(RelayBeat(facts=facts, keys_digest=state.keys_digest, logs=logs), state.now)
        instructions += state.links.split(0, asked)[0]
    heard_at = heartbeats.started_at if link.heard_at is None else link.heard_at
    silent_seconds = state.now - heard_at
    if heartbeats.lost_at is None and silent_seconds > max(LOST_SECONDS, LOST_BEATS * link.limits.heartbeat_seconds):
        heartbeats.lost_at = heard_at
        instructions.append(log("warning", "link.lost", silent_seconds=round(silent_seconds, 1), **_waiting(state)))
    return instructions


def heard(state: RelayState, heartbeats: HeartbeatState) -> list[Instruction]:
    """Record a message from the home broker on link 0."""
    state.links.clients[0].heard_at = state.now
    if heartbeats.lost_at is None:
        return []
    seconds, heartbeats.lost_at = state.now - heartbeats.lost_at, None
    return [log("info", "link.restored", seconds=round(seconds, 1), **_waiting(state))]


def _waiting(state: RelayState) -> dict[str, int]:
    return {"num_waiting": state.outbox.num_waiting, "waiting_bytes": state.outbox.waiting_bytes}


def collect_stats(state: RelayState, heartbeats: HeartbeatState) -> RelayFacts:
    """Collect the statistics to report to the home broker."""
    return RelayFacts(
        region=state.settings.region,
        num_clients=sum(not session.has_left for session in state.sessions),
        num_waiting=state.outbox.num_waiting,
        waiting_bytes=state.outbox.waiting_bytes,
        waiting_bytes_max=state.outbox.bytes_max,
        cache_bytes=state.cache.num_bytes,
        cache_bytes_max=state.cache.bytes_max,
        round_trip_seconds=heartbeats.round_trip_seconds,
        bytes_up=state.links.bytes_up,
        bytes_down=state.links.bytes_down,
    )


def beat_answered(state: RelayState, heartbeats: HeartbeatState, event: Answered) -> list[Instruction]:
    """Handle RELAY_ALIVE: measure the round trip and apply the allow-list if it has changed."""
    if heartbeats.asked_at is not None:
        heartbeats.round_trip_seconds = max(0.0, state.now - heartbeats.asked_at)
    alive = event.reply
    if isinstance(alive, RelayAlive) and isinstance(event.ask, RelayBeat):
        heartbeats.logs.acknowledge(event.ask.logs)
    if not isinstance(alive, RelayAlive) or alive.keys is None or not state.has_keys:
        return []
    before = state.access.allowed
    if not apply_keys(state, alive):
        text = "The home broker's allow-list is invalid. The previous list stays in force."
        return [log("error", "keys.unreadable", text=text)]
    allowed = state.access.allowed
    assert allowed is not None
    has_revocations = any(allowed.find(key.public) is None for key in before or ())
    logged = log("info", "keys.changed", num_keys=len(allowed.keys), num_names=len({key.name for key in allowed}))
    instructions: list[Instruction] = [KeepKeys(alive.addressed(request=0)), logged]
    for session in state.sessions:
        if state.access.is_revoked(session):
            instructions += _end(state, session)
    return [*instructions, *([Recheck()] if has_revocations else []), *state.downloads.serve()]


def apply_keys(state: RelayState, alive: RelayAlive) -> bool:
    """Install the home broker's allow-list. Return False if it is invalid."""
    try:
        keys = tuple(AllowedKey(name=key.name, role=key.role, public=key.public) for key in alive.keys or ())
        allowed = AllowList(keys=keys)
    except ValidationError:
        return False
    state.access.allowed, state.keys_digest = allowed, alive.keys_digest
    state.share_memory(shares_of(allowed))
    return True


def _end(state: RelayState, session: Session) -> list[Instruction]:
    """Notify and end a revoked session. The home broker decides on its remaining outbox entries."""
    state.sessions.end(session)
    state.drop_session(session.token)
    dropped = state.uploads.drop_where(lambda upload: upload.session == session.token)
    text = f"Key {session.key_name} of {session.role} {session.id} is not in the allow-list any more."
    notices = state.send(session, Channel.CONTROL, Error(code="denied", text=text))
    logged = log("warning", "client.revoked", role=session.role, id=session.id, key=session.key_name)
    return [*state.abandon(dropped), *notices, logged]
