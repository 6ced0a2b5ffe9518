"""The database engine interface of the SQL index.

Statements use `?` for arguments, and `IN ?` for a list. No statement contains a literal question mark or percent sign.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from isles.brokers.store.sql.schema import tables, upsert
from isles.brokers.store.sql.transactions import Transactions


class Tables(ABC):
    """Statement helpers and counters on one connection."""

    _transactions: Transactions

    @abstractmethod
    def _read(self, sql: str, *arguments: Any) -> Iterable[Any]:
        """Run a query and return its rows."""

    @abstractmethod
    def _write(self, sql: str, rows: Sequence[Sequence[Any]]) -> None:
        """Run a statement once for each row of arguments, in at most one round trip."""

    @abstractmethod
    def scan(self, table: str) -> Iterable[Sequence[Any]]:
        """Return all rows of a table in batches, without holding them in memory at once."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection. Idempotent."""

    def transaction(self) -> AbstractContextManager[None]:
        return self._transactions

    def _one(self, sql: str, *arguments: Any) -> Any:
        return next(iter(self._read(sql, *arguments)), None)

    def _all(self, sql: str, *arguments: Any) -> list[Any]:
        return list(self._read(sql, *arguments))

    def _that_fit(self, bytes_max: int, sql: str, *arguments: Any) -> list[Any]:
        """Return the leading rows whose BLOB columns fit in `bytes_max`, but at least one."""
        rows: list[Any] = []
        for found in self._read(sql, *arguments):
            bytes_max -= sum(len(value) for value in found if isinstance(value, bytes))
            if rows and bytes_max < 0:
                break
            rows.append(found)
        return rows

    def _do(self, sql: str, *arguments: Any) -> None:
        self._do_for_each(sql, [arguments])

    def _do_for_each(self, sql: str, rows: Sequence[Sequence[Any]]) -> None:
        if not rows:
            return
        if self._transactions.depth:
            self._transactions.begin()
            self._write(sql, rows)
        else:
            with self._transactions:
                self._do_for_each(sql, rows)

    def put(self, table: str, *rows: Sequence[Any], columns: tuple[str, ...] = ()) -> None:
        """Insert or replace rows, which hold `columns` or else all columns. Of rows with one key, the last wins."""
        if len(rows) > 1:
            num_keys = tables()[table].num_keys
            rows = tuple({tuple(row[:num_keys]): row for row in rows}.values())
        self._do_for_each(upsert(table, columns), rows)

    def counter(self, name: str) -> int:
        found = self._one("SELECT value FROM counters WHERE name = ?", name)
        return 0 if found is None else int(found[0])

    def add_to_counter(self, name: str, amount: int) -> None:
        self._do(
            "INSERT INTO counters VALUES (?, ?) "
            "ON CONFLICT (name) DO UPDATE SET value = counters.value + excluded.value",
            name,
            amount,
        )
