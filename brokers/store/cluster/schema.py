"""Create the PostgreSQL schema of a run: the common tables, the broker lease and the names of S3 objects."""

import re
import secrets
from typing import Final

from isles.brokers.store.cluster.connection import FENCED, Connection
from isles.brokers.store.index import FORMAT
from isles.brokers.store.sql.schema import META, SCHEMA
from isles.proto.errors import ConfigError

LOCAL: Final = "shared/"
"""Prefix of the small values that describe this database and its brokers. A copy of the run omits them."""
DIALECT: Final = {
    "INTEGER": "BIGINT",
    "REAL": "DOUBLE PRECISION",
    "BLOB": "BYTEA",
    "TEXT": 'TEXT COLLATE "C"',
    "WITHOUT ROWID": "",
}
"""SQLite's words and PostgreSQL's. The collation sorts names as SQLite does, whatever the database's locale."""

# `epoch` is a key, so FOR KEY SHARE makes a takeover wait for an open write transaction but lets renewals pass.
OWN_TABLES: Final = """
CREATE TABLE broker_lease (
    epoch BIGINT PRIMARY KEY, holder TEXT NOT NULL, address TEXT NOT NULL, expires TIMESTAMPTZ NOT NULL);
CREATE TABLE bucket (store_id TEXT PRIMARY KEY, url TEXT NOT NULL);
CREATE TABLE objects (digest TEXT COLLATE "C" PRIMARY KEY REFERENCES blobs ON DELETE CASCADE, name TEXT NOT NULL);
CREATE AGGREGATE total (DOUBLE PRECISION) (SFUNC = float8pl, STYPE = DOUBLE PRECISION, INITCOND = '0');
CREATE FUNCTION check_epoch(mine BIGINT, is_writing BOOLEAN) RETURNS VOID LANGUAGE plpgsql AS $$
BEGIN
    IF is_writing THEN
        PERFORM FROM broker_lease WHERE epoch = mine FOR KEY SHARE;
    ELSE
        PERFORM FROM broker_lease WHERE epoch = mine;
    END IF;
    IF NOT FOUND THEN
        RAISE 'the broker lease has a newer epoch' USING ERRCODE = ?;
    END IF;
END $$;
INSERT INTO broker_lease VALUES (0, '', '', 'epoch');
INSERT INTO bucket VALUES (?, '');
INSERT INTO meta VALUES ('format', ?)
"""


def exists(connection: Connection) -> bool:
    """Return whether the schema holds an index. Raises ConfigError if it holds other tables instead."""
    found = connection.run("SELECT tablename FROM pg_tables WHERE schemaname = ? ORDER BY 1", connection.url.schema)
    if found and ("broker_lease",) not in found:
        raise ConfigError(
            f"{connection.url} is not an index and is not empty (it has the table {found[0][0]!r}). Choose a new "
            "schema with ?schema=NAME."
        )
    return bool(found)


def create(connection: Connection) -> None:
    """Create an empty index atomically. Raises StoreError if another process has just done so."""
    name = connection.url.schema
    # A user who was given a schema may lack the privilege that even CREATE SCHEMA IF NOT EXISTS needs.
    start = "" if connection.run("SELECT 1 FROM pg_namespace WHERE nspname = ?", name) else f'CREATE SCHEMA "{name}";'
    common = re.sub("|".join(DIALECT), lambda word: DIALECT[word[0]], META + SCHEMA)
    connection.run(start + common + OWN_TABLES, FENCED, secrets.token_hex(8), str(FORMAT).encode())
