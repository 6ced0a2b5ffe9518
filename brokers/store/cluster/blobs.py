"""Blobs in S3. Chunks are collected in a local cache, and `finish` returns once S3 has the object.

S3 cannot check the lease, and a DELETE can arrive at any later time, for example from a broker that froze just after
its own check. Object names are therefore never reused: each upload gets `DIGEST.EPOCH.RANDOM`, and the index records
that name. A broker deletes only names that no later broker can refer to:

- those whose index entry it has deleted in a committed transaction;
- at start-up, those of earlier epochs that the index does not hold.
"""

from __future__ import annotations

import itertools
import queue
import re
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from isles.brokers.core.events import Bytes
from isles.brokers.store.blobs import DiskFullError, MissingBlobError
from isles.brokers.store.cluster.bucket import PART_BYTES, Bucket
from isles.brokers.store.cluster.cache import BlobCache
from isles.brokers.store.errors import StoreUnavailableError
from isles.proto.errors import ConfigError, PayloadError, StoreError
from isles.proto.messages import BlobRef

OWN_OBJECT: Final = re.compile(r"[0-9a-f]{64}\.(?P<epoch>[0-9]+)\.[0-9a-f]{16}")
RETRY_SECONDS: Final = 0.5
"""Pause after a failed request. There is at most one request per disk thread."""
COMMAND_TRIES_MAX: Final = 5
"""Tries of a command such as `isles replay`. A broker tries until it stops."""
CLOSE_SECONDS: Final = 3.0
"""Wait for queued deletions at shutdown. The next broker's sweep deletes the rest."""

_Result = TypeVar("_Result")


class S3Blobs:
    """A `BlobStore` whose calls wait during an outage of S3, so that no blob is wrongly reported as lost."""

    def __init__(
        self,
        bucket: Bucket,
        cache: BlobCache,
        objects: dict[str, list[str]],
        *,
        epoch: int,
        has_lease: Callable[[], bool],
        is_patient: bool,
    ) -> None:
        """`objects` is `PostgresIndex.objects`. Unless `is_patient`, a lasting outage raises its error."""
        self._bucket = bucket
        self._cache = cache
        self._objects = objects
        self._epoch = epoch
        self._has_lease = has_lease
        self._is_patient = is_patient
        self._failures: dict[int, str] = {}
        """Thread -> the failure of the request that it is repeating."""
        self._is_interrupted = threading.Event()
        self._fetches = itertools.count(-1, -1)
        """Transfer numbers for filling the cache. Those of uploads are not negative."""
        self._doomed: queue.SimpleQueue[Callable[[], list[str]] | None] = queue.SimpleQueue()
        self._deleter = threading.Thread(target=self._delete_doomed, name="s3-delete", daemon=True)
        self._deleter.start()

    @property
    def outage(self) -> str:
        return next(iter(self._failures.copy().values()), "")

    def interrupt(self) -> None:
        self._is_interrupted.set()

    def write(self, transfer: int, offset: int, payload: Bytes, *, size_bytes: int = 0) -> None:
        self._cache.write(transfer, offset, payload, size_bytes=size_bytes)

    def finish(self, transfer: int, blob: BlobRef) -> None:
        self._cache.delete(blob.digest)  # or another thread could evict the file during the upload
        self._cache.finish(transfer, blob)
        name = f"{blob.digest}.{self._epoch}.{secrets.token_hex(8)}"
        self._retry(partial(self._put, name, blob))
        self._objects[blob.digest] = [*self._objects.get(blob.digest, ()), name]
        self._cache.touch(blob)

    def _put(self, name: str, blob: BlobRef) -> None:
        path = self._cache.folder / blob.digest
        if not path.exists():
            raise PayloadError(f"Blob {blob.digest[:12]} was deleted from the broker's cache. Send it again.")
        self._bucket.put(name, path, blob.size_bytes)

    def abandon(self, transfer: int) -> None:
        self._cache.abandon(transfer)

    def read(self, blob: BlobRef, offset: int, num_bytes: int) -> bytes:
        data = self._read_cached(blob, offset, num_bytes)
        if data is None and offset == 0:
            try:
                self._fetch(blob)
            except DiskFullError:
                if not self._is_patient:  # a broker's clients verify the digest themselves
                    raise StoreError(f"The disk under {self._cache.folder} is full. Set TMPDIR to another.") from None
            data = self._read_cached(blob, offset, num_bytes)
        return self._read_remote(blob, offset, num_bytes) if data is None else data

    def _read_cached(self, blob: BlobRef, offset: int, num_bytes: int) -> bytes | None:
        try:
            data = self._cache.read(blob, offset, num_bytes)
        except (MissingBlobError, PayloadError):
            self._cache.delete(blob.digest)
            return None
        if offset == 0:
            self._cache.touch(blob)
        return data

    def _read_remote(self, blob: BlobRef, offset: int, num_bytes: int) -> bytes:
        names = self._objects.get(blob.digest)
        data = self._retry(partial(self._bucket.read, names[-1], offset, num_bytes)) if names else None
        if data is None:
            raise MissingBlobError(f"blob {blob.digest[:12]} is not in the store")
        if len(data) != num_bytes:
            raise PayloadError(f"blob {blob.digest[:12]} in {self._bucket.url} ends before byte {offset + num_bytes}")
        return data

    def _fetch(self, blob: BlobRef) -> None:
        """Download a blob into the cache and verify it."""
        transfer = next(self._fetches)
        try:
            for offset in range(0, max(1, blob.size_bytes), PART_BYTES):
                data = self._read_remote(blob, offset, min(PART_BYTES, blob.size_bytes - offset))
                self._cache.write(transfer, offset, data)
            self._cache.finish(transfer, blob)
        except PayloadError as error:
            raise PayloadError(f"blob {blob.digest[:12]} in {self._bucket.url} is damaged") from error
        finally:
            self._cache.abandon(transfer)

    def mark_suspect(self, digest: str) -> None:
        self._cache.mark_suspect(digest)

    def delete(self, digest: str) -> None:
        self._cache.delete(digest)
        self._doomed.put(self._objects.pop(digest, []).copy)

    def sweep(self, known: set[str]) -> tuple[int, int]:
        """Start deleting orphaned objects and return (0, 0). Listing a bucket is too slow for a takeover to wait."""
        self._cache.close()
        for digest in self._objects.keys() - known:
            self.delete(digest)
        self._doomed.put(partial(self._orphans, set(itertools.chain(*self._objects.values()))))
        return 0, 0

    def _orphans(self, kept: set[str]) -> list[str]:
        found = (OWN_OBJECT.fullmatch(name) for name in self._bucket.names() if name not in kept)
        return [match[0] for match in found if match and int(match["epoch"]) < self._epoch]

    def _delete_doomed(self) -> None:
        is_open = True
        while is_open:
            batch = [self._doomed.get(), *(self._doomed.get() for _ in range(self._doomed.qsize()))]
            is_open = None not in batch
            with suppress(StoreError, ConfigError):  # left to the next sweep
                if names := [name for find in batch if find for name in self._retry(find)]:
                    self._retry(partial(self._delete_objects, names))

    def _delete_objects(self, names: list[str]) -> None:
        if self._has_lease():
            self._bucket.delete(names)

    def _retry(self, request: Callable[[], _Result]) -> _Result:
        thread, num_tries = threading.get_ident(), 0
        try:
            while not self._is_interrupted.is_set():
                try:
                    return request()
                except (StoreUnavailableError, ConfigError) as error:
                    num_tries += 1
                    if not self._is_patient and (num_tries == COMMAND_TRIES_MAX or isinstance(error, ConfigError)):
                        raise
                    self._failures[thread] = str(error)
                self._is_interrupted.wait(RETRY_SECONDS)
        finally:
            self._failures.pop(thread, None)
        raise StoreUnavailableError(f"The blob store {self._bucket.url} is being closed.")

    def free_bytes(self) -> int:
        return self._cache.free_bytes()

    def close(self) -> None:
        self._doomed.put(None)
        if not self._is_interrupted.is_set():
            self._deleter.join(CLOSE_SECONDS)
        self.interrupt()
        self._cache.remove()
