"""Per-key quotas on transfer memory, unreferenced blobs and offer rate. Pure.

Each key name has its own share of transfer memory, so exhausting it does not slow down other keys.
"""

from collections import deque
from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from typing import Final, Self

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.base.sessions import Owner
from isles.proto.auth.keys import AllowList

MINUTE_SECONDS: Final = 60.0
RELAY_SHARES: Final = 4
"""Memory shares for a relay's key, which carries a whole region's traffic. With more, a few relays would leave too
little for the outer.
"""


def shares_of(allowed: AllowList | None) -> dict[str, int]:
    """Return each key name's number of transfer memory shares."""
    return {key.name: RELAY_SHARES if key.role == "relay" else 1 for key in allowed or ()}


@dataclass
class MemoryQuota:
    """Accounts for the payload bytes in memory in one direction. Every `take` needs a matching `release`."""

    bytes_max: int
    share_bytes_min: int
    """One chunk, the minimum with which a key can make progress."""
    num_keys: int = 1
    """Total number of shares: one per key name, more for relays."""
    total: int = 0
    _of: dict[str, int] = field(default_factory=dict)
    _shares: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def per_direction(cls, settings: RoutingSettings) -> Self:
        """Create the quota for one direction, which gets half of the transfer memory."""
        return cls(settings.flight_bytes_max // 2, settings.chunk_bytes)

    def share(self, shares: Mapping[str, int]) -> None:
        """Divide the memory among key names by weight. With no names, all clients share one pool."""
        self._shares, self.num_keys = shares, sum(shares.values()) if shares else 1

    @property
    def share_bytes(self) -> int:
        """Size of one share."""
        return max(self.share_bytes_min, self.bytes_max // max(1, self.num_keys))

    def share_of(self, key_name: str) -> int:
        """Return a key name's quota in bytes."""
        return self.share_bytes * self._shares.get(key_name, 1)

    def available_bytes(self, key_name: str) -> int:
        """Return a key name's unused quota in bytes. It can be negative after names are added."""
        return self.share_of(key_name) - self._of.get(key_name, 0)

    def take(self, key_name: str, num_bytes: int) -> None:
        """Charge bytes to a key name's quota."""
        self.total += num_bytes
        self._of[key_name] = self._of.get(key_name, 0) + num_bytes

    def release(self, key_name: str, num_bytes: int) -> None:
        if not num_bytes:
            return
        self.total -= num_bytes
        self._of[key_name] -= num_bytes
        if not self._of[key_name]:
            del self._of[key_name]


@dataclass
class DiskQueue:
    """Chunks awaiting disk I/O, in FIFO order per transfer."""

    memory: MemoryQuota
    _waiting: dict[int, tuple[str, deque[int]]] = field(default_factory=dict)

    def put(self, transfer: int, key_name: str, num_bytes: int) -> None:
        """Queue a chunk and charge it to the key's quota."""
        self.memory.take(key_name, num_bytes)
        self._waiting.setdefault(transfer, (key_name, deque()))[1].append(num_bytes)

    def take(self, transfer: int) -> str | None:
        """Release a transfer's oldest chunk after its I/O finished or failed, and return its key name."""
        found = self._waiting.get(transfer)
        if found is None:
            return None
        key_name, sizes = found
        self.memory.release(key_name, sizes.popleft())
        if not sizes:
            del self._waiting[transfer]
        return key_name


@dataclass
class UnusedBlobs:
    """Stored blobs that are not yet referenced, by the key name that uploaded them."""

    _of: dict[str, tuple[str, int]] = field(default_factory=dict)
    """Digest -> key name and size in bytes."""
    _num: dict[str, int] = field(default_factory=dict)
    _bytes: dict[str, int] = field(default_factory=dict)

    def put(self, digest: str, key_name: str, num_bytes: int) -> None:
        self._drop(digest)
        self._of[digest] = key_name, num_bytes
        self._num[key_name] = self.num(key_name) + 1
        self._bytes[key_name] = self.num_bytes(key_name) + num_bytes

    def keep(self, digests: Container[str]) -> None:
        """Drop all entries except `digests`. The others have been deleted or referenced."""
        for digest in [digest for digest in self._of if digest not in digests]:
            self._drop(digest)

    def num(self, key_name: str) -> int:
        return self._num.get(key_name, 0)

    def num_bytes(self, key_name: str) -> int:
        return self._bytes.get(key_name, 0)

    def _drop(self, digest: str) -> None:
        found = self._of.pop(digest, None)
        if found is None:
            return
        key_name, num_bytes = found
        self._num[key_name] -= 1
        self._bytes[key_name] -= num_bytes
        if not self._num[key_name]:
            del self._num[key_name], self._bytes[key_name]


@dataclass
class OfferRates:
    """Per-client offer rate limiter, with a one-minute window that starts at the first offer."""

    per_minute_max: int
    _counted: dict[Owner, tuple[float, int]] = field(default_factory=dict)

    def count(self, owner: Owner, now: float) -> float:
        """Count an offer. Return 0 if it is allowed, or else the seconds to wait."""
        begun, num = self._counted.get(owner, (now, 0))
        if now - begun >= MINUTE_SECONDS:
            begun, num = now, 0
        if num >= self.per_minute_max:
            return begun + MINUTE_SECONDS - now
        self._counted[owner] = begun, num + 1
        return 0.0

    def forget(self, now: float) -> None:
        """Drop expired windows."""
        self._counted = {who: one for who, one in self._counted.items() if now - one[0] < MINUTE_SECONDS}
