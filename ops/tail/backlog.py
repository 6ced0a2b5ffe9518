"""Sort a backlog by time. `docker compose logs` and kubectl deliver it container by container."""

import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Final

from isles.ops.tail.records import Item, Record, container_of, parse_record
from isles.proto.errors import UsageError

SETTLE_SECONDS: Final = 2.0
"""The backlog is complete once none of it has arrived for this long."""


def in_time_order(items: Iterator[Item], now: Callable[[], float] = time.monotonic) -> Iterator[Item]:
    """Yield the backlog in time order, and then the later items as they come."""
    try:
        # A temporary database sorts on disk. This often runs in a container with little memory.
        with closing(sqlite3.connect("")) as database:
            database.execute("CREATE TABLE lines (unix REAL, text TEXT)")
            database.executemany("INSERT INTO lines VALUES (?, ?)", _read_backlog(items, now))
            for (text,) in database.execute("SELECT text FROM lines ORDER BY unix, rowid"):
                yield parse_record(text) or text
    except sqlite3.OperationalError as error:
        raise UsageError(f"Cannot sort the logs: {error}. Set TMPDIR to a writable folder with space.") from error
    yield from items


def _read_backlog(items: Iterator[Item], now: Callable[[], float]) -> Iterator[tuple[float, str]]:
    """Yield times and lines until the input is live. A foreign line has the time of its container's previous record.

    A writer's lines are a backlog while their times advance faster than the clock, which needs no synchronised clocks.
    """
    latest: dict[str, float] = {}
    lags: dict[tuple[str, str], float] = {}
    settled_at = None
    for item in items:
        if item is None:
            if settled_at is not None and now() >= settled_at:
                return
            continue
        text = item.line if isinstance(item, Record) else item
        container = container_of(text)
        is_backlog = container not in latest
        if isinstance(item, Record):
            latest[container] = item.unix
            writer, lag = (item.name, item.host), now() - item.unix
            if writer not in lags or lag < lags[writer] - SETTLE_SECONDS:
                lags[writer], is_backlog = lag, True
        if is_backlog:
            settled_at = now() + SETTLE_SECONDS
        yield latest.setdefault(container, 0.0), text
