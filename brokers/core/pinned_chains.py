"""Keep the blobs that a slow client has yet to download, even if their versions are pruned. Pure; not persisted.

Each session pins at most one update chain per fragment, that of its last VERSION or NEW_VERSION. It also pins the
updates that are committed meanwhile, up to a limit, so that its next request does not start from a checkpoint again.
"""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field

from isles.brokers.core.retention import UPDATES_MAX
from isles.proto.messages import BlobRef, VersionReply


@dataclass
class _Pin:
    reply: VersionReply
    asked_at: float
    later: list[BlobRef] = field(default_factory=list)
    """The updates after the reply's head; empty once they have exceeded the limit."""
    later_bytes: int = 0


class PinnedChains:
    """The pins of all sessions."""

    def __init__(self) -> None:
        self._pins: dict[int, dict[str, _Pin]] = {}
        """Fragment -> session -> pin."""

    def pin(
        self, session: str, base_version: int | None, reply: VersionReply, damaged: AbstractSet[str], now: float
    ) -> VersionReply:
        """Replace a session's pin. Return `reply`, or a smaller download from the updates that it had pinned."""
        head = reply.head
        pins = self._pins.setdefault(head.fragment, {})
        old = pins.pop(session, None)
        if old is not None and base_version is not None and reply.snapshot is not None:
            # A repeated request starts before the old head, so it needs the old reply's updates too.
            updates = (*old.reply.updates, *old.later)[base_version - head.version :][:UPDATES_MAX]
            is_whole = old.reply.head.version + len(old.later) == head.version == base_version + len(updates)
            is_intact = damaged.isdisjoint(blob.digest for blob in updates)
            if is_whole and is_intact and _num_bytes(updates) < _num_bytes(_blobs(reply)):
                reply = reply.changed(snapshot=None, updates=updates)
        if _blobs(reply):
            pins[session] = _Pin(reply.changed(head=head.changed(recipe=None)), now)
        return reply

    def follow(self, session: str, held_version: int, announced: VersionReply, now: float) -> None:
        """Pin an announced version instead of a chain that the session has finished. It may never ask again."""
        pins = self._pins.setdefault(announced.head.fragment, {})
        if session not in pins or pins[session].reply.head.version <= held_version:
            pins[session] = _Pin(announced, now)

    def extend(self, fragment: int, update: BlobRef, bytes_max: int) -> None:
        """Add a new version's update to a fragment's pins. Beyond `bytes_max`, a checkpoint serves as well."""
        for pin in self._pins.get(fragment, {}).values():
            pin.later.append(update)
            pin.later_bytes += update.size_bytes
            if pin.later_bytes > bytes_max:
                pin.later.clear()

    def drop_idle(self, asked_before: float, is_reading: Callable[[str], bool]) -> None:
        """Drop the pins from before the given time, unless their session may still be downloading."""
        for pins in self._pins.values():
            for session in [one for one, pin in pins.items() if pin.asked_at < asked_before and not is_reading(one)]:
                del pins[session]

    def clear(self) -> None:
        self._pins.clear()

    def digests(self) -> set[str]:
        pins = (pin for by_session in self._pins.values() for pin in by_session.values())
        return {blob.digest for pin in pins for blob in (*_blobs(pin.reply), *pin.later)}


def _blobs(reply: VersionReply) -> tuple[BlobRef, ...]:
    parameters = reply.snapshot.parameters if reply.snapshot else None
    return (parameters, *reply.updates) if parameters else reply.updates


def _num_bytes(blobs: tuple[BlobRef, ...]) -> int:
    return sum(blob.size_bytes for blob in blobs)
