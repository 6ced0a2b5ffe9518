"""Connect to a run directly, through a regional relay, or with failover between the two."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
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
        if self.relay is None:
            return Connection(hello, self._dial(RouteKind.HOME), clock)
        prove = None if self.key is None else _FileProver(read_client_key(self.key)).prove
        if self.broker is None:
            return Connection(hello, self._dial(RouteKind.RELAY), clock, prove=prove)
        failover = FailoverTransport(self._dial, self.relay_timeout_seconds, clock)
        return _FailoverConnection(
            hello, failover, clock, prove, {RouteKind.RELAY: self.relay, RouteKind.HOME: self.broker}, tell
        )

    def _dial(self, kind: RouteKind) -> ClientTransport:
        from isles.proto.transport.dial import dial, dial_relay

        if kind is RouteKind.RELAY:
            return dial_relay(self.relay or "", self.key)
        return dial(self.broker or "", self.key)


class _FailoverConnection(Connection):
    """Rejoins with the same incarnation after a route change. A sessionless client repeats its request instead."""

    def __init__(
        self,
        hello: Hello,
        failover: FailoverTransport,
        clock: Clock,
        prove: Callable[[Message, str], Message] | None,
        addresses: Mapping[RouteKind, str],
        tell: Callable[[str, float], None] | None,
    ) -> None:
        super().__init__(hello, failover, clock, prove=prove)
        self._failover = failover
        self._addresses = addresses
        self._on_route_change = tell
        self._is_sessionless = True
        """Whether HELLO was never sent. A client that only reads the run record gets no session with a worker key."""

    @property
    def address(self) -> str:
        return self._addresses[self._failover.selector.active]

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
