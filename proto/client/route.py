"""Connect to a run directly, through a regional relay, or with failover between the two."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from isles.proto.auth.key_files import KeyWatch, read_client_key
from isles.proto.auth.keys import ClientKey
from isles.proto.auth.proofs import Prover
from isles.proto.client.connection import ClientEvent, Connection
from isles.proto.client.failover import RouteKind
from isles.proto.messages import Hello, Message
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.failover import FailoverTransport
from isles.proto.transport.interface import ClientTransport
lazy from isles.proto.transport.dial import InviteFollower, check_dial, dial, dial_relay

RELAY_TIMEOUT_SECONDS: Final = 15.0
"""Default duration of relay silence after which the home broker is probed."""


@dataclass(frozen=True)
class Route:
    """Addresses and credentials for connecting to a run."""

    broker: str | None
    """Address of the home broker and any standbys, separated by commas, or None to use only the relay."""
    key: Path | None = None
    """Path of the client key file, or None if the broker does not use keys."""
    relay: str | None = None
    """Address of the regional relay, or None to connect directly."""
    relay_timeout_seconds: float = RELAY_TIMEOUT_SECONDS
    """Duration of relay silence after which to try the home broker."""
    follows_invite: bool = field(default=False, compare=False, kw_only=True)
    """Whether `key` is an invite whose addresses replace these, and are read again while the peer is silent."""

    @property
    def address(self) -> str:
        """Address of the preferred peer, for logs and error messages."""
        return self.relay or self.broker or ""

    def connect(
        self, hello: Hello, clock: Clock | None = None, tell: Callable[[str, float], None] | None = None
    ) -> Connection:
        """Create a connection without sending HELLO yet.

        Args:
            hello: Message that identifies this client.
            clock: Time source. Defaults to the system clock.
            tell: Called on each route change with the new address and the seconds that the old peer was silent.

        Raises:
            ConfigError: If an address or the key file is unusable.
        """
        clock = clock or SystemClock()
        peers = _Peers(self)
        if self.relay is None:
            return peers.connect(RouteKind.HOME, hello, clock)
        prove = None if self.key is None else _FileProver(read_client_key(self.key)).prove
        if self.broker is None:
            return peers.connect(RouteKind.RELAY, hello, clock, prove)
        failover = FailoverTransport(peers.dial, self.relay_timeout_seconds, clock)
        return _FailoverConnection(hello, failover, clock, prove, peers, tell)


class _Peers:
    """The home broker and the relay of one connection."""

    def __init__(self, route: Route) -> None:
        self._key = route.key
        self._addresses = {RouteKind.HOME: route.broker or "", RouteKind.RELAY: route.relay or ""}
        self._followers: dict[RouteKind, InviteFollower] = {}
        for kind, address in self._addresses.items():
            if address and route.follows_invite and route.key is not None:
                self._followers[kind] = InviteFollower(address, route.key, is_relay=kind is RouteKind.RELAY)
        if route.relay and route.broker and not self._followers:  # fail now, and not during a failover
            check_dial(route.broker, None if route.key is None else read_client_key(route.key))

    def __getitem__(self, kind: RouteKind) -> str:
        """Return a peer's current address."""
        return self._followers[kind].address if kind in self._followers else self._addresses[kind]

    def dial(self, kind: RouteKind) -> ClientTransport:
        if kind in self._followers:
            return self._followers[kind].dial()
        return (dial_relay if kind is RouteKind.RELAY else dial)(self._addresses[kind], self._key)

    def connect(
        self, kind: RouteKind, hello: Hello, clock: Clock, prove: Callable[[Message, str], Message] | None = None
    ) -> Connection:
        """Create a connection that never fails over to the other peer."""
        address = (lambda: self[kind]) if self._followers else str
        return Connection(hello, self.dial(kind), clock, prove=prove, address=address)


class _FailoverConnection(Connection):
    """Rejoins with the same incarnation after a route change. A sessionless client repeats its request instead."""

    def __init__(
        self,
        hello: Hello,
        failover: FailoverTransport,
        clock: Clock,
        prove: Callable[[Message, str], Message] | None,
        addresses: _Peers | Mapping[RouteKind, str],
        tell: Callable[[str, float], None] | None,
    ) -> None:
        super().__init__(hello, failover, clock, prove=prove, address=lambda: addresses[failover.selector.active])
        self._failover = failover
        self._on_route_change = tell
        self._is_sessionless = True
        """Whether HELLO was never sent. A client that only reads the run record gets no session with a worker key."""

    def start(self) -> None:
        self._is_sessionless = False
        super().start()

    def poll(self, timeout_seconds: float) -> list[ClientEvent]:
        events = super().poll(timeout_seconds)
        silent_seconds = self._failover.take_change()
        if silent_seconds is not None and not self.client.is_refused:
            if self._on_route_change is not None:
                self._on_route_change(self.address, silent_seconds)
            if self._is_sessionless:
                self.resend_status_request()
            else:
                self.start()
        return events


class _FileProver:
    """Prover that reloads its key when the key file changes."""

    def __init__(self, key: ClientKey) -> None:
        self._watch = KeyWatch(key)
        self._prover = Prover(key)

    def prove(self, message: Message, store: str) -> Message:
        newer = self._watch.newer()
        if newer is not None:
            self._prover = Prover(newer)
        return self._prover.prove(message, store)
