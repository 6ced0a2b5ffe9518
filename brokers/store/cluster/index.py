"""The index in PostgreSQL. Every transaction checks the epoch of the broker lease.

Writes are buffered and sent with the next read or at the end of their transaction, so they cost no round trip of their
own. After any failure but a refused row the index stays unusable, because the broker's memory may be ahead of the
tables. A writer then gets StoreUnavailableError or StoreFencedError, and so steps down.
"""

import re
import threading
from collections.abc import Iterable, Sequence
from typing import Any, Final

from isles.brokers.store.cluster.connection import Connection
from isles.brokers.store.cluster.schema import LOCAL
from isles.brokers.store.errors import StoreFencedError, StoreIntegrityError, StoreUnavailableError
from isles.brokers.store.index import CommitStats
from isles.brokers.store.sql.index import SqlIndex
from isles.brokers.store.sql.schema import SCAN_ROWS, check_format, tables
from isles.proto.errors import IslesError, StoreError
from isles.proto.messages import BlobRef, VersionInfo

BUFFER_BYTES_MAX: Final = 4 << 20
"""Size at which buffered statements are sent early, which bounds the memory for copying a large table."""
VALUES: Final = re.compile(r"(.* VALUES )(\([^)]*\))(.*)")


class PostgresDatabase:
    """The write buffer and epoch check of one connection. Without an epoch, it reads one snapshot."""

    def __init__(self, connection: Connection, epoch: int | None) -> None:
        self.in_transaction = False
        self.has_news = False
        """Whether the open transaction adds a blob or a version."""
        self.news = threading.Event()
        """Set once such a transaction has been committed."""
        self._connection = connection
        self._epoch = epoch
        self._buffer: list[str] = []
        self._num_bytes = 0
        self._failure: IslesError | None = None
        if epoch is None:
            connection.run("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")

    def execute(self, sql: str) -> None:
        """Run a transaction control statement."""
        self._check_usable()
        if sql == "BEGIN":
            if self._epoch is None:
                raise StoreError(f"The index {self._connection.url} was opened read-only.")
            self.in_transaction = True
            self._buffer += [sql, self._epoch_check()]
        elif sql.startswith("SAVEPOINT"):
            self._buffer.append(sql)
        elif sql.startswith("ROLLBACK"):
            start = "BEGIN" if sql == "ROLLBACK" else sql.replace("ROLLBACK TO", "SAVEPOINT")
            del self._buffer[self._buffer.index(start) + 1 if start in self._buffer else 0 :]
            self._send(sql)
        else:
            if self._connection.is_aborted:  # PostgreSQL would answer COMMIT by rolling back, without an error
                self._fail(StoreUnavailableError(f"The index {self._connection.url} aborted a transaction."))
            self._send(sql)
        if sql in ("COMMIT", "ROLLBACK"):
            if self.has_news:
                self.news.set()
            self.in_transaction = self.has_news = False

    def read(self, sql: str, arguments: Sequence[Any]) -> list[Any]:
        self._check_usable()
        statement = self._connection.format(_translate(sql), arguments)
        if self._epoch is not None and not self.in_transaction:
            self._buffer.append(self._epoch_check())
        return self._send(statement)

    def write(self, sql: str, rows: Sequence[Sequence[Any]]) -> None:
        """Buffer a statement for each row of arguments. Inserts are joined into one statement."""
        self._check_usable()
        sql = _translate(sql)
        if parts := VALUES.fullmatch(sql):
            statement = parts[1] + ", ".join(self._connection.format(parts[2], row) for row in rows) + parts[3]
        else:
            statement = "; ".join(self._connection.format(sql, row) for row in rows)
        self._num_bytes += len(statement)
        if self._num_bytes > BUFFER_BYTES_MAX:
            self._send(statement)
        else:
            self._buffer.append(statement)

    def _epoch_check(self) -> str:
        return f"SELECT check_epoch({self._epoch}, {self.in_transaction})"

    def _send(self, last: str) -> list[Any]:
        self._check_usable()
        statements, self._buffer, self._num_bytes = [*self._buffer, last], [], 0
        try:
            return self._connection.run("; ".join(statements))
        except StoreIntegrityError:
            raise
        except IslesError as error:
            is_passed_on = self._epoch is None or isinstance(error, StoreFencedError | StoreUnavailableError)
            failure = error if is_passed_on else StoreUnavailableError(str(error))
            self._fail(failure)
            raise failure from None

    def _fail(self, error: IslesError) -> None:
        self._failure, self.in_transaction = error, False
        self._connection.close()

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise self._failure


def _translate(sql: str) -> str:
    return sql.replace(" IN ?", " = ANY(?)").replace(" AS BLOB)", " AS BYTEA)")


class PostgresIndex(SqlIndex):
    """The tables of `Index` for the holder of `epoch`, or a read-only snapshot if it is None. Owns the connection."""

    def __init__(self, connection: Connection, epoch: int | None) -> None:
        self._connection = connection
        self._database = PostgresDatabase(connection, epoch)
        super().__init__(self._database)
        check_format(self.value("format") or b"", connection.url)
        self.objects = {digest: [name] for digest, name in self._all("SELECT digest, name FROM objects")}
        """Digest -> names of its S3 objects, newest last. `S3Blobs` updates it, and `put_blob` stores the newest."""
        self.news = self._database.news
        """Set after a commit that added a blob or a version."""

    def put_blob(self, blob: BlobRef, stored_unix: float) -> None:
        super().put_blob(blob, stored_unix)
        self._put_objects([blob.digest])

    def put_version(self, info: VersionInfo, stats: CommitStats) -> None:
        self._database.has_news = True
        super().put_version(info, stats)

    def load(self, source: SqlIndex) -> None:
        super().load(source)
        self._put_objects(source.digests())

    def _put_objects(self, digests: Iterable[str]) -> None:
        self._database.has_news = True
        sql = "INSERT INTO objects VALUES (?, ?) ON CONFLICT (digest) DO UPDATE SET name = excluded.name"
        self._do_for_each(sql, [(digest, names[-1]) for digest in digests if (names := self.objects.get(digest))])

    def _read(self, sql: str, *arguments: Any) -> Iterable[Any]:
        return self._database.read(sql, arguments)

    def _write(self, sql: str, rows: Sequence[Sequence[Any]]) -> None:
        self._database.write(sql, rows)

    def scan(self, table: str) -> Iterable[Sequence[Any]]:
        """Return all rows of a snapshot's table in batches."""
        columns = ", ".join(tables()[table].columns)
        where = f"WHERE NOT starts_with(key, '{LOCAL}')" if table == "meta" else ""
        self._read(f"DECLARE scan CURSOR FOR SELECT {columns} FROM {table} {where}")  # noqa: S608
        while rows := self._all(f"FETCH {SCAN_ROWS} FROM scan"):
            yield rows
        self._read("CLOSE scan")

    def close(self) -> None:
        self._connection.close()
