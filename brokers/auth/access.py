"""Client authentication and authorisation: which key may use which role, session and learner ID. Pure.

    without keys      only the broker's owner can connect, whose clients are trusted to state their identity
    with keys         each key has a name and a role. HELLO's role must match the key's, a session belongs to the
                      key name that opened it, and a learner ID to the key name that first used it
    through a relay   the client's key counts, not the relay's: HELLO and each OFFER carry a proof of it

One name may have several keys at once, to allow key rotation. A worker with a key but no ID is assigned
`<name>-<number>` and a rejoin token that is required to reuse the ID. Workers that share a key, such as the replicas of
a service, therefore cannot replace each other by accident.
"""

import hmac
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from isles.brokers.base.sessions import Session, Sessions
from isles.brokers.core.learner_registry import ARCHIVE_SECONDS, Holder, LearnerRegistry
from isles.proto.auth.keys import AllowedKey, AllowList, KeyRole
from isles.proto.auth.proofs import hello_words
from isles.proto.errors import EXPORT_FIRST, KEEP_LEDGER
from isles.proto.messages import LEARNERS_MAX, Error, Hello, Proof, Role
from isles.proto.run.ids import assigned_id_base
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.extras import install_text

PERMITTED_ROLES: Final[Mapping[KeyRole, frozenset[Role]]] = {
    "worker": frozenset({"worker"}),
    "outer": frozenset({"outer"}),
    "operator": frozenset({"operator", "evaluator"}),
    "relay": frozenset({"relay"}),
}
"""Session roles permitted for each key role."""
DIRECT_ROLES: Final[frozenset[Role]] = frozenset({"outer", "relay"})
"""Roles that must connect directly to the home broker."""
SHOWN_CHARACTERS: Final = 8
"""Length of the public key prefix in messages, enough to find the key in the allow-list."""


@dataclass(frozen=True, slots=True)
class Principal:
    """The identity behind a session, whether it connects directly or through a relay."""

    key_name: str = ""
    """Empty on a broker without keys."""
    public: str = ""
    """The authenticated public key (Z85)."""
    via: str = ""
    """The relay's key name (its ID on a broker without keys); empty for a direct connection."""


@dataclass
class AccessControl:
    """Checks clients against the allow-list. `allowed` is None on a broker without keys."""

    allowed: AllowList | None = None
    verify: Callable[[Proof, bytes], bool] | None = None
    """Verifies a proof against the bytes it covers; None if this broker cannot verify proofs."""

    def principal(self, public: str, hello: Hello) -> Principal:
        """Return the identity behind a HELLO that has passed `hello_error`."""
        key = self._find(public)
        if key is None or hello.role == "relay" or key.role != "relay" or hello.proof is None:
            return Principal("" if key is None else key.name, public)
        signer = self._find(hello.proof.public)
        return Principal("" if signer is None else signer.name, hello.proof.public, via=key.name)

    def key_name(self, public: str) -> str:
        """Return the name of an allowed key; empty on a broker without keys."""
        key = self._find(public)
        return "" if key is None else key.name

    def key_role(self, public: str) -> KeyRole | None:
        """Return the role of an allowed key; None on a broker without keys."""
        key = self._find(public)
        return None if key is None else key.role

    def key_error(self, public: str) -> Error | None:
        """Return an error if the key is not in the allow-list."""
        if self.allowed is None or self.allowed.find(public) is not None:
            return None
        which = f"Key {public[:SHOWN_CHARACTERS]}.." if public else "A process without a key"
        text = f"{which} is not in the allow-list of this broker. Ask its operator for a new invite or key."
        return Error(code="denied", text=text)

    def hello_error(self, public: str, hello: Hello, holder: Session | None) -> Error | None:
        """Return an error if the key may not open this session. `holder` is the incarnation's existing session."""
        key = self._find(public)
        if key is None:
            return None
        if key.role == "relay" and hello.role != "relay":
            if hello.role in DIRECT_ROLES:
                text = f"{hello.role} {hello.id} cannot use relay {key.name}. Connect it directly to the home broker."
                return Error(code="denied", text=text)
            signer = self.signer(hello.proof, hello.role, hello_words(hello))
            if isinstance(signer, str):
                text = f"{hello.role} {hello.id or 'without an id'} connected through relay {key.name}, but {signer}."
                return Error(code="denied", text=text)
            key = signer
        if hello.role not in PERMITTED_ROLES[key.role]:
            what = " or ".join(sorted(PERMITTED_ROLES[key.role]))
            text = f"Key {key.name} has the role {key.role}, which permits {what}, not {hello.role}"
            return Error(code="denied", text=f"{text}. Give this process a key of its own.")
        if hello.role == "relay" and self.verify is None:
            text = f"This broker cannot verify relayed messages. On its machine, run {install_text('relay')}."
            return Error(code="denied", text=text)
        if holder is not None and holder.key_name != key.name:
            text = f"{hello.role} {hello.id} is already connected with a key other than {key.name}. Choose another id."
            return Error(code="denied", text=text)
        return None

    def signer(self, proof: Proof | None, role: Role, words: bytes) -> AllowedKey | str:
        """Return the key that made the proof if it permits `role`, or else a failure clause to follow "but"."""
        if proof is None:
            return "has no proof of its key. Pass the relay's address with --relay, not with --broker"
        key = self._find(proof.public)
        if key is None:
            return f"its key {proof.public[:SHOWN_CHARACTERS]}.. is not in the allow-list of this broker"
        if role not in PERMITTED_ROLES[key.role]:
            return f"its key {key.name} has the role {key.role}, which does not permit {role}"
        if self.verify is None or not self.verify(proof, words):
            return (
                f"its proof is invalid: it was not made with the key {key.name} for this broker's current key, or "
                "the message was modified in transit"
            )
        return key

    def is_relayed(self, public: str, session: Session) -> bool:
        """Return whether messages with this key in this session come through a relay."""
        if self.allowed is None:
            return bool(session.via)
        key = self._find(public)
        return key is not None and key.role == "relay" and session.role != "relay"

    def session_error(self, public: str, session: Session) -> Error | None:
        """Return an error if the key may not use this session."""
        key = self._find(public)
        if key is None:
            return None
        if self.is_relayed(public, session):
            if session.via == key.name:
                return None
            text = f"This session was not opened through the relay {key.name}. Send HELLO through it."
            return Error(code="unknown-session", text=text)
        if key.name == session.key_name and session.role in PERMITTED_ROLES[key.role]:
            return None
        text = f"This session does not belong to the key {key.name}. Send HELLO to open one."
        return Error(code="denied", text=text)

    def is_revoked(self, session: Session) -> bool:
        """Return whether the key that last used the session has lost access to it."""
        error = self.key_error(session.public) or self.session_error(session.public, session)
        return error is not None

    def is_cut_off(self, session: Session) -> bool:
        """Return whether the session was opened through a relay that has since been revoked."""
        if self.allowed is None or not session.via:
            return False
        return not any(key.role == "relay" for key in self.allowed.of(session.via))

    def is_allowed(self, public: str) -> bool:
        """Return whether the key is in the allow-list. Always True on a broker without keys."""
        return self.allowed is None or self._find(public) is not None

    def _find(self, public: str) -> AllowedKey | None:
        return None if self.allowed is None else self.allowed.find(public)


# ---------------------------------------------------------------------------------------------------------- learner IDs


@dataclass(frozen=True, slots=True)
class ResolvedHello:
    """A HELLO with its ID resolved, and the rejoin credentials of an assigned ID."""

    hello: Hello
    rejoin: str = ""
    """Token to send to the worker; empty if the ID was not assigned or the worker presented its token."""
    rejoin_digest: str = ""
    """Digest stored in place of the token."""


def resolve_learner_id(
    hello: Hello, key_name: str, learners: LearnerRegistry, sessions: Sessions, token: str, *, learners_per_key_max: int
) -> ResolvedHello | Error:
    """Authorise the ID in a worker's HELLO, or assign one if it has none. `token` is random and unused.

    A repeated HELLO from one incarnation gets the same result, because the first reply may have been lost.
    """
    if hello.id:
        return _authorise_id(hello, key_name, learners, learners_per_key_max)
    if not key_name:
        text = "The worker has no id, and a broker without keys does not assign ids. Set one with --id."
        return Error(code="denied", text=text)
    session = sessions.find_assigned(key_name, hello.incarnation)
    name = learners.unconfirmed_id(key_name, hello.incarnation) if session is None else session.id
    if session is not None and session.rejoin:
        return ResolvedHello(hello.model_copy(update={"id": name}), session.rejoin, hash_token(session.rejoin))
    if session is not None or (name == "" and learners.knows_incarnation(hello.incarnation)):
        text = f"Incarnation {hello.incarnation[:8]} has an id already. Send HELLO with it and its rejoin token."
        return Error(code="denied", text=text)
    if not name:
        if error := _capacity_error(key_name, learners, learners_per_key_max):
            return error
        name = _next_name(key_name, learners)
    return ResolvedHello(hello.model_copy(update={"id": name}), token, hash_token(token))


def _authorise_id(
    hello: Hello, key_name: str, learners: LearnerRegistry, learners_per_key_max: int
) -> ResolvedHello | Error:
    holder = learners.holder(hello.id)
    if holder is not None and key_name and (error := _holder_error(hello, key_name, holder)):
        return error
    # Returning learners are exempt from the per-key limit, because a denial ends the worker.
    limited_key = key_name if holder is None else ""
    if not learners.is_active(hello.id) and (error := _capacity_error(limited_key, learners, learners_per_key_max)):
        return error
    if holder is None:
        # The store may have been emptied since the ID was assigned: adopt the ID and its token.
        return ResolvedHello(hello, rejoin_digest=hash_token(hello.rejoin) if hello.rejoin and key_name else "")
    return ResolvedHello(hello, rejoin_digest=holder.rejoin_digest if key_name else "")


def _holder_error(hello: Hello, key_name: str, holder: Holder) -> Error | None:
    """Return an error if the key may not use an existing learner ID."""
    if holder.key_name not in ("", key_name):
        text = f"Worker {hello.id} belongs to another key, not {key_name}. Choose another id."
        return Error(code="denied", text=text)
    if holder.rejoin_digest and not hmac.compare_digest(hash_token(hello.rejoin), holder.rejoin_digest):
        text = (
            f"The id {hello.id} was assigned to another worker with the key {key_name}. Reusing it requires the "
            "rejoin token in that worker's checkpoint folder. Give this worker another id or, if its id was "
            "assigned, " + EXPORT_FIRST + f" and then give it an empty checkpoint folder. {KEEP_LEDGER}"
        )
        return Error(code="denied", text=text)
    return None


def _capacity_error(key_name: str, learners: LearnerRegistry, learners_per_key_max: int) -> Error | None:
    """Return an error if a learner limit is reached. Round and status messages must fit all active learners."""
    hours = ARCHIVE_SECONDS / 3600
    if learners.num_active >= LEARNERS_MAX:
        text = (
            f"Worker limit reached: {LEARNERS_MAX} workers are live, were seen within {hours:g} h, or have pending "
            "work. Reuse their ids or wait until some have been absent for longer."
        )
        return Error(code="denied", text=text)
    if key_name and learners.num_active_of(key_name) >= learners_per_key_max:
        text = (
            f"Worker limit reached: {learners_per_key_max} workers of the key {key_name} are live, were seen "
            f"within {hours:g} h, or have pending work (broker.learners_per_key_max). Keep the workers' checkpoint "
            "folders so that they reuse their ids, or raise the limit."
        )
        return Error(code="denied", text=text)
    return None


def _next_name(key_name: str, learners: LearnerRegistry) -> str:
    """Find an unused ID by exponential search, since tens of thousands may be taken."""
    base = assigned_id_base(key_name)

    def is_free(number: int) -> bool:
        return learners.holder(f"{base}-{number}") is None

    taken, free = 0, 1
    while not is_free(free):
        taken, free = free, 2 * free
    while free - taken > 1:
        middle = (taken + free) // 2
        taken, free = (taken, middle) if is_free(middle) else (middle, free)
    return f"{base}-{free}"


def hash_token(token: str) -> str:
    """Hash a rejoin token for storage, so that reading the store does not reveal it."""
    return digest_of(token.encode())
