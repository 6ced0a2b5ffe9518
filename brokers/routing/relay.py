"""The home broker's handling of relayed offers and relay heartbeats. Pure.

A relay is trusted to store and forward, but not to vouch for authorship: each OFFER carries a proof of its learner's
key, and only a few message types may be sent in a client's session.

`denied` and FENCED terminate a client that receives them in its own session. When a forwarded offer is refused, the
relay therefore gets `broken-rule` or `retired` instead.
"""

from typing import Final

from isles.brokers.base.events import Instruction, MessageArrived
from isles.brokers.base.replies import reply
from isles.brokers.base.sessions import Session
from isles.brokers.routing.quarantine import quarantine_error
from isles.brokers.routing.state import State
from isles.proto.auth.proofs import decay_words, offer_words
from isles.proto.messages import (
    AskHeads,
    AskHistory,
    AskSteps,
    AskVersion,
    ClaimBest,
    Constrain,
    Error,
    Fenced,
    Finish,
    Init,
    KeyInfo,
    Leave,
    Message,
    Offer,
    Progress,
    RelayAlive,
    RelayBeat,
    Report,
    Role,
    Shards,
)
from isles.proto.run.ids import ContributionId

PROXIED_MESSAGES: Final[frozenset[type[Message]]] = frozenset(
    {Init, Progress, Leave, Shards, AskSteps, AskVersion, AskHeads, AskHistory, Report, ClaimBest, Finish, Constrain}
)
"""Messages that a relay may proxy in a client's session. Payload transfers use the relay's own session, and PARDON
must be sent directly to the home broker.
"""


def offer_error(state: State, offer: Offer) -> Error | None:
    """Return an error if a relayed OFFER is not authorised."""
    name, membership = offer.contribution.id, state.membership
    holder = membership.holder(name.learner)
    if holder is None:
        text = f"Contribution {name} is from a worker that this run has never seen."
        return Error(code="broken-rule", text=text)
    if state.access.allowed is not None:
        signer = state.access.signer(offer.proof, "worker", offer_words(offer, state.store))
        if offer.proof is not None and offer.contribution.decay and not isinstance(signer, str):
            proof = offer.proof.changed(tags=offer.proof.decay_tags)
            signer = state.access.signer(proof, "worker", decay_words(offer, state.store))
        if isinstance(signer, str):
            return Error(code="broken-rule", text=f"Contribution {name} was relayed, but {signer}.")
        if signer.name != holder.key_name:
            text = f"contribution {name} was made with the key {signer.name}, and its worker belongs to another key"
            return Error(code="broken-rule", text=text)
    if not membership.is_current(name.learner, name.incarnation):
        return _retired(name)
    return quarantine_error(state, name.learner)


def for_offerer(role: Role, name: ContributionId, answer: Message) -> Message:
    """Translate FENCED to a `retired` error if the reply goes to a relay."""
    return _retired(name) if role == "relay" and isinstance(answer, Fenced) else answer


def _retired(name: ContributionId) -> Error:
    text = f"Contribution {name} is not from its worker's current incarnation."
    return Error(code="retired", text=text)


def handle_relay_beat(state: State, session: Session, arrival: MessageArrived, message: RelayBeat) -> list[Instruction]:
    """Handle RELAY_BEAT: record the relay's statistics, and send the allow-list if its copy is outdated."""
    state.relays.record(session.id, message.facts, state.now, state.unix, session.incarnation)
    sender = {"key": session.key_name, "child": session.id, "region": message.facts.region}
    logs = state.remote_logs.record(message.logs, session.incarnation, **sender, now=state.now, unix=state.unix)
    allowed = state.access.allowed
    if allowed is None:
        return [*reply(arrival, RelayAlive(keys=() if message.keys_digest else None)), *logs]
    keys = None
    if message.keys_digest != allowed.digest:
        keys = tuple(KeyInfo(name=key.name, role=key.role, public=key.public) for key in allowed)
    return [*reply(arrival, RelayAlive(keys_digest=allowed.digest, keys=keys)), *logs]
