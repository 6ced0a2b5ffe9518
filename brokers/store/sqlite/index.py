"""SQLite implementation of the index: one file, WAL, `synchronous=FULL` and exactly one connection.

Only one thread may use it at a time, though not necessarily the thread that opened it.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any, Final

from isles.brokers.store.errors import store_error
from isles.brokers.store.index import CommitStats, QuarantineState, RunTotals, StoredLearner, StoredLease, StoredRow
from isles.brokers.store.sqlite.schema import (
    BLOBS,
    FORMAT,
    FORMAT_WITH_FEATURES,
    FORMATS,
    SCHEMA,
    blob_ref,
    connect,
    decode,
    decode_version,
    encode,
    encode_version,
)
from isles.brokers.store.sqlite.transactions import Transactions
from isles.proto.errors import StoreError
from isles.proto.messages import BlobRef, Contribution, ReportInfo, VersionInfo


class Tables:
    """Statement helpers and counters on one connection."""

    _db: sqlite3.Connection
    _transactions: Transactions

    def _one(self, sql: str, *arguments: Any) -> Any:
        return self._db.execute(sql, arguments).fetchone()

    def _all(self, sql: str, *arguments: Any) -> list[Any]:
        return self._db.execute(sql, arguments).fetchall()

    def _that_fit(self, bytes_max: int, sql: str, *arguments: Any) -> list[Any]:
        """Return the leading rows whose BLOB columns fit in `bytes_max`, but at least one."""
        rows: list[Any] = []
        for found in self._db.execute(sql, arguments):
            bytes_max -= sum(len(value) for value in found if isinstance(value, bytes))
            if rows and bytes_max < 0:
                break
            rows.append(found)
        return rows

    def _do(self, sql: str, *arguments: Any) -> None:
        self._transactions.begin()
        self._db.execute(sql, arguments)

    def _do_for_each(self, sql: str, arguments: Iterable[Sequence[Any]]) -> None:
        self._transactions.begin()
        self._db.executemany(sql, arguments)

    def counter(self, name: str) -> int:
        found = self._one("SELECT value FROM counters WHERE name = ?", name)
        return 0 if found is None else int(found[0])

    def add_to_counter(self, name: str, amount: int) -> None:
        self._do(
            "INSERT INTO counters VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = value + excluded.value",
            name,
            amount,
        )


DORMANT_COUNTER: Final = "dormant_tokens"
"""Running total of the tokens of archived learners, which avoids a table scan."""


class LearnerTables(Tables):
    """The tables of learners, their work and their data shards."""

    _LEARNER = (
        "SELECT learner, region, incarnation, is_live, last_seen_unix, tokens_per_second, step_seconds, "
        "(SELECT CAST(TOTAL(tokens) AS INTEGER) FROM work WHERE work.learner = learners.learner), "
        "(SELECT CAST(TOTAL(steps) AS INTEGER) FROM work WHERE work.learner = learners.learner), "
        "key_name, rejoin_digest, has_rejoin, dormant_tokens FROM learners"
    )

    def _learners(self, sql: str, *arguments: str) -> list[StoredLearner]:
        return [
            StoredLearner(f[0], f[1], f[2], bool(f[3]), f[4], f[5], f[6], f[7], f[8], f[9], f[10], bool(f[11]), f[12])
            for f in self._all(sql, *arguments)
        ]

    def learners(self) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} ORDER BY learner")

    def active_learners(self) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} WHERE dormant_tokens IS NULL ORDER BY learner")

    def learners_of(self, incarnation: str) -> list[StoredLearner]:
        return self._learners(f"{self._LEARNER} WHERE incarnation = ? ORDER BY learner", incarnation)

    def learner(self, learner: str) -> StoredLearner | None:
        return next(iter(self._learners(f"{self._LEARNER} WHERE learner = ?", learner)), None)

    def put_learner(self, learner: StoredLearner) -> None:
        before = self._one("SELECT dormant_tokens FROM learners WHERE learner = ?", learner.learner) or (None,)
        if change := (learner.dormant_tokens or 0) - (before[0] or 0):
            self.add_to_counter(DORMANT_COUNTER, change)
        self._do(
            "INSERT INTO learners (learner, region, incarnation, is_live, last_seen_unix, tokens_per_second, "
            "step_seconds, key_name, rejoin_digest, has_rejoin, dormant_tokens) "
            "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) "
            "ON CONFLICT (learner) DO UPDATE SET region = excluded.region, incarnation = excluded.incarnation, "
            "is_live = excluded.is_live, last_seen_unix = excluded.last_seen_unix, "
            "tokens_per_second = excluded.tokens_per_second, step_seconds = excluded.step_seconds, "
            "key_name = excluded.key_name, rejoin_digest = excluded.rejoin_digest, has_rejoin = excluded.has_rejoin, "
            "dormant_tokens = excluded.dormant_tokens",
            learner.learner,
            learner.region,
            learner.incarnation,
            int(learner.is_live),
            learner.last_seen_unix,
            learner.tokens_per_second,
            learner.step_seconds,
            learner.key_name,
            learner.rejoin_digest,
            int(learner.has_rejoin),
            learner.dormant_tokens,
        )

    def dormant_tokens(self) -> int:
        return self.counter(DORMANT_COUNTER)

    def quarantine_state(self, learner: str) -> QuarantineState | None:
        sql = (
            "SELECT num_rejected, rejected_reason, quarantined_until_unix, rejected_incarnation, rejected_number "
            "FROM learners WHERE learner = ?"
        )
        found = self._one(sql, learner)
        return None if found is None else QuarantineState(*found)

    def put_quarantine_state(self, learner: str, quarantine_state: QuarantineState) -> None:
        self._do(
            "UPDATE learners SET num_rejected = ?, rejected_reason = ?, quarantined_until_unix = ?, "
            "rejected_incarnation = ?, rejected_number = ? WHERE learner = ?",
            quarantine_state.num_rejected,
            quarantine_state.reason,
            quarantine_state.until_unix,
            quarantine_state.incarnation,
            quarantine_state.number,
            learner,
        )

    def quarantined(self) -> dict[str, float]:
        return dict(self._all("SELECT learner, quarantined_until_unix FROM learners WHERE quarantined_until_unix > 0"))

    def reset_rejections(self, learner: str) -> None:
        self._do("UPDATE learners SET num_rejected = 0 WHERE learner = ? AND num_rejected > 0", learner)

    def work(self, learner: str, incarnation: str) -> tuple[int, int]:
        found = self._one("SELECT tokens, steps FROM work WHERE learner = ? AND incarnation = ?", learner, incarnation)
        return (0, 0) if found is None else (int(found[0]), int(found[1]))

    def work_before(self, learner: str, incarnation: str) -> tuple[int, int]:
        found = self._one(
            "SELECT TOTAL(tokens), TOTAL(steps) FROM work WHERE learner = ? AND incarnation != ?", learner, incarnation
        )
        return int(found[0]), int(found[1])

    def put_work(self, learner: str, incarnation: str, tokens: int, steps: int) -> None:
        self._do("INSERT OR REPLACE INTO work VALUES (?, ?, ?, ?)", learner, incarnation, tokens, steps)

    def create_shards(self, num_shards: int) -> None:
        self._do_for_each("INSERT OR IGNORE INTO shards VALUES (?, 0, '')", ((n,) for n in range(num_shards)))

    def shards_of(self, learner: str) -> dict[int, int]:
        return dict(self._all("SELECT shard, cursor FROM shards WHERE holder = ? ORDER BY shard", learner))

    def free_shards(self, num_max: int, num_shards: int) -> list[int]:
        sql = "SELECT shard FROM shards WHERE holder = '' AND shard < ? ORDER BY cursor, shard LIMIT ?"
        return [int(found[0]) for found in self._all(sql, num_shards, num_max)]

    def cursor_min(self, num_shards: int) -> int:
        return int(self._one("SELECT COALESCE(MIN(cursor), 0) FROM shards WHERE shard < ?", num_shards)[0])

    def put_shard_holder(self, shards: Iterable[int], learner: str) -> None:
        self._do_for_each("UPDATE shards SET holder = ? WHERE shard = ?", ((learner, shard) for shard in shards))

    def free_shards_of(self, learner: str) -> None:
        self._do("UPDATE shards SET holder = '' WHERE holder = ?", learner)

    def advance_shards(self, learner: str, cursor: dict[int, int]) -> None:
        self._do_for_each(
            "UPDATE shards SET cursor = MAX(cursor, ?) WHERE shard = ? AND holder = ?",
            ((position, shard, learner) for shard, position in cursor.items()),
        )

    def num_shards_of(self) -> dict[str, int]:
        return dict(self._all("SELECT holder, COUNT(*) FROM shards WHERE holder != '' GROUP BY holder"))


IN_MEMORY: Final = ":memory:"


class SqliteIndex(LearnerTables):
    """The tables of `Index`; `IN_MEMORY` as the path for tests and simulations."""

    def __init__(self, path: Path | str) -> None:
        """Open or create the file. Raises StoreError if it is not an index of a known format."""
        try:
            self._db = connect(path)
            self._transactions = Transactions(self._db)
            self._current: set[tuple[str, str, str]] = set()
            """Cache of incarnations known to be current, since every message is checked."""
            found = self._format()
            if found in FORMATS:
                self._db.executescript(SCHEMA)
        except sqlite3.DatabaseError as error:
            text = (
                f"the index {path} cannot be opened ({error}): if the file is damaged, restore the store folder from a "
                "copy; nothing in it was changed"
            )
            raise store_error(text, error, Path(path).parent) from error
        if found not in FORMATS:
            self.close()
            raise StoreError(
                f"The index {path} has format {found}, but this build of isles supports only {FORMAT} and "
                f"{FORMAT_WITH_FEATURES}. Use the build that started the run, or start a new run in an empty folder. "
                "The index was not changed."
            )

    def _format(self) -> int:
        """Return the file's format version. A new file gets FORMAT, atomically with its first table."""
        with self.transaction():
            self._do("CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID")
            if (found := self.value("format")) is None:
                self.put_value("format", found := str(FORMAT).encode())
        return int(found) if found.isdigit() else -1

    def require_features(self) -> None:
        self.put_value("format", str(FORMAT_WITH_FEATURES).encode())

    def transaction(self) -> AbstractContextManager[None]:
        return self._transactions

    def put_number(self, number: int) -> None:
        """See `isles.brokers.store.sqlite.restore_guard`."""
        with suppress(sqlite3.OperationalError):
            self._db.execute(f"PRAGMA user_version = {number:d}")
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def close(self) -> None:
        self._db.close()

    # ---------------------------------------------------------------------------------------------------- small values

    def value(self, key: str) -> bytes | None:
        found = self._one("SELECT CAST(value AS BLOB) FROM meta WHERE key = ?", key)
        return None if found is None else bytes(found[0])

    def put_value(self, key: str, value: bytes) -> None:
        self._do("INSERT OR REPLACE INTO meta VALUES (?, ?)", key, value)

    # ---------------------------------------------------------------------------------------------------- incarnations

    def current_incarnation(self, role: str, name: str) -> str | None:
        sql = "SELECT incarnation FROM incarnations WHERE role = ? AND name = ? AND is_current = 1"
        found = self._one(sql, role, name)
        return None if found is None else str(found[0])

    def is_retired(self, role: str, name: str, incarnation: str) -> bool:
        who = role, name, incarnation
        if who in self._current:
            return False
        found = self._one("SELECT is_current FROM incarnations WHERE role = ? AND name = ? AND incarnation = ?", *who)
        if found is not None and found[0] and not self._transactions.has_begun:
            self._current.add(who)
        return found is not None and not found[0]

    def put_current_incarnation(self, role: str, name: str, incarnation: str) -> None:
        self._current.clear()
        self._do("UPDATE incarnations SET is_current = 0 WHERE role = ? AND name = ?", role, name)
        self._do("INSERT OR REPLACE INTO incarnations VALUES (?, ?, ?, 1)", role, name, incarnation)

    # ------------------------------------------------------------------------------------------------------------ rows

    _ROW = "SELECT contribution, state, settled_in, reason, learner, fragment FROM rows"

    @staticmethod
    def _row(found: Any) -> StoredRow:
        what = f"learner {found[4]}'s row of fragment {found[5]}"
        return StoredRow(decode(Contribution, found[0], what), *found[1:4])

    def row(self, learner: str, fragment: int) -> StoredRow | None:
        found = self._one(f"{self._ROW} WHERE learner = ? AND fragment = ?", learner, fragment)
        return None if found is None else self._row(found)

    def rows_of(self, learner: str) -> list[StoredRow]:
        return [self._row(found) for found in self._all(f"{self._ROW} WHERE learner = ? ORDER BY fragment", learner)]

    def pending(self, fragment: int) -> list[StoredRow]:
        sql = f"{self._ROW} WHERE fragment = ? AND state = 'pending' ORDER BY learner"
        return [self._row(found) for found in self._all(sql, fragment)]

    def put_row(self, row: StoredRow) -> None:
        values = row.id.learner, row.id.fragment, encode(row.contribution), row.state, row.settled_in, row.reason
        self._do("INSERT OR REPLACE INTO rows VALUES (?, ?, ?, ?, ?, ?)", *values)

    def num_pending(self) -> dict[int, int]:
        return dict(self._all("SELECT fragment, COUNT(*) FROM rows WHERE state = 'pending' GROUP BY fragment"))

    def has_pending(self, learner: str) -> bool:
        return self._one("SELECT 1 FROM rows WHERE learner = ? AND state = 'pending' LIMIT 1", learner) is not None

    def add_accepted(self, learner: str, fragment: int, tokens: int) -> None:
        sql = "INSERT INTO accepted VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET tokens = tokens + excluded.tokens"
        self._do(sql, learner, fragment, tokens)

    def tokens_accepted(self, learner: str) -> int:
        return int(self._one("SELECT COALESCE(MAX(tokens), 0) FROM accepted WHERE learner = ?", learner)[0])

    def answered(self, learner: str, fragment: int) -> tuple[str, int] | None:
        found = self._one(
            "SELECT incarnation, number FROM answered WHERE learner = ? AND fragment = ?", learner, fragment
        )
        return None if found is None else (str(found[0]), int(found[1]))

    def put_answered(self, learner: str, fragment: int, incarnation: str, number: int) -> None:
        self._do("INSERT OR REPLACE INTO answered VALUES (?, ?, ?, ?)", learner, fragment, incarnation, number)

    def highest_answered(self, learner: str, incarnation: str) -> int:
        sql = "SELECT COALESCE(MAX(number), 0) FROM answered WHERE learner = ? AND incarnation = ?"
        return int(self._one(sql, learner, incarnation)[0])

    # -------------------------------------------------------------------------------------------------------- versions

    _VERSION = "SELECT info, is_retained, fragment, version FROM versions"

    @staticmethod
    def _version(found: Any, ingredients: bytes = b"\x90") -> VersionInfo:
        info = decode_version(found[0], found[2], found[3], ingredients)
        return info if found[1] else info.changed(**dict.fromkeys(BLOBS))

    def head(self, fragment: int) -> VersionInfo | None:
        found = self._one(f"{self._VERSION} WHERE fragment = ? ORDER BY version DESC LIMIT 1", fragment)
        return None if found is None else self._version(found)

    def head_version(self, fragment: int) -> int | None:
        found = self._one("SELECT MAX(version) FROM versions WHERE fragment = ?", fragment)
        return None if found[0] is None else int(found[0])

    def heads(self) -> list[VersionInfo]:
        # GROUP BY would scan every version. Seek from fragment to fragment instead.
        sql = (
            "WITH RECURSIVE fragments (f) AS (SELECT MIN(fragment) FROM versions UNION ALL "
            "SELECT (SELECT MIN(fragment) FROM versions WHERE fragment > f) FROM fragments WHERE f IS NOT NULL) "
            "SELECT info, is_retained, fragment, version FROM fragments CROSS JOIN versions ON fragment = f "
            "AND version = (SELECT MAX(version) FROM versions WHERE fragment = f) ORDER BY fragment"
        )
        return [self._version(found) for found in self._all(sql)]

    def version(self, fragment: int, version: int) -> VersionInfo | None:
        found = self._one(f"{self._VERSION} WHERE fragment = ? AND version = ?", fragment, version)
        return None if found is None else self._version(found)

    def versions(self, fragment: int, first: int, num_max: int, bytes_max: int) -> list[VersionInfo]:
        sql = (
            "SELECT info, is_retained, fragment, version, ingredients FROM versions WHERE fragment = ? "
            "AND version >= ? ORDER BY version LIMIT ?"
        )
        rows = self._that_fit(bytes_max, sql, fragment, first, num_max)
        return [self._version(found, found[4]) for found in rows]

    def updates(self, fragment: int, first: int, last: int) -> list[BlobRef]:
        sql = (
            "SELECT update_digest, update_bytes FROM versions WHERE fragment = ? AND version BETWEEN ? AND ? "
            "AND is_retained = 1 AND update_digest IS NOT NULL ORDER BY version"
        )
        return [blob_ref(*found) for found in self._all(sql, fragment, first, last)]

    def checkpoints(self, fragment: int, last: int) -> list[VersionInfo]:
        sql = (
            f"{self._VERSION} WHERE fragment = ? AND version <= ? AND is_checkpoint = 1 AND is_retained = 1 "
            "ORDER BY version DESC"
        )
        return [self._version(found) for found in self._all(sql, fragment, last)]

    def version_of_commit(self, commit_id: str) -> tuple[int, int] | None:
        found = self._one("SELECT fragment, version FROM versions WHERE commit_id = ?", commit_id)
        return None if found is None else (int(found[0]), int(found[1]))

    def put_version(self, info: VersionInfo, stats: CommitStats) -> None:
        packed, ingredients = encode_version(info)
        update_bytes = info.update.size_bytes if info.update else 0
        self._do(
            "INSERT INTO versions VALUES (?, ?, ?, 1, ?, ?, ?, ?, ?)",
            info.fragment,
            info.version,
            stats.commit_id or None,
            info.parameters is not None,
            info.update.digest if info.update else None,
            update_bytes,
            packed,
            ingredients,
        )
        if info.version > 0:
            self._add_to_sums(stats, update_bytes)

    def _add_to_sums(self, stats: CommitStats, update_bytes: int) -> None:
        self._do(
            "INSERT INTO sums VALUES (0, 1, ?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET rounds = rounds + 1, "
            "participants = participants + excluded.participants, fraction = fraction + excluded.fraction, "
            "staleness = staleness + excluded.staleness, tokens = tokens + excluded.tokens, "
            "update_bytes = update_bytes + excluded.update_bytes",
            stats.num_participants,
            stats.fraction,
            stats.staleness,
            stats.tokens,
            update_bytes,
        )

    def put_checkpoint(self, info: VersionInfo) -> None:
        packed, _ = encode_version(info)
        sql = "UPDATE versions SET info = ?, is_checkpoint = 1 WHERE fragment = ? AND version = ?"
        self._do(sql, packed, info.fragment, info.version)

    def retained(self, fragment: int, last: int) -> list[int]:
        sql = "SELECT version FROM versions WHERE fragment = ? AND version BETWEEN 1 AND ? AND is_retained = 1"
        return [int(found[0]) for found in self._all(sql, fragment, last)]

    def put_not_retained(self, fragment: int, version: int) -> None:
        self._do("UPDATE versions SET is_retained = 0 WHERE fragment = ? AND version = ?", fragment, version)

    def sums(self) -> RunTotals:
        found = self._one("SELECT rounds, participants, fraction, staleness, tokens, update_bytes FROM sums")
        return RunTotals(0, 0, 0.0, 0, 0, 0) if found is None else RunTotals(*found)

    # ----------------------------------------------------------------------------------------------------------- blobs

    def blob(self, digest: str) -> BlobRef | None:
        found = self._one("SELECT size_bytes FROM blobs WHERE digest = ?", digest)
        return None if found is None else blob_ref(digest, found[0])

    def put_blob(self, blob: BlobRef, stored_unix: float) -> None:
        self._do("INSERT OR REPLACE INTO blobs VALUES (?, ?, ?)", blob.digest, blob.size_bytes, stored_unix)

    def add_reference(self, digest: str, owner: str) -> None:
        self._do("INSERT OR IGNORE INTO refs VALUES (?, ?)", digest, owner)

    def move_references(self, owner: str, new_owner: str) -> None:
        self._do("INSERT OR IGNORE INTO refs SELECT digest, ? FROM refs WHERE owner = ?", new_owner, owner)
        self._do("DELETE FROM refs WHERE owner = ?", owner)

    def drop_references(self, owner: str) -> None:
        # A blob that has been referenced needs no grace period before deletion.
        self._do("UPDATE blobs SET stored_unix = 0 WHERE digest IN (SELECT digest FROM refs WHERE owner = ?)", owner)
        self._do("DELETE FROM refs WHERE owner = ?", owner)

    def unused_blobs(self) -> list[tuple[BlobRef, bool]]:
        sql = (
            "SELECT digest, size_bytes, stored_unix = 0 FROM blobs "
            "WHERE NOT EXISTS (SELECT 1 FROM refs WHERE refs.digest = blobs.digest) ORDER BY digest"
        )
        return [(blob_ref(found[0], found[1]), bool(found[2])) for found in self._all(sql)]

    def delete_blob(self, digest: str) -> None:
        self._do("DELETE FROM blobs WHERE digest = ?", digest)

    def digests(self) -> set[str]:
        return {found[0] for found in self._all("SELECT digest FROM blobs")}

    def stored_bytes(self) -> int:
        return int(self._one("SELECT TOTAL(size_bytes) FROM blobs")[0])

    # ---------------------------------------------------------------------------------------------------------- leases

    def lease(self, fragment: int) -> StoredLease | None:
        found = self._one("SELECT holder, incarnation, epoch, is_released FROM leases WHERE fragment = ?", fragment)
        return None if found is None else StoredLease(found[0], found[1], found[2], bool(found[3]))

    def leases(self) -> dict[int, StoredLease]:
        sql = "SELECT fragment, holder, incarnation, epoch, is_released FROM leases ORDER BY fragment"
        return {found[0]: StoredLease(found[1], found[2], found[3], bool(found[4])) for found in self._all(sql)}

    def put_lease(self, fragment: int, lease: StoredLease) -> None:
        values = (lease.holder, lease.incarnation, lease.epoch, int(lease.is_released))
        self._do("INSERT OR REPLACE INTO leases VALUES (?, ?, ?, ?, ?)", fragment, *values)

    # --------------------------------------------------------------------------------------------------------- reports

    def put_report(self, report: ReportInfo) -> int:
        seq = int(self._one("SELECT COALESCE(MAX(seq), 0) + 1 FROM reports")[0])
        packed = encode(report.model_copy(update={"seq": seq}))
        self._do("INSERT INTO reports VALUES (?, ?)", seq, packed)
        return len(packed)

    def reports(self, after: int, num_max: int, bytes_max: int, *, are_newest: bool = False) -> list[ReportInfo]:
        first = "SELECT info, seq FROM reports WHERE seq > ? ORDER BY seq LIMIT ?"
        newest = "SELECT info, seq FROM reports WHERE seq > ? ORDER BY seq DESC LIMIT ?"
        rows = self._that_fit(bytes_max, newest if are_newest else first, after, num_max)
        rows.sort(key=lambda found: int(found[1]))
        return [decode(ReportInfo, found[0], f"metric {found[1]}") for found in rows]
