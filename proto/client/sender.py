"""Send a client's messages, and hold those of the bulk channel until its connection opens.

Control and bulk connect separately, and through a tunnel or proxy they can open seconds apart. A transfer that starts
in between would lose its first messages, and continue only after the protocol's stall timeout.
"""

from collections import deque
from typing import Final

from isles.proto.client.protocol import STALL_SECONDS
from isles.proto.messages import Channel, Message, pack_for_wire
from isles.proto.runtime.clock import Clock
from isles.proto.transport.interface import Bytes, ClientTransport

HOLD_SECONDS: Final = STALL_SECONDS - 5.0
"""Time for which a bulk message is held. It is dropped before the protocol restarts its transfer."""
HELD_MAX: Final = 256
"""Maximum number of held messages. The first window of a transfer has a few."""
RETRY_SECONDS: Final = 0.05
"""Interval between attempts to send the held messages."""


class Sender:
    """Sends the messages of one protocol client, in order within each channel. Call `retry` after each poll."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._session = ""
        self._bulk_resets = 0
        self._held: deque[tuple[float, bytes, Bytes | None]] = deque()
        """Deadline, header and payload of each held message."""

    def send(self, transport: ClientTransport, channel: Channel, message: Message, payload: Bytes | None) -> bool:
        """Send or hold a message. Return False if it was dropped."""
        if message.session != self._session:  # a new session restarts all transfers
            self._session = message.session
            self._held.clear()
        header = pack_for_wire(message)
        if channel is not Channel.BULK:
            return transport.send(channel, header, payload)
        self._drop_outdated(transport)
        if not self._held and transport.send(channel, header, payload):
            return True
        has_room = len(self._held) < HELD_MAX
        if has_room:
            self._held.append((self._clock.now() + HOLD_SECONDS, header, payload))
        return has_room

    def retry(self, transport: ClientTransport) -> int:
        """Send the held messages that the transport now accepts. Return how many were dropped as too old."""
        self._drop_outdated(transport)
        num_dropped = 0
        while self._held:
            deadline, header, payload = self._held[0]
            if self._clock.now() >= deadline:
                num_dropped += 1
            elif not transport.send(Channel.BULK, header, payload):
                break
            self._held.popleft()
        return num_dropped

    def wait(self, timeout_seconds: float) -> float:
        """Return the poll timeout, shortened while messages are held."""
        return min(timeout_seconds, RETRY_SECONDS) if self._held else timeout_seconds

    def _drop_outdated(self, transport: ClientTransport) -> None:
        """Drop what was held during a reset. It follows lost messages, and the protocol resumes from before those."""
        if self._bulk_resets != (resets := transport.link.bulk_resets):
            self._bulk_resets = resets
            self._held.clear()
