"""The tables of the index, in SQLite's dialect. PostgreSQL's definitions are derived from them."""

import sqlite3
from contextlib import closing
from functools import cache
from typing import Final, NamedTuple

from isles.brokers.store.index import FORMAT, OLDEST_FORMAT
from isles.proto.errors import StoreError

META: Final = "CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;"
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS counters (name TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS incarnations (
    role TEXT NOT NULL, name TEXT NOT NULL, incarnation TEXT NOT NULL, is_current INTEGER NOT NULL,
    PRIMARY KEY (role, name, incarnation)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS rows (
    learner TEXT NOT NULL, fragment INTEGER NOT NULL, contribution BLOB NOT NULL, state TEXT NOT NULL,
    settled_in INTEGER, reason TEXT NOT NULL, PRIMARY KEY (learner, fragment));
CREATE INDEX IF NOT EXISTS rows_pending ON rows (fragment, learner) WHERE state = 'pending';
CREATE TABLE IF NOT EXISTS accepted (
    learner TEXT NOT NULL, fragment INTEGER NOT NULL, tokens INTEGER NOT NULL,
    PRIMARY KEY (learner, fragment)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS answered (
    learner TEXT NOT NULL, fragment INTEGER NOT NULL, incarnation TEXT NOT NULL, number INTEGER NOT NULL,
    PRIMARY KEY (learner, fragment)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS versions (
    fragment INTEGER NOT NULL, version INTEGER NOT NULL, commit_id TEXT UNIQUE, is_retained INTEGER NOT NULL,
    is_checkpoint INTEGER NOT NULL, update_digest TEXT, update_bytes INTEGER NOT NULL, info BLOB NOT NULL,
    ingredients BLOB NOT NULL, PRIMARY KEY (fragment, version));
CREATE INDEX IF NOT EXISTS versions_retained ON versions (fragment, version) WHERE is_retained = 1;
CREATE INDEX IF NOT EXISTS checkpoints ON versions (fragment, version) WHERE is_checkpoint = 1 AND is_retained = 1;
CREATE TABLE IF NOT EXISTS sums (
    id INTEGER PRIMARY KEY, rounds INTEGER NOT NULL, participants INTEGER NOT NULL, fraction REAL NOT NULL,
    staleness INTEGER NOT NULL, tokens INTEGER NOT NULL, update_bytes INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS blobs (
    digest TEXT PRIMARY KEY, size_bytes INTEGER NOT NULL, stored_unix REAL NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS refs (digest TEXT NOT NULL, owner TEXT NOT NULL, PRIMARY KEY (digest, owner)) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS refs_by_owner ON refs (owner);
CREATE TABLE IF NOT EXISTS leases (
    fragment INTEGER PRIMARY KEY, holder TEXT NOT NULL, incarnation TEXT NOT NULL, epoch INTEGER NOT NULL,
    is_released INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS learners (
    learner TEXT PRIMARY KEY, region TEXT NOT NULL, incarnation TEXT NOT NULL, is_live INTEGER NOT NULL,
    last_seen_unix REAL NOT NULL, tokens_per_second REAL NOT NULL, step_seconds REAL NOT NULL,
    key_name TEXT NOT NULL DEFAULT '', rejoin_digest TEXT NOT NULL DEFAULT '', has_rejoin INTEGER NOT NULL DEFAULT 0,
    num_rejected INTEGER NOT NULL DEFAULT 0, rejected_reason TEXT NOT NULL DEFAULT '',
    quarantined_until_unix REAL NOT NULL DEFAULT 0, rejected_incarnation TEXT NOT NULL DEFAULT '',
    rejected_number INTEGER NOT NULL DEFAULT 0, dormant_tokens INTEGER) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS learners_awake ON learners (learner) WHERE dormant_tokens IS NULL;
CREATE INDEX IF NOT EXISTS learners_quarantined ON learners (learner) WHERE quarantined_until_unix > 0;
CREATE INDEX IF NOT EXISTS learners_by_incarnation ON learners (incarnation);
CREATE TABLE IF NOT EXISTS work (
    learner TEXT NOT NULL, incarnation TEXT NOT NULL, tokens INTEGER NOT NULL, steps INTEGER NOT NULL,
    PRIMARY KEY (learner, incarnation)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS shards (shard INTEGER PRIMARY KEY, cursor INTEGER NOT NULL, holder TEXT NOT NULL);
CREATE INDEX IF NOT EXISTS shards_by_holder ON shards (holder, cursor);
CREATE TABLE IF NOT EXISTS reports (seq INTEGER PRIMARY KEY, info BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS telemetry (
    kind TEXT NOT NULL, seq INTEGER NOT NULL, body BLOB NOT NULL, PRIMARY KEY (kind, seq));
"""

SCAN_ROWS: Final = 128
"""Rows per batch when copying a table. A version of a large run takes about 100 kB."""


class Table(NamedTuple):
    """The columns of a table, which start with its primary key."""

    columns: tuple[str, ...]
    num_keys: int


@cache
def tables() -> dict[str, Table]:
    """Describe every table of the schema."""
    found = {}
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(META + SCHEMA)
        for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'"):
            columns = dict(database.execute("SELECT name, pk > 0 FROM pragma_table_info(?)", (name,)))
            found[name] = Table(tuple(columns), sum(columns.values()))
    return found


@cache
def upsert(table: str, columns: tuple[str, ...] = ()) -> str:
    """Return the statement that inserts or replaces these columns of a row, or else all of them."""
    columns, num_keys = columns or tables()[table].columns, tables()[table].num_keys
    updates = ", ".join(f"{name} = excluded.{name}" for name in columns[num_keys:])
    return (
        f"INSERT INTO {table} ({', '.join(columns)}) VALUES ({', '.join('?' * len(columns))}) "  # noqa: S608
        f"ON CONFLICT ({', '.join(columns[:num_keys])}) DO {f'UPDATE SET {updates}' if updates else 'NOTHING'}"
    )


def check_format(value: bytes, place: object) -> None:
    """Raise StoreError unless this build can read an index with this `format` value."""
    found = int(value) if value.isdigit() else -1
    if not OLDEST_FORMAT <= found <= FORMAT:
        raise StoreError(
            f"The index {place} has format {found}, but this release of isles supports only {OLDEST_FORMAT} to "
            f"{FORMAT}. Use the release that last opened the run, or start a new run in an empty folder. "
            "The index was not changed."
        )
