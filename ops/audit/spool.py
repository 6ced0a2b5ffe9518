"""A list in a temporary file, for log entries that need not fit in memory."""

import json
import sqlite3
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from isles.proto.errors import UsageError


class Spool[Entry: tuple[Any, ...]]:
    """Holds tuples of JSON values, and can be iterated any number of times. `make` rebuilds a tuple from its values."""

    def __init__(self, make: Callable[[Any], Entry]) -> None:
        self._make = make
        self._database = sqlite3.connect("", check_same_thread=False)  # SQLite moves it to a file beyond 2 MB
        self._database.execute("CREATE TABLE entries (sort_key, entry)")
        weakref.finalize(self, self._database.close)

    def extend(self, entries: Iterable[Entry], sort_key: float = 0) -> None:
        """Add entries. They come back ordered by `sort_key`, and then in the order in which they were added."""
        try:
            for entry in entries:
                self._database.execute("INSERT INTO entries VALUES (?, ?)", (sort_key, json.dumps(entry)))
        except sqlite3.OperationalError as error:
            raise UsageError(f"Cannot write a temporary file ({error}). Free disk space, or set TMPDIR.") from error

    def __iter__(self) -> Iterator[Entry]:
        for (text,) in self._database.execute("SELECT entry FROM entries ORDER BY sort_key, rowid"):
            yield self._make(json.loads(text))
