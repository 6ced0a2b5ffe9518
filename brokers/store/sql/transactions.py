"""Nested transactions over one database connection.

A transaction begins lazily at its first write, because most messages change nothing. Earlier reads are consistent
anyway, since there is no other writer.
"""

from types import TracebackType
from typing import Protocol

from isles.brokers.store.errors import StoreIntegrityError


class Database(Protocol):
    """A connection that runs transaction control statements."""

    @property
    def in_transaction(self) -> bool: ...
    def execute(self, sql: str, /) -> object: ...


class Transactions:
    """Re-entrant context manager for atomic transactions. Nested transactions roll back independently."""

    def __init__(self, database: Database) -> None:
        """`database` is in autocommit mode and has no other user."""
        self.depth = 0
        self._database = database
        self._num_begun = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.depth -= 1
        if self._num_begun <= self.depth:
            return
        self._num_begun = self.depth
        if kind is not None:
            self._roll_back()
            return
        try:
            self._database.execute("COMMIT" if self.depth == 0 else f"RELEASE {_name(self.depth)}")
        except StoreIntegrityError:  # PostgreSQL receives buffered writes only now
            self._roll_back()
            raise

    @property
    def has_begun(self) -> bool:
        """Whether there are uncommitted writes."""
        return self._num_begun > 0

    def begin(self) -> None:
        """Begin every entered level that the database has not begun yet. Call before each write."""
        for level in range(self._num_begun, self.depth):
            self._database.execute("BEGIN" if level == 0 else f"SAVEPOINT {_name(level)}")
            self._num_begun = level + 1

    def _roll_back(self) -> None:
        if not self._database.in_transaction:
            return  # already rolled back, after a full disk or a lost connection
        if self.depth == 0:
            self._database.execute("ROLLBACK")
        else:
            self._database.execute(f"ROLLBACK TO {_name(self.depth)}")
            self._database.execute(f"RELEASE {_name(self.depth)}")


def _name(level: int) -> str:
    return f"level_{level}"
