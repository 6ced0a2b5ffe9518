"""LRU index of the blobs cached on a relay's disk. Pure.

Blobs are content-addressed, so an old or incomplete cache is still valid.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from isles.proto.messages import BlobRef


@dataclass
class Cache:
    """Cached blobs, least recently used first."""

    bytes_max: int
    num_bytes: int = 0
    _blobs: dict[str, BlobRef] = field(default_factory=dict)

    def put(self, blob: BlobRef) -> None:
        """Add a blob that is on disk as the most recently used."""
        self.drop(blob.digest)
        self._blobs[blob.digest] = blob
        self.num_bytes += blob.size_bytes

    def use(self, digest: str) -> BlobRef | None:
        """Return a cached blob, if present, and mark it as the most recently used."""
        blob = self._blobs.pop(digest, None)
        if blob is not None:
            self._blobs[digest] = blob
        return blob

    def holds(self, digest: str) -> bool:
        return digest in self._blobs

    def drop(self, digest: str) -> BlobRef | None:
        """Remove and return a blob's entry, if present."""
        blob = self._blobs.pop(digest, None)
        if blob is not None:
            self.num_bytes -= blob.size_bytes
        return blob

    def evict(self, is_pinned: Callable[[str], bool], num_bytes: int = 0) -> list[BlobRef]:
        """Remove and return unpinned blobs until `num_bytes` more fit."""
        return self.shrink(is_pinned, self.num_bytes + num_bytes - self.bytes_max)

    def shrink(self, is_pinned: Callable[[str], bool], num_bytes: int) -> list[BlobRef]:
        """Remove and return at least `num_bytes` of unpinned blobs, or all of them if there are fewer."""
        evicted: list[BlobRef] = []
        for blob in self._blobs.values() if num_bytes > 0 else ():
            if num_bytes <= 0:
                break
            if not is_pinned(blob.digest):
                evicted.append(blob)
                num_bytes -= blob.size_bytes
        for blob in evicted:
            self.drop(blob.digest)
        return evicted

    def clear(self, is_pinned: Callable[[str], bool]) -> list[BlobRef]:
        """Remove and return all unpinned blobs."""
        return self.shrink(is_pinned, self.num_bytes)
