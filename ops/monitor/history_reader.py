"""Read a run's version history: its record, versions and blobs.

A stopped run is read from its store, under the store lock and without modifying it. A live run is read through its
broker, or from a copy of the index if a consistent snapshot is needed. A shared store is always read directly.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final, Protocol, TypeVar

from isles.brokers.core import retention
from isles.brokers.core.ledger import REJECTED_COUNTER, run_record
from isles.brokers.store.blobs import MissingBlobError
from isles.brokers.store.index import DamagedEntryError
from isles.brokers.store.local.lock import keep_writers_out
from isles.brokers.store.places import Place, read_store, store_of
from isles.brokers.store.sqlite.snapshot import SqliteSnapshot
from isles.brokers.store.store import BLOBS_NAME, INDEX_NAME
from isles.brokers.store.urls import IndexUrl
from isles.ops.monitor.client import BrokerEndpoint, key_in
from isles.ops.run_dir import RunFolder
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import as_error
from isles.proto.errors import PayloadError, StoreError, StoreLockedError, UsageError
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

PAGE_VERSIONS_MAX: Final = 256
"""Maximum versions per request."""
PAGE_BYTES_MAX: Final = 4 << 20
"""Maximum size of the entries read from a store at once. Merge records grow with the number of learners."""
UNREADABLE: Final = (sqlite3.Error, DamagedEntryError, ValueError)
"""Exceptions raised when reading a damaged index entry."""
NO_RUN: Final = "has no run yet. Start a worker to create one."

_Reply = TypeVar("_Reply", bound=Message)
_Result = TypeVar("_Result")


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
    """Reads a run from its store. Not thread-safe."""

    def __init__(self, place: Place, *, is_snapshot: bool = False) -> None:
        """Open a snapshot of the index. Unless `is_snapshot`, also keep the folder's blobs as they are until `close`.

        Raises StoreLockedError if a broker has the lock, StoreError or UsageError if the store has no run.
        """
        self.place = str(place)
        self._source = place
        self._opened = ExitStack()
        try:
            if isinstance(place, Path) and not is_snapshot:
                self._opened.enter_context(keep_writers_out(place))
            self._store = self._opened.enter_context(read_store(place))
            record = self._entry("the run record", lambda: run_record(self._store.index))
            if record is None:
                raise UsageError(f"The store {place} {NO_RUN}")
        except BaseException:
            self.close()
            raise
        self.record = record

    @property
    def num_rejected(self) -> int:
        return self._store.index.counter(REJECTED_COUNTER)

    def heads(self) -> tuple[Head, ...]:
        return self._entry("the newest versions", lambda: retention.heads(self._store.index))

    def rejected_rows(self) -> list[Row]:
        return [row for row in self.rows() if row.state == "rejected"]

    def rows(self) -> list[Row]:
        index = self._store.index
        return [row.shown() for learner in index.learners() for row in index.rows_of(learner.learner)]

    def versions(self, fragment: int, first: int, num_max: int) -> Sequence[VersionInfo]:
        index = self._store.index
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
        stored = self._store.index.blob(blob.digest)
        if stored is None:
            raise PayloadError(f"blob {blob.digest[:12]} is not in the store {self.place}")
        if stored.size_bytes > bytes_max:
            raise PayloadError(f"blob {blob.digest[:12]} has {stored.size_bytes} bytes, expected at most {bytes_max}")
        try:
            return self._store.blobs.read(stored, 0, stored.size_bytes)
        except MissingBlobError as error:
            where = self._source
            if isinstance(where, IndexUrl):  # a newer snapshot shows the caller whether the blob was pruned
                self._opened.close()
                self._store = self._opened.enter_context(read_store(where))
            else:
                where /= BLOBS_NAME
            raise PayloadError(f"blob {blob.digest[:12]} is missing in {where}") from error

    def close(self) -> None:
        """Release the store. Idempotent."""
        self._opened.close()

    def _entry(self, what: str, read: Callable[[], _Result]) -> _Result:
        try:
            return read()
        except UNREADABLE as error:
            raise PayloadError(
                f"Cannot read {what} in the index of {self.place} ({type(error).__name__}). Restore the store from a "
                "backup; nothing in it was changed."
            ) from error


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

    def _ask(self, message: Message, kind: type[_Reply]) -> _Reply:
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
    with closing(StoreHistoryReader(run if isinstance(run, IndexUrl) else store_of(run), is_snapshot=True)) as reader:
        yield reader


def check_index(run: Path) -> None:
    """Check the integrity of the whole index, including unused parts. Raises StoreError if it is damaged."""
    store = store_of(run)
    path = (store / INDEX_NAME).resolve()
    try:
        with closing(SqliteSnapshot(path)) as snapshot:
            found = snapshot.check_integrity()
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
        return StoreHistoryReader(run, is_snapshot=True)
    store = store_of(run)
    try:
        # Never lock the store while `isles up` runs: a restarting broker must find it unlocked.
        if not RunFolder(run).is_locked():
            return StoreHistoryReader(store)
    except StoreLockedError:
        pass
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
