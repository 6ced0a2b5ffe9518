"""Read a run's version history: its record, versions and blobs.

A stopped run is read from its store, without locking or modifying it, so a broker may start meanwhile. A live run is
read through its broker, or from its index if a consistent snapshot is needed. A shared store is always read directly.
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol, cast

from isles.brokers.core import retention
from isles.brokers.core.ledger import REJECTED_COUNTER, run_record
from isles.brokers.store.blobs import MissingBlobError
from isles.brokers.store.errors import SnapshotLostError
from isles.brokers.store.index import DamagedEntryError, Index
from isles.brokers.store.local.lock import LOCK_NAME
from isles.brokers.store.places import QUERIES_MAX, Place, query_index, read_store, store_of
from isles.brokers.store.sqlite.snapshot import SqliteSnapshot
from isles.brokers.store.store import BLOBS_NAME, INDEX_NAME
from isles.brokers.store.urls import IndexUrl
from isles.ops.monitor.client import BrokerEndpoint, key_in
from isles.ops.run_dir import RunFolder
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import as_error
from isles.proto.errors import PayloadError, StoreError, UsageError
from isles.proto.messages import (
    AskHeads,
    AskHistory,
    AskStatus,
    BlobRef,
    Head,
    Heads,
    History,
    Message,
    Row,
    Status,
    VersionInfo,
)
from isles.proto.run.record import RunRecord
from isles.proto.runtime.digests import digest_of
from isles.proto.runtime.file_locks import is_locked

PAGE_VERSIONS_MAX: Final = 256
"""Maximum versions per request."""
PAGE_BYTES_MAX: Final = 4 << 20
"""Maximum size of the entries read from a store at once. Merge records grow with the number of learners."""
UNREADABLE: Final = (sqlite3.Error, DamagedEntryError, ValueError)
"""Exceptions raised when reading a damaged index entry."""
NO_RUN: Final = "has no run yet. Start a worker to create one."


class HistoryReader(Protocol):
    """Read-only access to a run's version history."""

    @property
    def place(self) -> str:
        """Store path or broker address, for messages."""

    @property
    def record(self) -> RunRecord:
        """The run record."""

    @property
    def num_rejected(self) -> int:
        """Contributions rejected since the run began."""

    def heads(self) -> tuple[Head, ...]:
        """Return the newest version of every fragment."""

    def rejected_rows(self) -> list[Row]:
        """Return the status of each learner and fragment whose last contribution was rejected, if available."""

    def rows(self) -> list[Row] | None:
        """Return the contribution status of every learner and fragment, or None if unavailable."""

    def versions(self, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        """Return contiguous versions starting at `first`. Raises PayloadError for a damaged entry."""

    def read(self, blob: BlobRef, *, bytes_max: int) -> bytes | bytearray:
        """Read a blob and verify its digest. Raises PayloadError if it is missing or damaged."""


class StoreHistoryReader:
    """Reads a run from a snapshot of its store, and from a newer one if a broker outdates that. Not thread-safe."""

    def __init__(self, place: Place) -> None:
        """Raises StoreError or UsageError if the store has no run."""
        self.place = str(place)
        self._source = place
        self._opened = ExitStack()
        try:
            self._renew()
            record = self._entry("the run record", run_record)
            if record is None:
                raise UsageError(f"The store {place} {NO_RUN}")
        except BaseException:
            self.close()
            raise
        self.record = record

    @property
    def num_rejected(self) -> int:
        return self._query(lambda index: index.counter(REJECTED_COUNTER))

    def heads(self) -> tuple[Head, ...]:
        return self._entry("the newest versions", retention.heads)

    def rejected_rows(self) -> list[Row]:
        return [row for row in self.rows() if row.state == "rejected"]

    def rows(self) -> list[Row]:
        return self._query(_rows)

    def heads_and_rows(self) -> tuple[tuple[Head, ...], list[Row]]:
        """Return both from the same snapshot."""
        return self._entry("the newest versions", lambda index: (retention.heads(index), _rows(index)))

    def versions(self, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        return self._query(lambda index: self._versions(index, fragment, first, num_max))

    def _versions(self, index: Index, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        try:
            return index.versions(fragment, first, num_max, PAGE_BYTES_MAX)
        except UNREADABLE:
            found: list[VersionInfo] = []
        # Retry one by one, to return the intact entries and identify the damaged one.
        for version in range(first, first + num_max):
            try:
                page = index.versions(fragment, version, 1, PAGE_BYTES_MAX)
            except UNREADABLE as error:
                if found:
                    return found
                raise PayloadError(
                    f"the entry of version {version} of fragment {fragment} in the index of {self.place} is damaged "
                    f"({type(error).__name__})"
                ) from error
            if not page or page[0].version != version:
                break
            found += page
        return found

    def read(self, blob: BlobRef, *, bytes_max: int) -> bytes:
        stored = self._query(lambda index: index.blob(blob.digest))
        if stored is None:
            raise PayloadError(f"blob {blob.digest[:12]} is not in the store {self.place}")
        if stored.size_bytes > bytes_max:
            raise PayloadError(f"blob {blob.digest[:12]} has {stored.size_bytes} bytes, expected at most {bytes_max}")
        try:
            return self._read_blob(stored)
        except PayloadError:
            self._renew()  # a newer snapshot shows the caller whether the blob was pruned
            raise

    def close(self) -> None:
        """Release the store. Idempotent."""
        self._opened.close()

    def _read_blob(self, blob: BlobRef) -> bytes:
        try:
            data = self._store.blobs.read(blob, 0, blob.size_bytes)
        except MissingBlobError as error:
            where = self._source if isinstance(self._source, IndexUrl) else self._source / BLOBS_NAME
            raise PayloadError(f"blob {blob.digest[:12]} is missing in {where}") from error
        if digest_of(data) != blob.digest:  # a broker reuses the files of pruned blobs
            raise PayloadError(f"blob {blob.digest[:12]} in {self.place} changed while it was read")
        return data

    def _renew(self) -> None:
        self._opened.close()
        self._store = self._opened.enter_context(read_store(self._source))

    def _query[Result](self, query: Callable[[Index], Result]) -> Result:
        for _ in range(QUERIES_MAX - 1):
            with suppress(SnapshotLostError):
                return query(self._store.index)
            self._renew()
        return query(self._store.index)

    def _entry[Result](self, what: str, read: Callable[[Index], Result]) -> Result:
        try:
            return self._query(read)
        except UNREADABLE as error:
            raise PayloadError(
                f"Cannot read {what} in the index of {self.place} ({type(error).__name__}). Restore the store from a "
                "backup; nothing in it was changed."
            ) from error


def _rows(index: Index) -> list[Row]:
    return [row.shown() for learner in index.learners() for row in index.rows_of(learner.learner)]


class BrokerHistoryReader:
    """Reads a live run through its broker. Not thread-safe."""

    def __init__(self, connection: Connection, address: str, timeout_seconds: float) -> None:
        """Wait for the broker. Raises UnreachableError on timeout, or UsageError if it has no run yet."""
        self.place = address
        self._connection = connection
        self._timeout_seconds = timeout_seconds
        record = connection.wait_for_welcome(timeout_seconds, address=address).welcome.run_record
        if record is None:
            raise UsageError(f"The broker at {address} {NO_RUN}")
        self.record = record

    @property
    def num_rejected(self) -> int:
        return self._ask(AskStatus(), Status).totals.rejected

    def heads(self) -> tuple[Head, ...]:
        return self._ask(AskHeads(), Heads).heads

    def rejected_rows(self) -> list[Row]:
        return []

    def rows(self) -> list[Row] | None:
        return None

    def versions(self, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        ask = AskHistory(fragment=fragment, first=first, num_max=min(num_max, PAGE_VERSIONS_MAX))
        return self._ask(ask, History).versions

    def read(self, blob: BlobRef, *, bytes_max: int) -> bytearray:
        return self._connection.fetch_and_wait(blob, self._timeout_seconds, bytes_max=bytes_max, address=self.place)

    def close(self) -> None:
        self._connection.close()

    def _ask[Reply: Message](self, message: Message, kind: type[Reply]) -> Reply:
        reply = self._connection.ask_and_wait(message, self._timeout_seconds, address=self.place)
        if isinstance(reply, kind):
            return reply
        raise PayloadError(f"the broker at {self.place} cannot answer {type(message).__name__}: {as_error(reply).text}")


@contextmanager
def open_history(
    run: Place | None, endpoint: BrokerEndpoint | None, timeout_seconds: float, key: Path | None = None
) -> Iterator[StoreHistoryReader | BrokerHistoryReader]:
    """Open the history of either a run folder or store (`run`), or a broker.

    If the folder's broker is running, it is queried using `key` or the folder's operator key. Raises UsageError if the
    folder has no run, or UnreachableError if the broker does not answer in time.
    """
    if (run is None) == (endpoint is None):
        raise UsageError("Pass either a run folder or a broker (--broker ADDRESS).")
    reader = (
        _ask_broker(endpoint, timeout_seconds)
        if endpoint is not None
        else _open_place(run or Path(), timeout_seconds, key)
    )
    try:
        yield reader
    finally:
        reader.close()


@contextmanager
def index_snapshot(run: Place) -> Iterator[StoreHistoryReader]:
    """Open a consistent snapshot of a run's index, even while a broker is writing.

    It does not block the broker. Raises UsageError if there is no store or its index cannot be read.
    """
    with closing(StoreHistoryReader(run if isinstance(run, IndexUrl) else store_of(run))) as reader:
        yield reader


def check_index(run: Path) -> None:
    """Check the integrity of the whole index, including unused parts. Raises StoreError if it is damaged."""
    store = store_of(run)
    path = (store / INDEX_NAME).resolve()
    try:
        found = query_index(store, lambda index: cast(SqliteSnapshot, index).check_integrity())
    except (UsageError, sqlite3.Error) as error:
        if isinstance(error, UsageError) and error.__cause__ is None:
            raise
        if type(cause := error.__cause__ or error) is not sqlite3.DatabaseError:
            return  # cannot be opened or read: the next reader reports a more specific error
        found = str(cause)
    if found != "ok":
        raise StoreError(
            f"The index {path} is damaged ({' '.join(found.split())}). Restore the store folder from a backup; "
            "nothing in it was changed."
        )


def _open_place(run: Place, timeout_seconds: float, key: Path | None) -> StoreHistoryReader | BrokerHistoryReader:
    if isinstance(run, IndexUrl):
        return StoreHistoryReader(run)
    store = store_of(run)
    if not RunFolder(run).is_locked() and not is_locked(store / LOCK_NAME):
        return StoreHistoryReader(store)
    try:
        address = (store / "address").read_text(encoding="utf-8").strip()
    except OSError as error:
        raise UsageError(
            f"Another process is using the store {store}, and no broker has written its address there "
            f"({error.strerror}). Try again later."
        ) from error
    return _ask_broker(BrokerEndpoint(address, key or key_in(store.parent)), timeout_seconds)


def _ask_broker(endpoint: BrokerEndpoint, timeout_seconds: float) -> BrokerHistoryReader:
    connection = endpoint.connect()
    try:
        return BrokerHistoryReader(connection, endpoint.address, timeout_seconds)
    except BaseException:
        connection.close()
        raise
