"""SQLite schema of the index, and the encoding of column values."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, TypeVar

import msgpack

from isles.brokers.store.index import DamagedEntryError
from isles.proto.messages import BlobRef, Part, VersionInfo

FORMAT: Final = 5
"""Schema version. Use a new number for every change that an older broker cannot read."""
FORMAT_WITH_FEATURES: Final = 6
"""The same schema, for a run with features. Releases that would ignore them refuse this format."""
FORMATS: Final = (FORMAT, FORMAT_WITH_FEATURES)

BLOBS: Final = ("update", "parameters", "momentum", "remainder")
"""A version's blob fields, which are cleared once it is pruned."""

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
"""

REFS_KEPT: Final = 4096
"""Size of the cache of validated BlobRefs, about 2 MB. All clients request the newest versions, and validation costs
half as much as the lookup.
"""

UNREADABLE: Final = (msgpack.UnpackException, LookupError, RecursionError, TypeError, ValueError)
"""Exceptions that decoding corrupt bytes can raise."""

_P = TypeVar("_P", bound=Part)


def connect(path: Path | str) -> sqlite3.Connection:
    """Open the database in autocommit mode, with durable commits."""
    database = sqlite3.connect(path, isolation_level=None, check_same_thread=False, cached_statements=256)
    database.execute("PRAGMA fullfsync=ON")  # macOS; also applies to WAL checkpoints
    database.execute("PRAGMA journal_mode=WAL")
    database.execute("PRAGMA synchronous=FULL")
    database.execute("PRAGMA temp_store=MEMORY")
    return database


@lru_cache(REFS_KEPT)
def blob_ref(digest: str, size_bytes: int) -> BlobRef:
    return BlobRef(digest=digest, size_bytes=size_bytes)


def encode(part: Part) -> bytes:
    packed: bytes = msgpack.packb(part.model_dump(mode="python", exclude_defaults=True))
    return packed


def unpack(data: bytes) -> Any:
    """Unpack msgpack data without validating it."""
    return msgpack.unpackb(data, use_list=False, strict_map_key=False)


def decode(cls: type[_P], data: bytes, what: str) -> _P:
    """Decode and validate a stored value. Raises DamagedEntryError, naming the entry as `what`."""
    with _entry(what):
        return cls.model_validate(unpack(data), strict=True)


def encode_version(info: VersionInfo) -> tuple[bytes, bytes]:
    """Encode a version and its merge inputs separately, since most readers need only the version."""
    fields = info.model_dump(mode="python", exclude_defaults=True)
    ingredients = fields["recipe"].pop("ingredients") if info.recipe is not None else ()
    return msgpack.packb(fields), msgpack.packb(ingredients)


def decode_version(info: bytes, fragment: int, version: int, ingredients: bytes) -> VersionInfo:
    """Decode a version with its merge inputs. Raises DamagedEntryError if it is corrupt or in the wrong row."""
    with _entry(f"version {version} of fragment {fragment}"):
        fields = unpack(info)
        if "recipe" in fields:
            fields["recipe"]["ingredients"] = unpack(ingredients)
        found = VersionInfo.model_validate(fields, strict=True)
        if (found.fragment, found.version) != (fragment, version):
            raise ValueError("the entry holds a different version")
        return found


@contextmanager
def _entry(what: str) -> Iterator[None]:
    try:
        yield
    except UNREADABLE as error:
        raise DamagedEntryError(
            f"the entry of {what} in the index of the store is damaged ({type(error).__name__}): stop the broker and "
            "restore the store folder from a copy"
        ) from error
