"""The `Index` in SQL. Only one thread may use it at a time, though not necessarily the thread that opened it."""

from collections.abc import Collection, Sequence
from typing import Any

from isles.brokers.store.index import CommitStats, RunTotals, StoredLease, StoredRow
from isles.brokers.store.sql.encoding import BLOBS, blob_ref, decode, decode_version, encode, encode_version
from isles.brokers.store.sql.learners import LearnerTables
from isles.brokers.store.sql.schema import tables
from isles.brokers.store.sql.transactions import Database, Transactions
from isles.proto.messages import BlobRef, Contribution, ReportInfo, VersionInfo


class SqlIndex(LearnerTables):
    """All methods of `Index`. A subclass connects them to a database engine."""

    def __init__(self, database: Database) -> None:
        self._transactions = Transactions(database)
        self._current: set[tuple[str, str, str]] = set()
        """Cache of incarnations known to be current, since every message is checked."""

    def load(self, source: SqlIndex) -> None:
        """Replace all rows with those of another index. Small values that only this index has are kept."""
        for table in tables():
            with self.transaction():
                if table != "meta":
                    self._do(f"DELETE FROM {table}")  # noqa: S608 - a name from the schema
                for rows in source.scan(table):
                    self.put(table, *rows)

    # ---------------------------------------------------------------------------------------------------- small values

    def value(self, key: str) -> bytes | None:
        found = self._one("SELECT CAST(value AS BLOB) FROM meta WHERE key = ?", key)
        return None if found is None else bytes(found[0])

    def put_value(self, key: str, value: bytes) -> None:
        self.put("meta", (key, value))

    def delete_value(self, key: str) -> None:
        self._do("DELETE FROM meta WHERE key = ?", key)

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
        self.put("incarnations", (role, name, incarnation, 1))

    # ------------------------------------------------------------------------------------------------------------ rows

    _ROW = "SELECT contribution, state, settled_in, reason, learner, fragment FROM rows"

    @staticmethod
    def _row(found: Any) -> StoredRow:
        what = f"worker {found[4]}'s row of fragment {found[5]}"
        return StoredRow(decode(Contribution, found[0], what), *found[1:4])

    def row(self, learner: str, fragment: int) -> StoredRow | None:
        found = self._one(f"{self._ROW} WHERE learner = ? AND fragment = ?", learner, fragment)
        return None if found is None else self._row(found)

    def rows_of(self, learner: str) -> list[StoredRow]:
        return [self._row(found) for found in self._all(f"{self._ROW} WHERE learner = ? ORDER BY fragment", learner)]

    def pending(self, fragment: int) -> list[StoredRow]:
        sql = f"{self._ROW} WHERE fragment = ? AND state = 'pending' ORDER BY learner"
        return [self._row(found) for found in self._all(sql, fragment)]

    def rows(self, learners: Collection[str], fragment: int) -> dict[str, StoredRow]:
        sql = f"{self._ROW} WHERE learner IN ? AND fragment = ?"
        return {found[4]: self._row(found) for found in self._all(sql, list(learners), fragment)}

    def rejected_rows(self, learners: Collection[str]) -> list[StoredRow]:
        sql = f"{self._ROW} WHERE learner IN ? AND state = 'rejected' ORDER BY learner, fragment"
        return [self._row(found) for found in self._all(sql, list(learners))]

    def put_row(self, *rows: StoredRow) -> None:
        values = [(r.id.learner, r.id.fragment, encode(r.contribution), r.state, r.settled_in, r.reason) for r in rows]
        self.put("rows", *values)

    def put_merged(self, learners: Collection[str], fragment: int, version: int) -> None:
        sql = "UPDATE rows SET state = 'merged', settled_in = ?, reason = '' WHERE learner IN ? AND fragment = ?"
        self._do(sql, version, list(learners), fragment)

    def num_pending(self) -> dict[int, int]:
        return dict(self._all("SELECT fragment, COUNT(*) FROM rows WHERE state = 'pending' GROUP BY fragment"))

    def pending_learners(self) -> set[str]:
        return {found[0] for found in self._all("SELECT learner FROM rows WHERE state = 'pending'")}

    def add_accepted(self, learner: str, fragment: int, tokens: int) -> None:
        sql = (
            "INSERT INTO accepted VALUES (?, ?, ?) "
            "ON CONFLICT (learner, fragment) DO UPDATE SET tokens = accepted.tokens + excluded.tokens"
        )
        self._do(sql, learner, fragment, tokens)

    def tokens_accepted(self, learners: Collection[str]) -> dict[str, int]:
        sql = "SELECT learner, MAX(tokens) FROM accepted WHERE learner IN ? GROUP BY learner"
        return {learner: int(tokens) for learner, tokens in self._all(sql, list(learners))}

    def answered(self, learner: str, fragment: int) -> tuple[str, int] | None:
        found = self._one(
            "SELECT incarnation, number FROM answered WHERE learner = ? AND fragment = ?", learner, fragment
        )
        return None if found is None else (str(found[0]), int(found[1]))

    def put_answered(self, learner: str, fragment: int, incarnation: str, number: int) -> None:
        self.put("answered", (learner, fragment, incarnation, number))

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
            "SELECT info, is_retained, fragment, version FROM "
            "(SELECT f, (SELECT MAX(version) FROM versions WHERE fragment = f) AS v FROM fragments) AS heads "
            "CROSS JOIN versions WHERE fragment = f AND version = v ORDER BY fragment"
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
        if info.is_merged:
            self._add_to_sums(stats, update_bytes)

    def _add_to_sums(self, stats: CommitStats, update_bytes: int) -> None:
        self._do(
            "INSERT INTO sums VALUES (0, 1, ?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET rounds = sums.rounds + 1, "
            "participants = sums.participants + excluded.participants, fraction = sums.fraction + excluded.fraction, "
            "staleness = sums.staleness + excluded.staleness, tokens = sums.tokens + excluded.tokens, "
            "update_bytes = sums.update_bytes + excluded.update_bytes",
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
        return sorted(int(found[0]) for found in self._all(sql, fragment, last))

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
        self.put("blobs", (blob.digest, blob.size_bytes, stored_unix))

    def add_reference(self, digest: str, owner: str) -> None:
        self.put("refs", (digest, owner))

    def move_references(self, owners: list[str], new_owner: str) -> None:
        self._do(
            "INSERT INTO refs SELECT digest, ? FROM refs WHERE owner IN ? ON CONFLICT DO NOTHING", new_owner, owners
        )
        self._do("DELETE FROM refs WHERE owner IN ?", owners)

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

    def delete_blob(self, *digests: str) -> None:
        if digests:
            self._do("DELETE FROM blobs WHERE digest IN ?", list(digests))

    def blobs(self) -> list[BlobRef]:
        return [
            blob_ref(*found) for found in self._all("SELECT digest, size_bytes FROM blobs ORDER BY stored_unix, digest")
        ]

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
        self.put("leases", (fragment, *values))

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

    # ------------------------------------------------------------------------------------------------------- telemetry

    def telemetry(self) -> list[tuple[str, int, bytes]]:
        return self._all("SELECT kind, seq, body FROM telemetry ORDER BY kind, seq")

    def put_telemetry(self, rows: Sequence[tuple[str, int, bytes]]) -> None:
        self.put("telemetry", *rows)

    def delete_telemetry(self, keys: Sequence[tuple[str, int]]) -> None:
        self._do_for_each("DELETE FROM telemetry WHERE kind = ? AND seq = ?", keys)
