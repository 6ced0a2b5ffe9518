"""Let a moved, promoted or restored database take over the bucket of its run."""

from __future__ import annotations

from contextlib import closing
from typing import NamedTuple

from isles.brokers.store.errors import IndexBehindError, IndexMismatchError
from isles.brokers.store.shared import SharedStore
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.ops.audit.lost_blobs import compare
from isles.proto.errors import StoreError


class Adopted(NamedTuple):
    blobs: BlobsUrl
    is_rolled_back: bool
    num_lost: int
    """Blobs that the index holds and the bucket lacks."""


def adopt_store(url: IndexUrl, blobs: BlobsUrl | None = None, *, may_roll_back: bool = False) -> Adopted:
    """Make an index the current one. It deletes nothing, and brokers keep all present objects for `orphan_seconds`.

    Raises IndexBehindError if work would be given up without `may_roll_back`, StoreError if the run could not resume
    after that, and StoreLockedError if a broker is using the index.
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
        found = compare(shared)
        if is_behind and found.needed:
            raise StoreError(
                f"Cannot roll back to the index {url}: {len(found.needed)} blobs that it needs to resume are no longer "
                f"in {claims.bucket.url}. Use a newer backup of the database, restore those objects, or restore a "
                "backup made with `isles store copy`. Nothing was changed."
            )
        shared.adopt()
        return Adopted(claims.bucket.url, is_behind, len(found.lost))
