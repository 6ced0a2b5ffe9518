"""The index in SQLite: one file, WAL, `synchronous=FULL` and exactly one connection."""

import json
import sqlite3
import weakref
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from isles.brokers.store.errors import StoreIntegrityError, store_error
from isles.brokers.store.index import FORMAT, FORMAT_KEY
from isles.brokers.store.sql.index import SqlIndex
from isles.brokers.store.sql.schema import META, SCAN_ROWS, SCHEMA, check_format, tables
from isles.proto.errors import StoreError, StoreLockedError

IN_MEMORY: Final = ":memory:"
LOG_BYTES_KEPT: Final = 64 << 20
"""Size to which the WAL shrinks again, after a slow reader such as `isles store copy` has made it grow."""


def connect(path: Path | str) -> sqlite3.Connection:
    """Open the database in autocommit mode, with durable commits."""
    database = sqlite3.connect(path, isolation_level=None, check_same_thread=False, cached_statements=256)
    try:
        database.execute("PRAGMA fullfsync=ON")  # macOS; also applies to WAL checkpoints
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA synchronous=FULL")
        database.execute("PRAGMA temp_store=MEMORY")
        database.execute(f"PRAGMA journal_size_limit={LOG_BYTES_KEPT}")
    except sqlite3.Error:
        database.close()
        raise
    return database


class SqliteIndex(SqlIndex):
    """The tables of `Index`; `IN_MEMORY` as the path for tests and simulations."""

    def __init__(self, path: Path | str) -> None:
        """Open or create the file. Raises StoreError if its format is unknown."""
        try:
            self._db = connect(path)
            # Nobody closes an index in memory, or one that failed to open. At the exit, a thread may still use it.
            weakref.finalize(self, self._db.close).atexit = False
            super().__init__(self._db)
            check_format(self._format(), path)
            self._db.executescript(SCHEMA)
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY:  # without its extended part
                raise StoreLockedError(f"Another program has locked the index {path}. Close it.") from error
            text = (
                f"the index {path} cannot be opened ({error}): if the file is damaged, restore the store "
                "folder from a copy; nothing in it was changed"
            )
            raise store_error(text, error, Path(path).parent) from error
        except StoreError:
            self.close()
            raise

    def _format(self) -> bytes:
        """Return the file's format version. A new file gets FORMAT, atomically with its first table."""
        with self.transaction():
            self._do(META)
            if (found := self.value(FORMAT_KEY)) is None:
                self.put_value(FORMAT_KEY, found := str(FORMAT).encode())
        return found

    def _read(self, sql: str, *arguments: Any) -> Iterable[Any]:
        return self._db.execute(*_bind_lists(sql, arguments))

    def _write(self, sql: str, rows: Sequence[Sequence[Any]]) -> None:
        try:
            for row in rows:
                self._db.execute(*_bind_lists(sql, row))
        except sqlite3.IntegrityError as error:
            raise StoreIntegrityError(f"The index refused a statement ({error}).") from error

    def scan(self, table: str) -> Iterable[Sequence[Any]]:
        cursor = self._db.execute(f"SELECT {', '.join(tables()[table].columns)} FROM {table}")  # noqa: S608
        while rows := cursor.fetchmany(SCAN_ROWS):
            yield rows

    def put_number(self, number: int) -> None:
        """See `isles.brokers.store.sqlite.restore_guard`."""
        self._db.execute(f"PRAGMA user_version = {number:d}")
        self._db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()  # the other modes wait for readers

    def close(self) -> None:
        self._db.close()


def _bind_lists(sql: str, arguments: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """Pass the list of an `IN ?` as JSON, so that one cached statement serves every length."""
    if " IN ?" not in sql:
        return sql, arguments
    bound = [json.dumps(value) if isinstance(value, list) else value for value in arguments]
    return sql.replace(" IN ?", " IN (SELECT value FROM json_each(?))"), bound
