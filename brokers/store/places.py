"""Open the store at a folder or an index URL, for commands that work on both."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from isles.brokers.store.blobs import FolderBlobs, MemoryBlobs
from isles.brokers.store.errors import SnapshotLostError, incomplete_copy
from isles.brokers.store.index import Index
from isles.brokers.store.sqlite.snapshot import SqliteSnapshot
from isles.brokers.store.store import BLOBS_NAME, INCOMPLETE, INDEX_NAME, Store
from isles.brokers.store.urls import IndexUrl, is_url
from isles.proto.errors import UsageError
lazy from isles.brokers.store.shared import SharedStore

QUERIES_MAX: Final = 5
"""Attempts of a query. Each needs another start of a broker to fail, since a running one keeps snapshots intact."""

type Place = Path | IndexUrl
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

    Reads raise SnapshotLostError if a stopped run's folder store is opened for writing meanwhile. `query_index` repeats
    them.
    """
    if isinstance(place, IndexUrl):
        with closing(SharedStore(place)) as shared, closing(shared.open(None)) as store:
            yield store
        return
    folder = store_of(place)
    blobs = FolderBlobs(folder / BLOBS_NAME) if (folder / BLOBS_NAME).is_dir() else MemoryBlobs()
    with closing(Store(SqliteSnapshot(folder / INDEX_NAME), blobs)) as store:
        yield store


def query_index[Result](place: Place, query: Callable[[Index], Result]) -> Result:
    """Run a query on a snapshot of the index, and again on a new one if a broker starts meanwhile."""
    for _ in range(QUERIES_MAX - 1):
        with suppress(SnapshotLostError), read_store(place) as store:
            return query(store.index)
    with read_store(place) as store:
        return query(store.index)


@contextmanager
def lock_store(place: Place) -> Iterator[Store]:
    """Open a stopped run's store for writing. Raises StoreLockedError if a broker is using it."""
    if isinstance(place, IndexUrl):
        with closing(SharedStore(place)) as shared, shared.hold() as store:
            yield store
    else:
        with closing(Store.open(place)) as store:
            yield store


def is_leased(url: IndexUrl) -> bool:
    """Return whether a process holds the lease of a shared store."""
    with closing(SharedStore(url)) as shared:
        return shared.lease().seconds_left > 0
