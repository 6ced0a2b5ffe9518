"""Client transport that fails over between relay and home broker, as `isles.proto.client.failover` decides."""

from collections.abc import Callable
from typing import Final

from isles.proto.client.failover import RouteKind, RouteSelector
from isles.proto.errors import MessageError
from isles.proto.messages import COUNT_MAX, AskStatus, Channel, Message, OtherRelease, Status, pack, unpack
from isles.proto.runtime.clock import Clock
from isles.proto.transport.interface import Arrival, Bytes, ClientTransport
from isles.proto.transport.link_state import LinkState

PROBE_RETRY_SECONDS: Final = 2.0
"""Interval between probe requests on the inactive route."""
SLICE_SECONDS: Final = 0.2
"""Maximum poll duration on the active route while the other is being probed."""
PROBE_REQUEST: Final = AskStatus(request=COUNT_MAX, reports_after=COUNT_MAX)
"""Probe that needs no session and omits reports to keep the reply short. Its large request ID prevents a late reply
from matching one of the client's own requests.
"""


class FailoverTransport:
    """Uses the active route and probes the other when needed. Only `wake` is thread-safe."""

    def __init__(self, dial: Callable[[RouteKind], ClientTransport], timeout_seconds: float, clock: Clock) -> None:
        """Connect to the relay. `dial` is called each time a route is needed, and its errors propagate."""
        self._dial = dial
        self._clock = clock
        self.selector = RouteSelector(timeout_seconds, clock.now())
        self._transport = dial(self.selector.active)
        self._other: ClientTransport | None = None
        self._probed_at = 0.0
        self._silent_seconds: float | None = None

    @property
    def link(self) -> LinkState:
        return self._transport.link

    @property
    def denial(self) -> str | None:
        """Reason why both routes deny access permanently, or None while one may still work."""
        denial = self._transport.denial
        if denial is None or self._other is None:
            return None
        home = self._other if self.selector.active is RouteKind.RELAY else self._transport
        return home.denial

    def take_change(self) -> float | None:
        """Return the seconds that the previous route was silent if it changed since the last call, else None."""
        silent, self._silent_seconds = self._silent_seconds, None
        return silent

    def send(self, channel: Channel, header: bytes, payload: Bytes | None = None) -> bool:
        return self._transport.send(channel, header, payload)

    def poll(self, timeout_seconds: float) -> list[Arrival]:
        """Return the messages from the active route, then probe or switch routes if due."""
        self.selector.begin_poll(self._clock.now())
        wait = timeout_seconds if self._other is None else min(timeout_seconds, SLICE_SECONDS)
        arrivals = self._transport.poll(wait)
        now = self._clock.now()
        self.selector.end_poll(now, is_heard=bool(arrivals), is_denied=self._transport.denial is not None)
        if not self.selector.should_probe(now):
            self._disconnect()
        elif self._is_answered(now):
            self._silent_seconds = self.selector.silent_seconds(now)
            self.selector.switch(now)
            self._transport.close()
            assert self._other is not None
            self._transport, self._other = self._other, None
        return arrivals

    def wake(self) -> None:
        self._transport.wake()

    def close(self) -> None:
        """Close both routes. Idempotent."""
        self._disconnect()
        self._transport.close()

    # -------------------------------------------------------------------------------------------------------- internals

    def _is_answered(self, now: float) -> bool:
        """Probe the inactive route if due, and return whether it has replied."""
        if self._other is None:
            self._other = self._dial(self.selector.active.other)
            self._probed_at = now - PROBE_RETRY_SECONDS
        if now - self._probed_at >= PROBE_RETRY_SECONDS and self._other.send(Channel.CONTROL, pack(PROBE_REQUEST)):
            self._probed_at = now
        # A home of another release must be joined, so that both sides report the mismatch. A relay need not be.
        is_home = self.selector.active is RouteKind.RELAY
        answers = (Status, OtherRelease) if is_home else (Status,)
        return any(_is_one_of(arrival, answers) for arrival in self._other.poll(0.0))

    def _disconnect(self) -> None:
        if self._other is not None:
            self._other.close()
            self._other = None


def _is_one_of(arrival: Arrival, kinds: tuple[type[Message], ...]) -> bool:
    try:
        return arrival.channel is Channel.CONTROL and isinstance(unpack(arrival.header), kinds)
    except MessageError:
        return False
