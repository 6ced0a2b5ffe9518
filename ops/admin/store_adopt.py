"""Let a moved, promoted or restored database take over the bucket of its run."""

import time
from contextlib import closing
from typing import Final, NamedTuple

from isles.brokers.store.errors import IndexBehindError, IndexMismatchError
from isles.brokers.store.shared import SharedStore
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.ops.audit.lost_blobs import compare
from isles.proto.errors import StoreError, StoreLockedError
from isles.proto.runtime.advice import advised
lazy from isles.brokers.store.cluster.claims import Claims

WATCH_SECONDS: Final = 20.0
"""Time for which the bucket must stay unchanged. An idle broker renews its claim every 11 seconds."""
POLL_SECONDS: Final = 1.0


class Adopted(NamedTuple):
    blobs: BlobsUrl
    is_rolled_back: bool
    num_lost: int
    """Blobs that the index holds and the bucket lacks."""


def adopt_store(url: IndexUrl, blobs: BlobsUrl | None = None, *, may_roll_back: bool = False) -> Adopted:
    """Make an index the current one. It deletes nothing, and brokers keep all present objects for `orphan_seconds`.

    Raises IndexBehindError if work would be given up without `may_roll_back`, StoreError if the run could not resume
    after that, and StoreLockedError if a broker is using the index or the bucket.
    """
    with closing(SharedStore(url, blobs)) as shared:
        claims, is_behind = shared.claims(), False
        claims.bucket.check()
        try:
            claims.check()
        except IndexBehindError:
            if not may_roll_back:
                raise
            is_behind = True
        except IndexMismatchError:
            pass  # another database, which is what the operator has stated
        if (lease := shared.lease()).seconds_left:
            raise shared.in_use(lease)
        _refuse_live_broker(claims)
        found = compare(shared)
        if is_behind and found.needed:
            raise StoreError(
                f"Cannot roll back to the index {url}: {len(found.needed)} blobs that it needs to resume are no "
                f"longer in {claims.bucket.url}. Use a newer backup of the database, restore those objects, or "
                f"restore a backup made with {advised('store', 'copy')}. Nothing was changed."
            )
        shared.adopt()
        return Adopted(claims.bucket.url, is_behind, len(found.lost))


def _refuse_live_broker(claims: Claims) -> None:
    """Watch the bucket for a broker of another database, whose lease this index cannot show."""
    claim = claims.newest()
    deadline = time.monotonic() + WATCH_SECONDS
    while time.monotonic() < deadline and claims.newest() == claim:
        time.sleep(POLL_SECONDS)
    if claims.newest() != claim:
        place = f" (at {', '.join(claim.database.hosts)})" if claim and claim.database.hosts else ""
        raise StoreLockedError(
            f"A broker with another database{place} is using {claims.bucket.url}, and adopting {claims.url} would "
            f"stop it. For an independent run beside it, use {advised('store', 'copy')}. To replace it, stop all its "
            "brokers first. Nothing was changed."
        )
