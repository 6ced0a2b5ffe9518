"""Request proxy: renumbers control requests on the way to the home broker, and their replies on the way back. Pure.

    client   request 7 of a connection  ->  relay  request 2**40 + 1   ->  home
    client   reply to 7                 <-  relay  reply to 2**40 + 1  <-  home

A retransmitted request keeps its number, so any of its replies matches. Unanswered requests expire; clients retry.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from isles.brokers.base.events import MessageArrived
from isles.proto.messages import Channel, Hello, Leave, Message, pack

PROXIED_REQUESTS_FROM: Final = 1 << 40
"""First number for proxied requests. The relay's own would reach it after twelve days at a million per second."""
PROXIED_SECONDS: Final = 60.0
"""Lifetime of an unanswered request. By then the client has retransmitted it seven times."""
PROXIED_MAX: Final = 65_536
"""Pending requests over all keys, about 40 MB: sixteen per session at the session limit."""
PROXIED_PER_KEY_MAX: Final = 16_384
"""Pending requests per key name: a quarter of the total, so that one key cannot starve the others."""
PROXIED_BYTES_MAX: Final = 64 << 20
"""Total size of pending requests. They stay in memory while the link is down, and an INIT can take 8 MiB."""


@dataclass(frozen=True, slots=True)
class ProxiedRequest:
    """A proxied request awaiting its reply."""

    number: int
    channel: Channel
    connection: bytes
    """The client's connection."""
    request: int
    """The client's request number."""
    key: str
    """The sender's authenticated public key (Z85)."""
    key_name: str
    num_bytes: int
    at: float
    asked: Hello | Leave | None
    """The request, if its reply also changes the relay's session state."""


@dataclass
class RequestProxy:
    """Pending proxied requests, oldest first."""

    _waiting: dict[int, ProxiedRequest] = field(default_factory=dict)
    _numbers: dict[tuple[bytes, int], int] = field(default_factory=dict)
    """Connection and request number -> number upstream."""
    _per_key: Counter[str] = field(default_factory=Counter)
    _num_bytes: int = 0
    _num_proxied: int = 0

    def forward(self, arrival: MessageArrived, key_name: str, now: float) -> Message | None:
        """Return the message renumbered for the home broker, or None if too many are pending."""
        message = arrival.message
        number = self._numbers.get((arrival.connection, message.request))
        num_bytes = len(pack(message))
        if number is not None:
            self._forget(self._waiting[number])
        elif self._is_full(key_name, num_bytes):
            return None
        else:
            number = PROXIED_REQUESTS_FROM + self._num_proxied
            self._num_proxied += 1
        self._waiting[number] = ProxiedRequest(
            number=number,
            channel=arrival.channel,
            connection=arrival.connection,
            request=message.request,
            key=arrival.key,
            key_name=key_name,
            num_bytes=num_bytes,
            at=now,
            asked=message if isinstance(message, Hello | Leave) else None,
        )
        self._numbers[arrival.connection, message.request] = number
        self._per_key[key_name] += 1
        self._num_bytes += num_bytes
        return message.addressed(request=number, session=message.session)

    def _is_full(self, key_name: str, num_bytes: int) -> bool:
        if len(self._waiting) >= PROXIED_MAX or self._num_bytes + num_bytes > PROXIED_BYTES_MAX:
            return True
        return bool(key_name) and self._per_key[key_name] >= PROXIED_PER_KEY_MAX

    def answered(self, number: int) -> ProxiedRequest | None:
        """Remove and return the request with this upstream number."""
        proxied = self._waiting.get(number)
        if proxied is not None:
            self._forget(proxied)
        return proxied

    def forget_old(self, now: float) -> None:
        """Drop expired requests."""
        while self._waiting:
            oldest = next(iter(self._waiting.values()))
            if now - oldest.at < PROXIED_SECONDS:
                return
            self._forget(oldest)

    def __len__(self) -> int:
        return len(self._waiting)

    def _forget(self, proxied: ProxiedRequest) -> None:
        del self._waiting[proxied.number]
        del self._numbers[proxied.connection, proxied.request]
        self._num_bytes -= proxied.num_bytes
        self._per_key[proxied.key_name] -= 1
        if not self._per_key[proxied.key_name]:
            del self._per_key[proxied.key_name]
