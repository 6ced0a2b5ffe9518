"""A store in PostgreSQL and S3, and the lease that lets one process at a time write to it.

Each acquisition raises the lease's epoch, which fences the previous holder. Expiry only permits a takeover, and is
measured on PostgreSQL's clock, so safety depends on no clock.
"""

import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from isles.brokers.store.condition import ORPHAN_SECONDS
from isles.brokers.store.errors import StoreFencedError, StoreUnavailableError, incomplete_copy, store_error
from isles.brokers.store.local.lock import StoreLock
from isles.brokers.store.store import INCOMPLETE, Store
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.proto.errors import ConfigError, IslesError, StoreError, StoreLockedError, UsageError
from isles.proto.runtime.extras import not_installed

try:
    from isles.brokers.store.cluster import schema
    from isles.brokers.store.cluster.blobs import S3Blobs
    from isles.brokers.store.cluster.bucket import Bucket, blob_objects
    from isles.brokers.store.cluster.cache import BlobCache
    from isles.brokers.store.cluster.claims import SESSION, Claims, Holder, OwnClaim
    from isles.brokers.store.cluster.connection import Connection, fenced
    from isles.brokers.store.cluster.index import PostgresIndex
    from isles.brokers.store.cluster.standbys import StandbyList
    from isles.brokers.store.cluster.upkeep import Upkeep
except ModuleNotFoundError as missing:
    raise not_installed(str(missing.name), "A store in PostgreSQL and S3", "cluster") from missing

COMMAND_LEASE_SECONDS: Final = 10.0
"""Lease period of a command that writes to the store, and so the wait after such a command is killed."""
END_TRANSACTIONS: Final = (
    "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE relation = 'broker_lease'::regclass "
    "AND mode = 'RowShareLock' AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) "
    "AND EXISTS (SELECT FROM broker_lease WHERE expires <= clock_timestamp() OR holder = ?)"
)
"""Ends the write transaction of an expired holder of this run's lease. A frozen one would keep its locks."""


class BrokerLease(NamedTuple):
    """The last acquisition of the lease. `seconds_left` is 0 once it has expired or been released."""

    epoch: int
    holder: str
    address: str
    seconds_left: float


class SharedStore:
    """Access to one run's shared store. Thread-safe.

    Methods raise StoreUnavailableError during an outage, and reconnect at the next call. Each request is a single
    message, so a process that freezes holds no lock through this class.
    """

    def __init__(self, index: IndexUrl, blobs: BlobsUrl | None = None) -> None:
        """Do no I/O. `blobs` defaults to the URL that the index has recorded."""
        self.url = index
        self._blobs = blobs
        self._lock = threading.RLock()
        self._connection: Connection | None = None
        self._exists = False
        self._is_known_address = False
        self.is_patient = False
        """Whether a lost privilege or a missing table counts as an outage, as it does once a broker has started."""
        self.standbys = StandbyList(self._run)

    def create(self) -> None:
        """Create an empty index if the schema has none."""
        with self._lock:
            if not self.exists():
                try:
                    schema.create(self._connect())
                except StoreError:
                    if not self.exists():
                        raise

    def exists(self) -> bool:
        """Return whether the schema holds an index."""
        with self._lock:
            self._exists = self._exists or schema.exists(self._connect())
            return self._exists

    def prepare(self, *, is_copying: bool = False) -> None:
        """Create the store if it is missing, and check it before the first acquisition of the lease.

        Raises ConfigError if the blobs URL is not that of the index, and IndexMismatchError if the index is not the
        current one.
        """
        self.create()
        if not is_copying and self.value(INCOMPLETE) is not None:
            raise incomplete_copy(self.url)
        if self._run("SELECT 1 FROM bucket WHERE url = ''"):
            self._bucket().mark()
            self._run("UPDATE bucket SET url = ? WHERE url = ''", str(self._blobs))
        bucket = self._bucket()
        bucket.check()
        self._run("UPDATE bucket SET url = ?", str(bucket.url))  # commands follow a changed endpoint
        claims = self.claims()
        self._is_known_address = claims.check()
        if self._is_known_address:
            claims.record_hosts()

    def claims(self) -> Claims:
        return Claims(self.url, self._run, self._bucket())

    def is_replica(self) -> bool:
        return bool(self._run("SELECT pg_is_in_recovery()")[0][0])

    def object_names(self) -> dict[str, str]:
        """Return the name of each blob's object by digest. It is empty for a blob that a copy had to leave out."""
        return dict(self._run("SELECT digest, COALESCE(name, '') FROM blobs LEFT JOIN objects USING (digest)"))

    def adopt(self) -> None:
        """Make this index the current one for its bucket. Raises StoreLockedError if a process holds the lease."""
        claims = self.claims()
        newest = max((one.epoch for one in blob_objects(claims.bucket.listing())), default=0)
        self._run("UPDATE broker_lease SET epoch = ? WHERE epoch < ? AND expires <= clock_timestamp()", newest, newest)
        with self._leased() as epoch:
            [(session,)] = self._run(f"SELECT {SESSION}")
            OwnClaim(claims, Holder(epoch, session, is_adopting=True)).advance()
            self._run("UPDATE bucket SET url = ?", str(claims.bucket.url))

    def open(
        self,
        epoch: int | None,
        folder: Path | None = None,
        *,
        is_copying: bool = False,
        orphan_seconds: float = ORPHAN_SECONDS,
    ) -> Store:
        """Open the store as the holder of `epoch`, or as a read-only snapshot if it is None. Does not wait for S3.

        A broker passes the `folder` for its cache, and then waits for S3 during an outage instead of failing. Only a
        broker and a copy claim the bucket and write to it.
        """
        claims, holder = self.claims(), None
        claims.bucket.own_epoch = epoch
        with ExitStack() as undo:
            lock = None if folder is None else StoreLock(folder)
            if lock is not None:
                undo.callback(lock.release)
            connection = undo.enter_context(
                closing(Connection(self.url, has_worked=True, is_writing=epoch is not None))
            )
            if epoch is not None and (folder is not None or is_copying):
                with self._patience():
                    holder = Holder(epoch, connection.run(f"SELECT {SESSION}")[0][0], self._is_known_address)
            index = PostgresIndex(connection, epoch)
            if not is_copying and index.value(INCOMPLETE) is not None:
                raise incomplete_copy(self.url)
            try:
                cache = BlobCache(folder)
            except OSError as error:
                text = f"Cannot create the blob cache ({error}). Fix the folder or choose another."
                raise store_error(text, error, folder or Path()) from error
            undo.pop_all()
        upkeep = None if holder is None else Upkeep(claims, holder, index.objects, index.news, orphan_seconds)
        blobs = S3Blobs(
            claims.bucket, cache, index.objects, epoch=epoch or 0, upkeep=upkeep, is_patient=folder is not None
        )
        return Store(index, blobs, lock, remote=blobs)

    def close(self) -> None:
        """Close the connection. Stores that were opened have their own."""
        with self._lock:
            if self._connection is not None:
                self._connection.close()

    # ----------------------------------------------------------------------------------------------------------- lease

    def lease(self) -> BrokerLease:
        sql = "SELECT epoch, holder, address, EXTRACT(EPOCH FROM expires - clock_timestamp()) FROM broker_lease"
        [(epoch, holder, address, seconds)] = self._run(sql)
        return BrokerLease(epoch, holder, address, max(0.0, float(seconds)))

    def acquire(self, holder: str, seconds: float, address: str = "") -> int | None:
        """Take the lease and return its new epoch, or None while another holder has it. `holder` names one process."""
        lease = self.lease()
        if lease.seconds_left and lease.holder != holder:
            return None
        with suppress(ConfigError, StoreUnavailableError):  # another user's session, which its idle timeout will end
            self._run(END_TRANSACTIONS, holder)
        sql = (
            "SET LOCAL lock_timeout = '2s'; UPDATE broker_lease SET epoch = epoch + 1, holder = ?, address = ?, "
            "expires = clock_timestamp() + make_interval(secs => ?) "
            "WHERE expires <= clock_timestamp() OR holder = ? RETURNING epoch"
        )
        found = self._run(sql, holder, address, seconds, holder)
        return int(found[0][0]) if found else None

    def renew(self, epoch: int, seconds: float) -> None:
        """Let the lease expire `seconds` from now. Raises StoreFencedError if it has a newer epoch."""
        sql = (
            "UPDATE broker_lease SET expires = clock_timestamp() + make_interval(secs => ?) WHERE epoch = ? RETURNING 1"
        )
        if not self._run(sql, seconds, epoch):
            raise fenced(self.url)

    def release(self, epoch: int) -> None:
        """Let a standby take over at once. If that fails, the lease expires by itself."""
        with suppress(IslesError):
            self.renew(epoch, 0.0)

    @contextmanager
    def hold(self, *, is_copying: bool = False) -> Iterator[Store]:
        """Open the store under the lease, for a command. Raises StoreLockedError if another process holds it."""
        with self._leased() as epoch, closing(self.open(epoch, is_copying=is_copying)) as store:
            yield store

    def in_use(self, lease: BrokerLease) -> StoreLockedError:
        """Build the error for a command that needs the lease."""
        return StoreLockedError(
            f"The store {self.url} is in use by {lease.address or lease.holder}. Stop all its brokers, standbys "
            f"included. If that process was killed, try again in {lease.seconds_left + 0.5:.0f} s."
        )

    @contextmanager
    def _leased(self) -> Iterator[int]:
        epoch = self.acquire(f"command-{secrets.token_hex(8)}", COMMAND_LEASE_SECONDS)
        if epoch is None:
            raise self.in_use(self.lease())
        is_done = threading.Event()
        renewer = threading.Thread(target=self._keep, args=(epoch, is_done), name="lease", daemon=True)
        renewer.start()
        try:
            yield epoch
        finally:
            is_done.set()
            renewer.join(COMMAND_LEASE_SECONDS)
            self.release(epoch)

    def _keep(self, epoch: int, is_done: threading.Event) -> None:
        while not is_done.wait(COMMAND_LEASE_SECONDS / 4):
            with suppress(IslesError):  # the command's next transaction reports it
                self.renew(epoch, COMMAND_LEASE_SECONDS)

    # ------------------------------------------------------------------------------------------ values without a lease

    def value(self, key: str) -> bytes | None:
        """Read one of the index's small values."""
        found = self._run("SELECT value FROM meta WHERE key = ?", key)
        return bytes(found[0][0]) if found else None

    def update_value(self, key: str, change: Callable[[bytes | None], bytes]) -> bytes:
        """Replace a value atomically and return the new one. `change` is called again if another writer came first."""
        sql = (
            "INSERT INTO meta VALUES (?, ?) "
            "ON CONFLICT (key) DO UPDATE SET value = excluded.value WHERE meta.value = ? RETURNING 1"
        )
        while True:
            old = self.value(key)
            new = change(old)
            if new == old or self._run(sql, key, new, old, may_repeat=False):
                return new

    # ----------------------------------------------------------------------------------------------------- connections

    def _bucket(self) -> Bucket:
        [(store_id, text)] = self._run("SELECT store_id, url FROM bucket")
        recorded = BlobsUrl.parse(text) if text else self._blobs
        if recorded is None:
            raise UsageError(f"The store {self.url} has no run yet. Start a broker with --index and --blobs.")
        url = self._blobs or recorded
        if (url.bucket, url.prefix) != (recorded.bucket, recorded.prefix):
            raise ConfigError(
                f"The index {self.url} belongs to a run with blobs in {recorded}, not in {url}. Correct --blobs or, "
                "for another run, choose a new schema with ?schema=NAME in the index URL."
            )
        return Bucket(url, store_id)

    def _connect(self) -> Connection:
        if self._connection is None or self._connection.is_closed:
            has_worked, is_writing = self._connection is not None, self._blobs is not None
            self._connection = Connection(self.url, has_worked=has_worked, is_writing=is_writing)
        return self._connection

    @contextmanager
    def _patience(self) -> Iterator[None]:
        try:
            yield
        except (ConfigError, StoreError) as error:
            if not self.is_patient or isinstance(error, StoreFencedError | StoreUnavailableError):
                raise
            raise StoreUnavailableError(str(error)) from None

    def _run(self, sql: str, *arguments: Any, may_repeat: bool = True) -> list[Any]:
        with self._lock, self._patience():
            if not self.exists():
                raise UsageError(f"There is no store at {self.url}. Check the database and ?schema=NAME in the URL.")
            if may_repeat and self._connection is not None and not self._connection.is_closed:
                with suppress(StoreUnavailableError):  # the server may have restarted since the last call
                    return self._connection.run(sql, *arguments)
            return self._connect().run(sql, *arguments)
