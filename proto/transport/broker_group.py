"""Client transport that follows the active one of several brokers.

A standby does not listen, so the broker that answers is the active one. While none does, the client's latest control
message goes to every address. That is safe because requests are idempotent, and a new broker's `unknown-session` reply
makes the client rejoin, as after a restart. The list of addresses may change during such a silence, so a broker can
move.
"""

from collections.abc import Callable, Sequence
from typing import Final

from isles.proto.messages import Channel
from isles.proto.runtime.clock import Clock
from isles.proto.transport.address import AnyAddress
from isles.proto.transport.interface import Arrival, Bytes, ClientTransport
from isles.proto.transport.link_state import LinkState

SILENT_SECONDS: Final = 3.0
"""Silence after which the other addresses are tried too. An idle broker publishes a keepalive every 2 s."""
SLICE_SECONDS: Final = 0.05
"""Maximum wait on one broker while several are being tried."""


class BrokerGroup:
    """Connects to one broker while it answers, and otherwise to all. Only `wake` is thread-safe."""

    def __init__(
        self,
        addresses: Sequence[AnyAddress],
        dial: Callable[[AnyAddress], ClientTransport],
        clock: Clock,
        reread: Callable[[], Sequence[AnyAddress] | None] = lambda: None,
    ) -> None:
        """Start connecting to every address. Errors of `dial` propagate.

        `reread` is called while no broker answers. It returns the addresses to use from now on, or None to keep them.
        """
        self._addresses = addresses
        self._reread = reread
        self._dial = dial
        self._clock = clock
        self._current = dial(addresses[0])
        self._open = {addresses[0]: self._current}
        self._heard_at = clock.now()
        self._latest: bytes | None = None
        self._have_latest: set[ClientTransport] = set()
        self._has_moved = False
        """Whether the addresses were replaced, and no broker has answered since."""
        self._dial_others()

    @property
    def link(self) -> LinkState:
        return self._current.link

    @property
    def denial(self) -> str | None:
        """Reason why a broker denies access, once the others have had time to answer. They share one allow-list."""
        denials = (transport.denial for transport in self._open.values())
        return next(filter(None, denials), None) if self._is_silent() else None

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        if channel is not Channel.CONTROL:
            return self._current.send(channel, header, payload)
        self._latest, self._have_latest = header, set()
        self._send_latest()
        if not self._have_latest:  # the connection has closed, so there is no need to wait for silence
            self._dial_others()
        return bool(self._have_latest)

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        """Return the messages of the first broker that has any, and disconnect from the others."""
        is_searching = len(self._open) > 1
        if is_searching or self._has_moved:
            self._send_latest()
        wait = min(timeout_seconds, SLICE_SECONDS if is_searching else SILENT_SECONDS)
        for address, transport in self._open.items():
            if arrivals := transport.poll(wait if transport is self._current else 0.0):
                if is_searching:
                    self._keep_only(address)
                self._heard_at, self._has_moved = self._clock.now(), False
                return arrivals
        if self._is_silent():
            if addresses := self._reread():
                self._move(addresses)
            self._dial_others()
        return []

    def wake(self) -> None:
        self._current.wake()

    def close(self) -> None:
        for transport in self._open.values():
            transport.close()

    def _is_silent(self) -> bool:
        return self._clock.now() - self._heard_at > SILENT_SECONDS

    def _dial_others(self) -> None:
        # The dictionary is replaced, never changed, because a relay reads `denial` from another thread.
        self._open = self._open | {one: self._dial(one) for one in self._addresses if one not in self._open}

    def _move(self, addresses: Sequence[AnyAddress]) -> None:
        """Replace every connection, even to an address that stays, because its certificate authority may be new."""
        removed = list(self._open.values())
        self._addresses, self._has_moved = addresses, True
        self._open = {one: self._dial(one) for one in addresses}
        self._current = self._open[addresses[0]]
        for transport in removed:
            transport.close()

    def _send_latest(self) -> None:
        for transport in self._open.values():
            if self._latest and transport not in self._have_latest and transport.send(Channel.CONTROL, self._latest):
                self._have_latest.add(transport)

    def _keep_only(self, address: AnyAddress) -> None:
        others = [transport for one, transport in self._open.items() if one != address]
        self._current = self._open[address]
        self._open = {address: self._current}
        self._send_latest()
        for transport in others:
            transport.close()
