"""Open the store at a folder or an index URL, for commands that work on both."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TypeAlias

from isles.brokers.store.blobs import FolderBlobs, MemoryBlobs
from isles.brokers.store.errors import incomplete_copy
from isles.brokers.store.sqlite.snapshot import SqliteSnapshot
from isles.brokers.store.store import BLOBS_NAME, INCOMPLETE, INDEX_NAME, Store
from isles.brokers.store.urls import IndexUrl, is_url
from isles.proto.errors import UsageError

Place: TypeAlias = Path | IndexUrl
"""A run folder, a store folder or the index of a shared store."""


def parse_place(text: str) -> Place:
    """Parse a folder or an index URL. Raises ConfigError for any other URL."""
    return IndexUrl.parse(text) if is_url(text) else Path(text)


def find_store(run: Path) -> Path | None:
    """Like `store_of`, but return None if there is no store. Raises UsageError for an incomplete copy."""
    for folder in (run / "store", run):
        if (folder / INDEX_NAME).is_file():
            return folder
        if (folder / INCOMPLETE).exists():
            raise incomplete_copy(folder)
    return None


def store_of(run: Path) -> Path:
    """Return the store of a run folder, or `run` itself if it is a store. Raises UsageError if it is neither."""
    if store := find_store(run):
        return store
    raise UsageError(
        f"{run} is not a run folder: it has no store. Pass the --run-dir of `isles up`, or a broker's --store or "
        "--index."
    )


@contextmanager
def read_store(place: Place) -> Iterator[Store]:
    """Open a snapshot of the index, with the blobs for reading. A live broker may delete blobs meanwhile.

    Reads raise SnapshotLostError if a stopped run's folder store is opened for writing meanwhile.
    """
    if isinstance(place, IndexUrl):
        from isles.brokers.store.shared import SharedStore

        with closing(SharedStore(place)) as shared, closing(shared.open(None)) as store:
            yield store
        return
    folder = store_of(place)
    blobs = FolderBlobs(folder / BLOBS_NAME) if (folder / BLOBS_NAME).is_dir() else MemoryBlobs()
    with closing(Store(SqliteSnapshot(folder / INDEX_NAME), blobs)) as store:
        yield store


@contextmanager
def lock_store(place: Place) -> Iterator[Store]:
    """Open a stopped run's store for writing. Raises StoreLockedError if a broker is using it."""
    if isinstance(place, IndexUrl):
        from isles.brokers.store.shared import SharedStore

        with closing(SharedStore(place)) as shared, shared.hold() as store:
            yield store
    else:
        with closing(Store.open(place)) as store:
            yield store


def is_leased(url: IndexUrl) -> bool:
    """Return whether a process holds the lease of a shared store."""
    from isles.brokers.store.shared import SharedStore

    with closing(SharedStore(url)) as shared:
        return shared.lease().seconds_left > 0
