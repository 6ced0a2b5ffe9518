"""A relay's links to the home broker. Each is a separate protocol client. Pure.

    link 0        heartbeats, proxied requests, notifications and payloads
    other links   payloads only

Requests are retried until answered, so an outage only causes delay.
"""

from dataclasses import dataclass, field

from isles.brokers.base.events import Bytes
from isles.brokers.relay.events import Instruction, SendUp
from isles.proto.client import protocol
from isles.proto.client.protocol import (
    Announced,
    Answered,
    Client,
    Fetched,
    FetchFailed,
    Notified,
    Refused,
    Send,
    Welcomed,
)
from isles.proto.messages import BlobRef, Hello
from isles.proto.run.ids import NAME_LENGTH_MAX, Name, Token

LinkEvent = Welcomed | Answered | Fetched | FetchFailed | Notified | Announced | Refused


@dataclass
class Links:
    """The upstream links and their traffic since the relay started."""

    clients: list[Client]
    bytes_up: int = 0
    bytes_down: int = 0
    _store: str = ""
    homes: dict[int, str] = field(default_factory=dict)
    """Link -> incarnation of the home broker that opened its session."""

    def split(self, link: int, outputs: list[protocol.Instruction]) -> tuple[list[Instruction], list[LinkEvent]]:
        """Split a client's output into send instructions and events."""
        instructions: list[Instruction] = []
        events: list[LinkEvent] = []
        for instruction in outputs:
            if isinstance(instruction, Welcomed):
                self.homes[link] = instruction.welcome.broker_incarnation
            if not isinstance(instruction, Send):
                events.append(instruction)
                continue
            payload = instruction.payload
            if payload is not None:
                self.bytes_up += len(payload)
            instructions.append(SendUp(link, instruction.channel, instruction.message, payload))
        return instructions, events

    def rejoin(self, home: str, now: float) -> list[Instruction]:
        """Reopen the sessions that are not with the broker incarnation `home`. A retry could be seconds away."""
        stale = [link for link, known in self.homes.items() if known != home and self.clients[link].session]
        return [one for link in stale for one in self.split(link, self.clients[link].start(now))[0]]

    def note_store(self, store: str) -> None:
        """Count the traffic of each run from zero."""
        if self._store not in ("", store):
            self.bytes_up = self.bytes_down = 0
        self._store = store

    def note_chunk(self, payload: Bytes | None) -> None:
        """Count the bytes of a chunk from the home broker."""
        self.bytes_down += 0 if payload is None else len(payload)

    def fetch(self, link: int, blob: BlobRef, now: float, bytes_max: int) -> tuple[list[Instruction], list[LinkEvent]]:
        """Start fetching a blob on a link."""
        return self.split(link, self.clients[link].fetch(blob, now, bytes_max=bytes_max))


def make_links(relay: Name, incarnation: Token, region: Name, num: int) -> Links:
    """Create `num` links without starting them."""
    names = [relay, *(f"{relay[: NAME_LENGTH_MAX - 3].rstrip('._-')}.{number}" for number in range(2, num + 1))]
    return Links([Client(Hello(role="relay", id=name, incarnation=incarnation, region=region)) for name in names])
