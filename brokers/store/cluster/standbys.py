"""Count a run's standby brokers. Each keeps a row in the index, timed by the database's clock."""

import secrets
from collections.abc import Sequence
from typing import Final, NamedTuple

from isles.brokers.store.cluster.claims import RunSql
from isles.brokers.store.cluster.schema import LOCAL
from isles.brokers.store.condition import Standbys

PREFIX: Final = f"{LOCAL}standby/"
SILENT_SECONDS: Final = 5.0
"""Time without a heartbeat after which a standby counts as gone. It sends one every second."""
REMEMBERED_SECONDS: Final = 86_400.0
"""Time for which a standby that is gone is still expected."""
NOW: Final = "EXTRACT(EPOCH FROM clock_timestamp())::float8"


class Period(NamedTuple):
    """The first and last heartbeat of one broker's time as a standby, and when it counts as gone."""

    first: float
    last: float
    expires: float


def count_standbys(periods: Sequence[Period], now: float) -> Standbys:
    """Count the live standbys, and the most whose periods overlapped. A restarted one does not overlap itself."""
    num_live = sum(one.expires > now for one in periods)
    overlaps = (sum(other.first <= one.first <= other.last for other in periods) for one in periods)
    num_expected = max(overlaps, default=0)
    return Standbys(num_live, num_expected)


class StandbyList:
    """One broker's access to the rows. Not thread-safe."""

    def __init__(self, run: RunSql) -> None:
        self._run = run
        self._key = ""
        self._period: Period | None = None

    def beat(self, *, has_seen_run: bool) -> None:
        """Record that this broker stands by.

        Its period starts only once it has seen an active broker. Until then it may be waiting for its own old lease.
        """
        [(now,)] = self._run(f"SELECT {NOW}")
        if self._period is None:
            self._key = PREFIX + secrets.token_hex(8)
        first = self._period.first if self._period is not None and has_seen_run else now
        self._period = Period(first, now, now + SILENT_SECONDS)
        self._write(self._period)

    def leave(self) -> None:
        """Record that this broker no longer stands by."""
        period, self._period = self._period, None
        if period is not None:
            self._write(period._replace(expires=period.last))

    def forget(self, *, is_new_start: bool) -> None:
        """Delete the rows of standbys that are long gone or, at a new start, all. Live ones write theirs again."""
        now, periods = self._read()
        if keys := [key for key, one in periods.items() if is_new_start or one.expires <= now - REMEMBERED_SECONDS]:
            self._run("DELETE FROM meta WHERE key = ANY(?)", keys)

    def count(self) -> Standbys:
        now, periods = self._read()
        return count_standbys([one for one in periods.values() if one.expires > now - REMEMBERED_SECONDS], now)

    def _read(self) -> tuple[float, dict[str, Period]]:
        rows = self._run(f"SELECT {NOW}, key, value FROM meta WHERE starts_with(key, ?)", PREFIX)  # noqa: S608
        periods = {key: Period(*map(float, bytes(value).split())) for _, key, value in rows}
        return rows[0][0] if rows else 0.0, periods

    def _write(self, period: Period) -> None:
        sql = "INSERT INTO meta VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
        self._run(sql, self._key, " ".join(map(repr, period)).encode())
