"""Cache misses that are being fetched from the home broker. Pure.

    queued      waiting for capacity, since fetches are buffered in memory
    fetching    being downloaded on a link
    writing     being written to disk

Requests for the same blob share one fetch and are served once it is on disk.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, Literal

from isles.proto.messages import BlobRef, Fetch

REFETCHES_MAX: Final = 3
"""Refetches of a blob corrupted in the cache before clients get an error. Bounds the traffic a bad disk causes."""
DAMAGED_MAX: Final = 1024
"""Maximum number of damaged digests to track."""
FETCHING_MAX: Final = 16
"""Concurrent fetches per link, below the home broker's per-client limit."""


@dataclass(eq=False)
class PendingFetch:
    """A blob to fetch from the home broker, and the clients waiting for it."""

    blob: BlobRef
    stage: Literal["queued", "fetching", "writing"] = "queued"
    link: int = 0
    transfer: int = 0
    """Transfer number of the disk write."""
    requesters: dict[tuple[str, int], Fetch] = field(default_factory=dict)
    """Session and number of the transfer -> the newest FETCH."""


@dataclass
class PendingFetches:
    """Pending fetches, in order of first request."""

    bytes_max: int
    """Limit on the bytes being fetched at once. A single blob may exceed it."""
    first_transfer: int
    _pending: dict[tuple[str, int], PendingFetch] = field(default_factory=dict)
    """Keyed by digest and requested size, so that a wrong size affects only its requester."""
    _transfers: dict[int, PendingFetch] = field(default_factory=dict)
    _num_asked: Counter[str] = field(default_factory=Counter)
    """Session -> number of waiting FETCH requests."""
    _damaged: dict[str, int] = field(default_factory=dict)
    """Digest -> times found damaged in the cache, oldest first."""
    _num_written: int = 0

    def ask(self, session: str, fetch: Fetch, blob: BlobRef) -> None:
        """Register a request for a blob. A repeated FETCH replaces the earlier one."""
        pending = self._pending.setdefault((blob.digest, blob.size_bytes), PendingFetch(blob))
        self._num_asked[session] += (session, fetch.transfer) not in pending.requesters
        pending.requesters[session, fetch.transfer] = fetch

    def adopt(self, blob: BlobRef, link: int) -> None:
        """Register a download that the home broker has begun on a link, so that requests for the blob wait for it."""
        pending = self._pending.setdefault((blob.digest, blob.size_bytes), PendingFetch(blob))
        if pending.stage == "queued":
            pending.stage, pending.link = "fetching", link

    def num_asked(self, session: str) -> int:
        """Count a session's waiting FETCH requests."""
        return self._num_asked[session]

    def take_next(self, num_links: int) -> tuple[PendingFetch, int] | None:
        """Start the next fetch if there is capacity, and return it with the least loaded link."""
        # A client runs one fetch per digest, so requests with different sizes are serialised.
        digests = {pending.blob.digest for pending in self._in_flight()}
        queued = next(
            (one for one in self._pending.values() if one.stage == "queued" and one.blob.digest not in digests), None
        )
        if queued is None:
            return None
        loads = [
            [pending.blob.size_bytes for pending in self._in_flight() if pending.link == link]
            for link in range(num_links)
        ]
        link = min(range(num_links), key=lambda number: (sum(loads[number]), len(loads[number]), number))
        num_bytes = sum(pending.blob.size_bytes for pending in self._in_flight())
        if len(loads[link]) >= FETCHING_MAX or (num_bytes and num_bytes + queued.blob.size_bytes > self.bytes_max):
            return None
        queued.stage, queued.link = "fetching", link
        return queued, link

    def _in_flight(self) -> Iterator[PendingFetch]:
        return (pending for pending in self._pending.values() if pending.stage != "queued")

    def fetched(self, blob: BlobRef) -> PendingFetch | None:
        """Move a downloaded blob to the `writing` stage and assign its transfer number."""
        pending = self._pending.get((blob.digest, blob.size_bytes))
        if pending is None or pending.stage == "writing":  # it was also pushed
            return None
        self._num_written += 1
        pending.stage, pending.transfer = "writing", self.first_transfer + self._num_written
        self._transfers[pending.transfer] = pending
        return pending

    def written(self, transfer: int) -> PendingFetch | None:
        """Remove and return the fetch whose disk write has finished or failed."""
        pending = self._transfers.pop(transfer, None)
        return None if pending is None else self._end(pending)

    def failed(self, blob: BlobRef) -> PendingFetch | None:
        """Remove and return a fetch that failed upstream."""
        pending = self._pending.get((blob.digest, blob.size_bytes))
        return None if pending is None or pending.stage == "writing" else self._end(pending)

    def _end(self, pending: PendingFetch) -> PendingFetch:
        del self._pending[pending.blob.digest, pending.blob.size_bytes]
        for session, _ in pending.requesters:
            self._forget(session)
        return pending

    def drop_session(self, token: str) -> None:
        """Drop a session's requests. Fetches already in flight continue."""
        for place, pending in list(self._pending.items()):
            for requester in [requester for requester in pending.requesters if requester[0] == token]:
                del pending.requesters[requester]
                self._forget(token)
            if not pending.requesters and pending.stage == "queued":
                del self._pending[place]

    def _forget(self, session: str) -> None:
        self._num_asked[session] -= 1
        if not self._num_asked[session]:
            del self._num_asked[session]

    def exceeds_refetch_limit(self, digest: str) -> bool:
        """Count one corruption of a blob and return whether it has exceeded the refetch limit."""
        self._damaged[digest] = self._damaged.pop(digest, 0) + 1
        if len(self._damaged) > DAMAGED_MAX:
            del self._damaged[next(iter(self._damaged))]
        return self._damaged[digest] > REFETCHES_MAX
