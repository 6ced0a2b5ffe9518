"""One connection to the schema of a run, with timeouts and with errors that name no credential.

Arguments are bound on the client, so that many statements fit in one message and cost one round trip. Settings
are sent with each transaction and end with it, so a pooler may give every transaction another session.
"""

import itertools
import os
import re
import socket
from collections.abc import Sequence
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import TransactionStatus

from isles.brokers.store.errors import StoreFencedError, StoreIntegrityError, StoreUnavailableError
from isles.brokers.store.urls import IndexUrl
from isles.proto.errors import ConfigError, IslesError, StoreError

FENCED: Final = "IS001"
"""SQLSTATE of a failed epoch check."""
REPLY_SECONDS: Final = 30.0
"""Wait for a reply. A frozen server still acknowledges TCP packets, so keepalives do not detect it."""
DEFAULTS: Final = {
    "application_name": "isles",
    "connect_timeout": 5,
    "keepalives_idle": 2,
    "keepalives_interval": 1,
    "tcp_user_timeout": 5000,
}
"""libpq parameters that detect a vanished server within seconds. The URL overrides them."""
SETTINGS: Final = (
    'SET LOCAL search_path = "{schema}"; SET LOCAL jit = off; SET LOCAL extra_float_digits = 3; '
    "SET LOCAL idle_in_transaction_session_timeout = {idle_ms:.0f}; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; "
)
REFUSED: Final = re.compile(r"authentication failed|no password supplied|does not exist|pg_hba|invalid .*value|denied")
"""Connection failures that waiting does not fix. libpq reports no SQLSTATE for them."""
READ_ONLY: Final = "session is read-only"
"""libpq's words for a server that does not accept writes."""


class _TimedConnection(psycopg.Connection[Any]):
    def wait(self, gen: Any, interval: float = 0.1, timeout: float | None = None) -> Any:
        return super().wait(gen, interval, timeout or REPLY_SECONDS)


class Connection:
    """An autocommit connection. Not thread-safe."""

    def __init__(self, url: IndexUrl, *, has_worked: bool = False, is_writing: bool = True) -> None:
        """Connect to the primary among the URL's hosts. Unless `is_writing`, a replica will do if there is none.

        Raises StoreUnavailableError, or ConfigError if the login is refused and never `has_worked`.
        """
        self.url = url
        try:
            self._connection = _connect(url, is_writing=is_writing)
        except psycopg.ProgrammingError, UnicodeError:  # its text may quote the password
            raise ConfigError(
                f"The URL of the index {url} has an unknown parameter or a bad percent sign. Use `schema` and libpq's "
                "parameters, and percent-encode the password."
            ) from None
        except psycopg.Error as error:
            if not has_worked and REFUSED.search(str(error)):
                text = f"Cannot log in to the index {url} ({_cause(error)}). Check the URL and PGPASSWORD."
                raise ConfigError(text) from None
            raise self._translate(error) from None
        self._cursor = psycopg.ClientCursor(self._connection)
        # The timeout frees the locks of a frozen broker even if its successor may not end the session.
        self._settings = SETTINGS.format(schema=url.schema, idle_ms=REPLY_SECONDS * 1000 * is_writing)
        if self.run("SHOW synchronous_commit") == [("off",)]:
            self._settings += "SET LOCAL synchronous_commit = on; "

    @property
    def is_closed(self) -> bool:
        return self._connection.closed

    @property
    def is_aborted(self) -> bool:
        """Whether an error has aborted the open transaction."""
        return self._connection.info.transaction_status == TransactionStatus.INERROR

    def format(self, sql: str, arguments: Sequence[Any]) -> str:
        """Replace each `?` with a quoted argument."""
        try:
            return self._cursor.mogrify(sql.replace("?", "%s"), [_adapt(value) for value in arguments])
        except psycopg.Error as error:
            raise self._translate(error) from None

    def run(self, sql: str, *arguments: Any) -> list[Any]:
        """Run one or more statements in one round trip, and return the rows of the last."""
        try:
            start = self._settings if self._connection.info.transaction_status == TransactionStatus.IDLE else ""
            self._cursor.execute((start + (self.format(sql, arguments) if arguments else sql)).encode())
            self._cursor.set_result(-1)
            return [] if self._cursor.rownumber is None else self._cursor.fetchall()
        except psycopg.Error as error:
            failure = self._translate(error)
            if not isinstance(failure, StoreIntegrityError):
                self.close()
            raise failure from None

    def close(self) -> None:
        self._connection.close()

    def _translate(self, error: psycopg.Error) -> IslesError:
        url, cause = self.url, _cause(error)
        if error.sqlstate == FENCED:
            return fenced(url)
        if isinstance(error, psycopg.IntegrityError | psycopg.DataError):
            return StoreIntegrityError(f"The index refused a statement ({cause}).")
        if isinstance(error, psycopg.errors.InsufficientPrivilege):
            return ConfigError(
                f"The user of the index {url} lacks a privilege ({cause}). Make it the owner of the schema, or grant "
                "it CREATE on the database."
            )
        if isinstance(error, psycopg.errors.ReadOnlySqlTransaction) or READ_ONLY in str(error):
            return StoreUnavailableError(
                f"The index {url} is read-only: only a replica answers, or writes are switched off. List the primary "
                "among the URL's hosts, or wait until a replica has been promoted."
            )
        if isinstance(error, psycopg.ProgrammingError):
            return StoreError(f"The index {url} is damaged ({cause}). Restore the run from a copy.")
        return StoreUnavailableError(f"The index {url} is unavailable ({cause}). Check the server and the network.")


def _connect(url: IndexUrl, *, is_writing: bool) -> _TimedConnection:
    def connect(kind: str) -> _TimedConnection:
        stated = conninfo_to_dict(url.conninfo)
        options: dict[str, Any] = {**DEFAULTS, "target_session_attrs": kind, **stated, "client_encoding": "UTF8"}
        return _TimedConnection.connect(autocommit=True, prepare_threshold=None, **options)

    try:
        return connect("read-write")
    except psycopg.OperationalError as error:
        if is_writing or READ_ONLY not in str(error):
            raise
    return connect("any")


def hosts_of(url: IndexUrl) -> tuple[str, ...]:
    """Return the addresses that the URL or the environment gives for the database, as HOST:PORT."""
    stated = conninfo_to_dict(url.conninfo)

    def option(name: str) -> str:
        return str(stated.get(name) or os.environ.get(f"PG{name.upper()}", ""))

    hosts, ports = (option("hostaddr") or option("host")).split(","), option("port").split(",")
    service = option("service") and f"service={option('service')}/"
    default = "" if service else f"{socket.gethostname()}/socket"
    return tuple(f"{service}{host or default}:{port or 5432}" for host, port in zip(hosts, itertools.cycle(ports)))


def fenced(url: IndexUrl) -> StoreFencedError:
    return StoreFencedError(f"Another process has taken the lease of the index {url}.")


def _cause(error: psycopg.Error) -> str:
    return " ".join(str(error).partition("\n")[0].split()) or "no reply"


def _adapt(value: Any) -> Any:
    if isinstance(value, str):
        return value.replace("\0", "\N{REPLACEMENT CHARACTER}")  # PostgreSQL cannot store NUL in text
    return int(value) if isinstance(value, bool) else value
