"""Read a store folder's index in place, without taking its lock, blocking its broker or needing room on any disk.

write-ahead log    index        the snapshot is kept by
present            in use       a read transaction. The log grows until that ends
present            killed       the same. SQLite reads the log into memory, and leaves its files as they are
absent             closed       nothing, since SQLite would create files. Reads fail once the index has changed
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from isles.brokers.store.errors import SnapshotLostError
from isles.brokers.store.index import FORMAT, FORMAT_KEY
from isles.brokers.store.local.lock import refuse_remote_holder
from isles.brokers.store.sql.index import SqlIndex
from isles.brokers.store.sql.schema import check_format, tables
from isles.brokers.store.sqlite.index import SqliteIndex
from isles.brokers.store.sqlite.restore_guard import log_of, refuse_replaced_index
from isles.proto.errors import UsageError

OPENS_MAX: Final = 5
"""Attempts to open an index. One fails if a broker opens or closes the index at that moment."""


class SqliteSnapshot(SqliteIndex):
    """An index as it was when it was opened, for reading only."""

    def __init__(self, path: Path) -> None:
        """Raises UsageError if the index cannot be read, or StoreError if its format is unknown."""
        self._path = path
        try:
            for _ in range(OPENS_MAX - 1):
                with suppress(sqlite3.OperationalError, SnapshotLostError):
                    self._open()
                    return
            self._open()
        except (OSError, sqlite3.Error) as error:
            raise UsageError(
                f"The index of {path.parent} cannot be read ({error}). Run this as the broker's user or, if the file "
                "is damaged, restore the store folder from a backup."
            ) from error

    def _open(self) -> None:
        path, stamp = self._path, _stamp(self._path)
        if log_of(path).exists():
            refuse_remote_holder(path.parent)
            refuse_replaced_index(path)
            has_shm = path.with_name(f"{path.name}-shm").exists()  # SQLite must create it, if a backup left it out
            self._stamp, options = None, f"mode=ro&readonly_shm={has_shm:d}"
        else:
            self._stamp, options = stamp, "immutable=1"
        uri = f"{path.resolve().as_uri()}?{options}"
        self._db = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
        try:
            SqlIndex.__init__(self, self._db)
            self._all("PRAGMA temp_store=MEMORY")
            self._all("BEGIN")
            check_format(self.value(FORMAT_KEY) or b"%d" % FORMAT, path)
            # An early release or an interrupted first start made fewer tables. Empty ones in memory stand in.
            for name in tables().keys() - {found[0] for found in self._all("SELECT name FROM sqlite_master")}:
                self._all(f"CREATE TEMP TABLE {name} ({', '.join(tables()[name].columns)})")
        except BaseException:
            self.close()
            raise

    def check_integrity(self) -> str:
        """Return the first fault in the whole file, including unused parts, or "ok"."""
        return str(self._one("PRAGMA integrity_check(1)")[0])

    def _read(self, sql: str, *arguments: Any) -> Iterable[Any]:
        return self._while_unchanged(partial(super()._read, sql, *arguments))

    def scan(self, table: str) -> Iterable[Sequence[Any]]:
        return self._while_unchanged(partial(super().scan, table))

    def _while_unchanged[Item](self, query: Callable[[], Iterable[Item]]) -> Iterator[Item]:
        """Yield only what was read before any change. A change may also look like damage, or like the end."""
        try:
            for item in query():
                self._check_unchanged()
                yield item
        except sqlite3.Error:
            self._check_unchanged()
            raise
        self._check_unchanged()

    def _check_unchanged(self) -> None:
        if self._stamp is not None and self._stamp != _stamp(self._path):
            raise SnapshotLostError(f"Another process began to write {self._path} while it was read. Try again.")


def _stamp(path: Path) -> tuple[int, ...]:
    with suppress(FileNotFoundError):
        found = path.stat()
        return found.st_ino, found.st_size, found.st_mtime_ns
    return ()
