"""Blobs in S3. Chunks are collected in a local cache, and `finish` returns once S3 has the object.

S3 cannot check the lease, and a DELETE can arrive at any later time, for example from a broker that froze just after
its own check. Object names are therefore never reused: each upload gets `DIGEST.EPOCH.RANDOM`, and the index records
that name. A broker deletes only names that no later broker can refer to:

- those whose index entry it has deleted in a committed transaction;
- after a delay, those of earlier epochs that the index does not hold.

Both rules need the index to be the current one, which `claims` establishes.
"""

import itertools
import secrets
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

import tenacity

from isles.brokers.base.events import Bytes
from isles.brokers.store.blobs import DiskFullError, MissingBlobError
from isles.brokers.store.cluster.bucket import PART_BYTES, Bucket
from isles.brokers.store.cluster.cache import BlobCache
from isles.brokers.store.cluster.upkeep import Upkeep
from isles.brokers.store.condition import BucketCondition, Survey
from isles.brokers.store.errors import BUCKET_ERRORS, BucketUnavailableError, StoreUnavailableError
from isles.proto.errors import PayloadError, StoreError
from isles.proto.messages import BlobRef

RETRY_SECONDS: Final = 0.5
"""Pause after a failed request. There is at most one request per disk thread."""
COMMAND_TRIES_MAX: Final = 5
"""Tries of a command such as `isles replay`. A broker tries until it stops."""
CLOSE_SECONDS: Final = 3.0
"""Wait for queued deletions at shutdown. A later sweep deletes the rest."""
CLAIM_SECONDS: Final = 10.0
"""Wait of an upload for the claim on the bucket, after which S3 counts as unavailable."""


class S3Blobs:
    """A `BlobStore` whose calls wait during an outage of S3, so that no blob is wrongly reported as lost."""

    def __init__(
        self,
        bucket: Bucket,
        cache: BlobCache,
        objects: dict[str, list[str]],
        *,
        epoch: int,
        upkeep: Upkeep | None,
        is_patient: bool,
    ) -> None:
        """`objects` is `PostgresIndex.objects`. Without `upkeep`, nothing is uploaded or deleted.

        Unless `is_patient`, a lasting outage raises its error.
        """
        self._bucket = bucket
        self._cache = cache
        self._objects = objects
        self._epoch = epoch
        self._upkeep = upkeep
        self._is_patient = is_patient
        self._failures: dict[int, str] = {}
        """Thread -> the failure of the request that it is repeating."""
        self._is_interrupted = threading.Event()
        self._fetches = itertools.count(-1, -1)
        """Transfer numbers for filling the cache. Those of uploads are not negative."""

    @property
    def condition(self) -> BucketCondition:
        condition = BucketCondition() if self._upkeep is None else self._upkeep.condition
        return condition._replace(outage=condition.outage or next(iter(self._failures.copy().values()), ""))

    def check(self, timeout_seconds: float = 0.0) -> None:
        if self._upkeep is not None:
            self._upkeep.check(timeout_seconds)

    def take_survey(self) -> Survey | None:
        return None if self._upkeep is None else self._upkeep.take_survey()

    def interrupt(self) -> None:
        self._is_interrupted.set()

    def write(self, transfer: int, offset: int, payload: Bytes, *, size_bytes: int = 0) -> None:
        self._cache.write(transfer, offset, payload, size_bytes=size_bytes)

    def finish(self, transfer: int, blob: BlobRef) -> None:
        self._cache.delete(blob.digest)  # or another thread could evict the file during the upload
        self._cache.finish(transfer, blob)
        name = f"{blob.digest}.{self._epoch}.{secrets.token_hex(8)}"
        if self._upkeep is None:
            raise StoreError(f"The blob store {self._bucket.url} was opened read-only.")
        self._retry(partial(self._upkeep.require_claim, CLAIM_SECONDS))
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
        except MissingBlobError, PayloadError:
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
        if self._upkeep is not None:
            self._upkeep.delete(digest)

    def sweep(self, known: set[str]) -> tuple[int, int]:
        """Start looking for orphans and return (0, 0). Listing a bucket is too slow for a takeover to wait."""
        self._cache.close()
        if self._upkeep is not None:
            self._upkeep.start_surveys()
        return 0, 0

    def _retry[Result](self, request: Callable[[], Result]) -> Result:
        thread = threading.get_ident()
        retrying = tenacity.Retrying(
            sleep=self._is_interrupted.wait,  # type: ignore[arg-type]  # its result is ignored
            wait=tenacity.wait_fixed(RETRY_SECONDS),
            stop=tenacity.stop_never if self._is_patient else tenacity.stop_after_attempt(COMMAND_TRIES_MAX),
            retry=tenacity.retry_if_exception_type(BUCKET_ERRORS if self._is_patient else BucketUnavailableError),
            before=self._check_open,
            after=lambda state: self._failures.update({thread: str(state.outcome and state.outcome.exception())}),
            reraise=True,
        )
        try:
            return retrying(request)
        finally:
            self._failures.pop(thread, None)

    def _check_open(self, _: tenacity.RetryCallState) -> None:
        if self._is_interrupted.is_set():
            raise StoreUnavailableError(f"The blob store {self._bucket.url} is being closed.")

    def free_bytes(self) -> int:
        return self._cache.free_bytes()

    def close(self) -> None:
        self.interrupt()
        if self._upkeep is not None:
            self._upkeep.close(CLOSE_SECONDS)
        self._cache.remove()
