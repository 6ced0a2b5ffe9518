"""Client sessions and their connections, indexed by token. Pure; not persisted."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from isles.proto.messages import AskHeads, Channel, Draws, Hello, Role, Shards, StepsGranted, StepsUsed


class Owner(NamedTuple):
    """A client's identity across incarnations."""

    role: Role
    id: str
    key_name: str

    def __str__(self) -> str:
        return f"{self.role} {self.id}"


@dataclass
class Session:
    """One incarnation of a client that has sent HELLO."""

    token: str
    role: Role
    id: str
    incarnation: str
    region: str
    heard_at: float
    key_name: str = ""
    """Key name that owns the session; empty on a broker without keys."""
    public: str = ""
    """The last key used; for a relayed session, the key proved in its HELLO."""
    via: str = ""
    """The relay through which the session was opened, or empty."""
    rejoin: str = ""
    """Rejoin token, held while the WELCOME may have been lost; empty if the ID was not assigned."""
    is_assigned: bool = False
    """Whether the broker assigned the ID."""
    is_id_request: bool = False
    """Whether the worker only came for its ID."""
    connections: dict[Channel, bytes] = field(default_factory=dict)
    """Latest connection on each channel. Relayed messages do not update it."""
    relay_connection: bytes = b""
    """The relay's control connection, on which the last relayed message came."""
    has_left: bool = False
    draws: Draws = field(default_factory=Draws)
    """From the last PROGRESS that had them."""
    last_shards: Shards | None = None
    """Its last SHARDS request that stated a shard count."""
    last_steps: tuple[int, StepsGranted] | None = None
    """The `serial` of its last ASK_STEPS, with the answer."""
    steps_used: StepsUsed | None = None
    """From its last PROGRESS."""
    last_news: AskHeads | None = None
    """An evaluator's last ASK_HEADS."""
    closed_ports: tuple[str, ...] = ()
    """The endpoints that the client last reported as unreachable."""

    @property
    def owner(self) -> Owner:
        return Owner(self.role, self.id, self.key_name)


@dataclass
class Sessions:
    """Open sessions, at most one per incarnation so that HELLO is idempotent."""

    draw_token: Callable[[], str]
    num_max: int
    num_per_key_max: int
    _by_token: dict[str, Session] = field(default_factory=dict)
    _by_identity: dict[tuple[str, str, str], Session] = field(default_factory=dict)

    def open(
        self, hello: Hello, connection: bytes, now: float, *, key_name: str = "", public: str = "", via: str = ""
    ) -> tuple[Session, bool] | None:
        """Return a HELLO's session and whether it is new or reopened, or None at the session limit."""
        identity = (hello.role, hello.id, hello.incarnation)
        session = self._by_identity.get(identity)
        is_new = session is None or session.has_left
        if session is None:
            if self.is_full(key_name):
                return None
            token = self.draw_token()
            session = Session(token, hello.role, hello.id, hello.incarnation, hello.region, now, key_name)
            self._by_token[token] = self._by_identity[identity] = session
        session.heard_at, session.has_left, session.public, session.via = now, False, public, via
        session.is_id_request = hello.is_id_request
        session.connections, session.relay_connection = {Channel.CONTROL: connection}, connection
        return session, is_new

    def adopt(
        self, token: str, hello: Hello, connection: bytes, now: float, *, key_name: str = "", public: str = ""
    ) -> Session:
        """Register a session opened by the home broker, replacing the incarnation's previous one."""
        identity = (hello.role, hello.id, hello.incarnation)
        earlier = self._by_identity.get(identity)
        if earlier is not None:
            self.end(earlier)
        session = Session(token, hello.role, hello.id, hello.incarnation, hello.region, now, key_name, public)
        session.connections = {Channel.CONTROL: connection}
        session.is_id_request = hello.is_id_request
        self._by_token[token] = self._by_identity[identity] = session
        return session

    def is_full(self, key_name: str) -> bool:
        """Return whether the global limit or this key name's limit is reached."""
        if len(self._by_token) >= self.num_max:
            return True
        if not key_name:
            return False
        return sum(session.key_name == key_name for session in self._by_token.values()) >= self.num_per_key_max

    def touch(
        self,
        session: Session,
        channel: Channel,
        connection: bytes,
        now: float,
        public: str = "",
        *,
        is_relayed: bool = False,
    ) -> None:
        """Record activity in a session and, unless the message was relayed, its key and connection."""
        session.heard_at, session.rejoin = now, ""
        if is_relayed:
            session.relay_connection = connection
        else:
            session.public, session.via = public, ""
            session.connections[channel] = connection

    def relay_at(self, connection: bytes) -> str:
        """Return the ID of the relay on a control connection, or an empty string if there is none."""
        found = (
            session.id
            for session in self._by_token.values()
            if session.role == "relay" and session.connections.get(Channel.CONTROL) == connection
        )
        return next(found, "")

    def has_left(self, channel: Channel, connection: bytes) -> bool:
        """Return whether every client on a connection has sent LEAVE. A relay shares its own with its workers."""
        clients = [one for one in self._by_token.values() if one.connections.get(channel) == connection]
        return bool(clients) and all(one.has_left for one in clients)

    def get(self, token: str) -> Session | None:
        return self._by_token.get(token)

    def find(self, role: Role, name: str, incarnation: str) -> Session | None:
        return self._by_identity.get((role, name, incarnation))

    def find_assigned(self, key_name: str, incarnation: str) -> Session | None:
        """Return the session of an incarnation whose ID the broker assigned."""
        return next(
            (
                session
                for session in self._by_token.values()
                if session.is_assigned and (session.key_name, session.incarnation) == (key_name, incarnation)
            ),
            None,
        )

    def end(self, session: Session) -> None:
        del self._by_token[session.token]
        del self._by_identity[session.role, session.id, session.incarnation]

    def __iter__(self) -> Iterator[Session]:
        return iter(list(self._by_token.values()))

    def forget_idle(self, heard_before: float) -> list[Session]:
        """End and return the sessions that were last active before the given time."""
        idle = [session for session in self._by_token.values() if session.heard_at < heard_before]
        for session in idle:
            self.end(session)
        return idle
