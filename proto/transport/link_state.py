"""What a client's transport knows about its three connections: resets, closed ports and TCP counters. No I/O."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from isles.proto.messages import Channel
from isles.proto.observability.alert import Alert

CLOSED_SECONDS: Final = 15.0
"""Time for which only control must be open before another port counts as closed. It allows for two connect timeouts,
since a firewall that drops packets sends no refusal.
"""


class TcpSample(NamedTuple):
    """The sending side of one TCP connection, as the kernel sees it."""

    congestion_control: str
    is_window_full: bool
    """Data is waiting for room in the congestion window."""
    rtt_seconds: float
    min_rtt_seconds: float
    num_sent: int
    """Packets with data since the connection opened."""
    num_retransmitted: int


@dataclass(frozen=True, slots=True)
class LinkState:
    """A snapshot that any thread may read."""

    control_resets: int = 0
    bulk_resets: int = 0
    """Times that each channel has come back. They advance only while both are open, as an upload needs both."""
    closed_ports: tuple[str, ...] = ()
    """Endpoints that stayed unreachable while control was open."""
    is_bulk_closed: bool = False
    """Whether the bulk endpoint is one of them."""
    tcp: TcpSample | None = None
    """A recent sample of the bulk connection, on Linux."""


def closed_ports_alert(who: str, endpoints: Sequence[str]) -> Alert:
    return Alert(
        f"{who} cannot connect to {' and '.join(endpoints)}, although its control connection works.",
        "Until all three connections open, its work arrives late or not at all. Check the firewall, port forwarding "
        "or proxy on that path; no restart is needed.",
    )


class ChannelWatch:
    """Follows which of a client's channels are open."""

    def __init__(self) -> None:
        self.opened_at: dict[Channel, float] = {}
        """The open channels."""
        self.resets: Counter[Channel] = Counter()
        """As in `LinkState`."""
        self._lost_at: dict[Channel, float] = {}
        self._interrupted: set[Channel] = set()
        self._closed: set[Channel] = set()

    def opened(self, channel: Channel, now: float) -> None:
        self.opened_at[channel] = now
        if channel in self._lost_at or channel in self._closed:
            self._interrupted.add(channel)
        self._closed.discard(channel)
        if Channel.CONTROL in self.opened_at and Channel.BULK in self.opened_at:
            self.resets.update(self._interrupted)
            self._interrupted.clear()

    def lost(self, channel: Channel, now: float) -> None:
        if self.opened_at.pop(channel, None) is not None:
            self._lost_at[channel] = now

    def closed(self, now: float) -> list[Channel]:
        """Return the channels whose port was found closed, and has not opened since."""
        if (since := self.opened_at.get(Channel.CONTROL)) is not None:
            for channel in Channel:
                if channel not in self.opened_at and now - max(since, self._lost_at.get(channel, 0)) >= CLOSED_SECONDS:
                    self._closed.add(channel)
        return sorted(self._closed)
