"""Background work of the lease's holder on the bucket: renew its claim, delete objects, and compare the listing.

No other code deletes blobs, and every batch of deletions follows a renewal of the claim.
"""

import itertools
import math
import queue
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Final

from isles.brokers.store.cluster.bucket import MARKER, BlobObject, blob_objects, epoch_of
from isles.brokers.store.cluster.claims import SKEW_SECONDS, Claims, Holder, OwnClaim
from isles.brokers.store.condition import BucketCondition, Survey
from isles.brokers.store.errors import BUCKET_ERRORS, BucketRefusedError, BucketUnavailableError
from isles.proto.errors import StoreError

PAUSE_SECONDS: Final = 1.0
"""Minimum interval between renewals of the claim. An index that lacks only this much work can pass as current."""
IDLE_SECONDS: Final = 10.0
"""Maximum interval, so that an idle run also outdates its clones and notices an outage."""
SURVEY_SECONDS: Final = 3600.0
"""Interval between listings of the bucket."""
DELETIONS_MAX: Final = 1000
"""Objects per request, which is the limit of S3."""
DELETE_TRIES: Final = 3
"""Failures in a row after which deletions count as refused even though the server did not say so."""
PROBE: Final = "isles-delete-test"
"""A name without an object. Deleting it tests the permission."""


class Upkeep:
    """A thread that runs while a store is open for writing. Its methods are thread-safe."""

    def __init__(
        self,
        claims: Claims,
        holder: Holder,
        objects: dict[str, list[str]],
        news: threading.Event,
        orphan_seconds: float,
    ) -> None:
        """Start the thread. `objects` and `news` are those of the `PostgresIndex`."""
        self._claims = claims
        self._bucket = claims.bucket
        self._own = OwnClaim(claims, holder)
        self._epoch = holder.epoch
        self._objects = objects
        self._news = news
        self._orphan_seconds = orphan_seconds
        self._released: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._due: dict[str, None] = {}
        """Names to delete, in order."""
        self._held: set[str] = set()
        """Names of pruned blobs that wait for the delay of an inherited bucket."""
        self._others = {PROBE}
        """Names to delete that are not blobs."""
        self._surveys: queue.SimpleQueue[Survey] = queue.SimpleQueue()
        self._survey_unix = math.inf
        self._outage: Exception | None = None
        self._failure: StoreError | None = None
        self._deletes_refused = ""
        self._num_failed_deletes = 0
        self._has_tried = threading.Event()
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._work, name="s3-upkeep", daemon=True)
        self._thread.start()

    @property
    def condition(self) -> BucketCondition:
        num_waiting = len(self._due) + self._released.qsize()
        return BucketCondition(str(self._outage or ""), self._deletes_refused, num_waiting, self._own.is_published)

    def check(self, timeout_seconds: float = 0.0) -> None:
        """Raise the error that ended the thread, if any, after waiting for its first attempt to claim the bucket."""
        self._has_tried.wait(timeout_seconds)
        if self._failure is not None:
            raise self._failure

    def require_claim(self, timeout_seconds: float) -> None:
        """Raise the reason why the bucket has not been claimed yet, if so."""
        if not self._own.is_published:
            self.check(timeout_seconds)
        if not self._own.is_published:
            text = f"The blob store {self._bucket.url} is unavailable (no reply). Check the server and the network."
            raise (self._outage or BucketUnavailableError(text)).with_traceback(None)

    def delete(self, digest: str) -> None:
        """Queue the objects of a blob whose removal from the index has been committed."""
        for name in self._objects.get(digest, ()):
            self._released.put(name)
        self._objects.pop(digest, None)  # only now, so that a survey does not take them for orphans
        self._news.set()

    def start_surveys(self) -> None:
        self._survey_unix = 0.0
        self._news.set()

    def take_survey(self) -> Survey | None:
        return None if self._surveys.empty() else self._surveys.get()

    def close(self, timeout_seconds: float) -> None:
        """Renew the claim and delete a last time. Deletions that do not finish leave orphans."""
        self._is_closing.set()
        self._news.set()
        self._thread.join(0.0 if self._outage else timeout_seconds)

    def _work(self) -> None:
        is_last = False
        while not is_last and self._failure is None:
            self._news.clear()
            is_last = self._is_closing.is_set()
            try:
                self._renew_and_delete()
                if time.time() >= self._survey_unix:
                    self._survey()
                    if is_last and self._due:
                        self._renew_and_delete()
                self._outage = None
            except BUCKET_ERRORS as error:
                self._outage = error
                self._news.set()
            except StoreError as error:
                self._failure = error
            except Exception as error:  # noqa: BLE001 - passed to the main thread, which must not serve without this one
                self._failure = StoreError(f"The upkeep of {self._bucket.url} failed ({error!r}). Restart the broker.")
            self._has_tried.set()
            if not self._is_closing.wait(PAUSE_SECONDS):
                self._news.wait(IDLE_SECONDS)

    # ------------------------------------------------------------------------------------------------------- deletions

    def _take_released(self) -> None:
        for _ in range(self._released.qsize()):
            self._due[self._released.get()] = None

    def _renew_and_delete(self) -> None:
        self._take_released()
        self._others.update(self._own.advance())
        self._has_tried.set()
        if (history := self._own.history).is_inherited:
            for name in [name for name in self._due if epoch_of(name) < history.sweep_epoch]:
                self._held.add(name)
                del self._due[name]
        while self._due or self._others:
            batch = list(itertools.islice(itertools.chain(self._due, self._others), DELETIONS_MAX))
            if not self._delete(batch):
                return
            self._others.difference_update(batch)
            for name in batch:
                self._due.pop(name, None)

    def _delete(self, names: Sequence[str]) -> bool:
        try:
            self._bucket.delete(names)
        except BUCKET_ERRORS as error:
            self._num_failed_deletes += 1
            if isinstance(error, BucketRefusedError) or self._num_failed_deletes >= DELETE_TRIES:
                self._deletes_refused = (
                    f"S3 does not delete objects in {self._bucket.url} ({error.cause}), so the bucket grows without "
                    "limit. Allow the broker's key or role to delete below that prefix, and remove any object lock."
                )
            return False
        self._num_failed_deletes, self._deletes_refused = 0, ""
        return True

    # --------------------------------------------------------------------------------------------------------- surveys

    def _survey(self) -> None:
        before, listing, after = self._objects.copy(), self._bucket.listing(), self._objects.copy()
        self._take_released()
        if MARKER not in listing:
            self._bucket.check()
            self._bucket.mark()
        missing = {
            digest for digest, names in after.items() if names[-1] not in listing and names == before.get(digest)
        }
        known = set(self._due).union(*before.values(), *after.values())
        orphans = {one.name: one for one in blob_objects(listing) if one.epoch < self._epoch and one.name not in known}
        swept = self._sweep(orphans)
        kept = [one for name, one in orphans.items() if name not in self._due and name not in self._held]
        sizes = [sum(one.size_bytes for one in some) for some in (kept, swept)]
        self._surveys.put(Survey(frozenset(missing), len(kept), sizes[0], len(swept), sizes[1]))
        due_unix = self._own.history.sweep_unix + self._orphan_seconds
        is_waiting = bool(self._held or any(one.epoch >= self._own.history.unclaimed_epoch for one in kept))
        self._survey_unix = min(time.time() + SURVEY_SECONDS, due_unix if is_waiting else math.inf)

    def _sweep(self, orphans: Mapping[str, BlobObject]) -> list[BlobObject]:
        """Queue the orphans whose delay has passed, and start the delay of the others."""
        history = self._own.history
        old = [one for one in orphans.values() if one.epoch < history.sweep_epoch]
        if history.is_inherited and any(one.unix > history.sweep_unix + SKEW_SECONDS for one in old):
            raise self._claims.behind("a broker with another database is still adding objects")
        if time.time() < history.sweep_unix + self._orphan_seconds:
            return []
        swept = [one for one in old if one.name in self._held or one.epoch >= history.unclaimed_epoch]
        history.sweep_epoch, history.sweep_unix, history.is_inherited = self._epoch, time.time(), False
        self._due |= dict.fromkeys([*self._held, *(one.name for one in swept)])
        self._held.clear()
        self._news.set()
        return swept
