"""Decide whether an index is the current one for its bucket, without conditional writes to S3.

Each period of an active broker has a *claim*: a small object with a counter and the identity of the database. Only that
broker writes it, and the claim with the highest name is the bucket's current one. The counter is raised in the index
first and in the bucket second, after new blobs or versions and before every deletion. So, whenever a process dies:

- the current index knows the current claim, with at least its counter;
- an index that does so refers to no deleted object;
- a dump, a point-in-time restore or a lagging replica falls short of the counter;
- a copy that does not fall short is in another table, or on another server under another address.

A broker lists the claims after it has written its own. Of two that start at once on different databases, at least one
therefore sees the other and stops.
"""

import re
import secrets
import shlex
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from pydantic import BaseModel, ValidationError

from isles.brokers.store.cluster.bucket import Bucket, blob_objects
from isles.brokers.store.cluster.connection import fenced, hosts_of
from isles.brokers.store.cluster.schema import LOCAL
from isles.brokers.store.errors import BUCKET_ERRORS, IndexBehindError, IndexMismatchError, StoreUnavailableError
from isles.brokers.store.urls import IndexUrl
from isles.proto.runtime.advice import advised

FOLDER: Final = "claims"
NAME: Final = re.compile(rf"{FOLDER}/(?P<number>[0-9]{{10}})\.[0-9a-f]{{16}}")
OLD_CLAIMS_KEPT: Final = 16
"""Replaced claims that the index remembers, for a process that read the bucket just before some takeovers."""
HOSTS_KEPT: Final = 16
"""Addresses of the database that a claim remembers."""
SKEW_SECONDS: Final = 900.0
"""The largest difference between the clocks of a client and S3. Beyond it, S3 refuses requests."""
HOSTS: Final = f"{LOCAL}host/"
"""Prefix of the values that name further addresses under which brokers have reached this database."""
FIRST_OBJECTS: Final = "SELECT name FROM objects JOIN refs USING (digest) WHERE owner ~ '^(state|version)/[0-9]+/0$'"
"""The objects of version 0, which pruning keeps and an expiry rule removes first."""
TABLE: Final = "(SELECT oid FROM pg_database WHERE datname = current_database()) || '/' || 'meta'::regclass::oid"
"""SQL for a value that a dump and its restore do not preserve, and that replication does."""
STARTED: Final = "EXTRACT(EPOCH FROM pg_postmaster_start_time())::text"
SESSION: Final = f"{TABLE} || '/' || {STARTED}"
"""SQL for a value that changes if the index is replaced or its server is restarted, which may lose transactions."""

RunSql = Callable[..., list[Any]]


class Database(BaseModel):
    """Where an index is."""

    identity: str = ""
    """The same on every physical replica, and different in every restored dump."""
    started: str = ""
    """Tells a server from its replicas, until it restarts."""
    hosts: tuple[str, ...] = ()
    """Addresses under which brokers reach it. A failover keeps them, and a clone gets its own."""


class Claim(BaseModel):
    name: str
    count: int = 0
    epoch: int = 0
    database: Database = Database()


class ClaimHistory(BaseModel):
    """An index's record of its bucket."""

    counts: dict[str, int] = {}
    """Name of a claim -> its counter."""
    sweep_epoch: int = 0
    sweep_unix: float = 0.0
    """Orphans of epochs before `sweep_epoch` may be deleted a delay after this time."""
    is_inherited: bool = False
    """Whether another database may be using those epochs. The delay then applies to their pruned blobs too."""
    unclaimed_epoch: int = 0
    """Orphans of epochs before this one are kept until an adoption: they may be work that this index lacks."""

    def covers(self, claim: Claim | None) -> bool:
        return claim is None or self.counts.get(claim.name, -1) >= claim.count


class Claims:
    """Read-only comparisons of an index with its bucket. The bucket is always read first, since it lags."""

    def __init__(self, url: IndexUrl, run: RunSql, bucket: Bucket) -> None:
        self.url = url
        self.run = run
        self.bucket = bucket
        self.key = f"{LOCAL}claims/{bucket.store_id}"

    def check(self) -> bool:
        """Raise IndexMismatchError unless the index is the current one, also judging by a listing of all objects.

        Return False if only its address shows that the server is not a clone.
        """
        claim = self.newest()
        self.check_progress(claim, self.history()[0])
        self._check_objects(claim)
        return self.check_database(claim, self.database(), is_known_address=False)

    def record_hosts(self) -> None:
        """Remember this broker's address for the database, since other brokers may use another."""
        for host in hosts_of(self.url):
            self.run("INSERT INTO meta VALUES (?, '') ON CONFLICT DO NOTHING", HOSTS + host)

    def check_progress(self, claim: Claim | None, history: ClaimHistory) -> None:
        if not history.covers(claim):
            raise self.behind("the run went on after this database's last record")

    def check_database(self, claim: Claim | None, mine: Database, *, is_known_address: bool) -> bool:
        """Raise and return like `check`."""
        if claim is None:
            return True
        known = claim.database
        is_same_server = is_known_address or mine.started == known.started
        recorded = self.run("SELECT key FROM meta WHERE starts_with(key, ?)", HOSTS)
        hosts = {*known.hosts, *(key.removeprefix(HOSTS) for (key,) in recorded)}
        if mine.identity != known.identity or (not is_same_server and hosts.isdisjoint(mine.hosts)):
            raise IndexMismatchError(
                f"The index {self.url} is a copy of the one that last used {self.bucket.url} (at "
                f"{', '.join(known.hosts)}), or its server has a new address. If it is a clone, start no broker on "
                f"it: use {advised('store', 'copy')} to make an independent run. If the database has moved or was "
                f"restored, stop the brokers of the old one and run {self._adoption()}. No object was deleted."
            )
        return is_same_server

    def _check_objects(self, claim: Claim | None) -> None:
        """Look for later work by isles 0.2.0, whose brokers write no claim."""
        before, listing, after = self._indexed(), self.bucket.listing(), self._indexed()
        [(epoch, end_unix)] = self.run("SELECT epoch, EXTRACT(EPOCH FROM expires)::float8 FROM broker_lease")
        objects = blob_objects(listing)
        if (newest := max((one.epoch for one in objects), default=0)) > epoch:
            raise self.behind(f"the bucket has objects of broker epoch {newest}, and the index ends at {epoch}")
        gone, indexed = (before & after) - listing.keys(), before | after
        last_unix = max((one.unix for one in objects if one.name in indexed), default=0.0)
        unclaimed = [one for one in objects if one.name not in indexed and one.epoch > (claim.epoch if claim else 0)]
        # A crash leaves only uploads that were in progress. A copied bucket has new times on all of its objects.
        if any(one.unix > max(last_unix, end_unix) + SKEW_SECONDS for one in unclaimed):
            raise self.behind("objects were added long after this database's last broker had stopped")
        has_expired = not gone.isdisjoint(name for (name,) in self.run(FIRST_OBJECTS))
        if gone and unclaimed and not has_expired:
            raise self.behind(f"{len(gone)} of its objects have been pruned, and others added")

    def _indexed(self) -> set[str]:
        return {name for (name,) in self.run("SELECT name FROM objects")}

    def behind(self, cause: str) -> IndexBehindError:
        return IndexBehindError(
            f"The index {self.url} is older than its blobs in {self.bucket.url}: {cause}. It may be a clone, a "
            "restored backup or a replica that lagged. Use the current database. For an independent run beside it, "
            f"use {advised('store', 'copy')}. To give up the later work, stop all brokers and run "
            f"{self._adoption('--roll-back')}. No object was deleted."
        )

    def _adoption(self, *flags: str) -> str:
        return advised("store", "adopt", shlex.quote(str(self.url)), *flags)

    def names(self) -> list[str]:
        """List the claims, oldest first."""
        return sorted(filter(NAME.fullmatch, self.bucket.listing(FOLDER)))

    def newest(self, besides: str = "") -> Claim | None:
        while names := [name for name in self.names() if name != besides]:
            if (data := self.bucket.get(names[-1])) is not None:  # or else a takeover has just replaced it
                with suppress(ValidationError):
                    return Claim.model_validate_json(data)
                return Claim(name=names[-1])
        return None

    def history(self) -> tuple[ClaimHistory, bytes | None]:
        """Return the history, and its stored form."""
        found = self.run("SELECT value FROM meta WHERE key = ?", self.key)
        stored = bytes(found[0][0]) if found else None
        with suppress(ValidationError):
            return ClaimHistory.model_validate_json(stored or b"{}"), stored
        return ClaimHistory(), stored

    def database(self) -> Database:
        [(table, started, may_ask)] = self.run(
            f"SELECT {TABLE}, {STARTED}, has_function_privilege('pg_control_system()', 'EXECUTE')"
        )
        [(cluster,)] = self.run("SELECT system_identifier FROM pg_control_system()") if may_ask else [("",)]
        return Database(identity=f"{cluster}/{table}", started=started, hosts=hosts_of(self.url))


class Holder(NamedTuple):
    """The process that holds the lease."""

    epoch: int
    session: str
    """The value of SESSION on its connection to the index."""
    is_known_address: bool = False
    """Whether it has reached the current index under its URL before."""
    is_adopting: bool = False
    """Whether the operator has declared this index to be the current one."""


class OwnClaim:
    """The claim of the lease's holder. Not thread-safe."""

    def __init__(self, claims: Claims, holder: Holder) -> None:
        self._claims = claims
        self._holder = holder
        self._claim: Claim | None = None
        self._stored: bytes | None = None
        self.history = ClaimHistory()
        self.is_published = False

    def advance(self) -> Sequence[str]:
        """Record in the bucket that the index has all its commits so far, and return the names of older claims.

        Raises IndexMismatchError, StoreFencedError, or the errors of an outage. After one of S3, call it again.
        """
        claims = self._claims
        claims.bucket.check()  # or the claim would make a wrong server look like the right one
        self._claim = claim = self._claim or self._begin()
        claim.count += 1
        self.history.counts[claim.name] = claim.count
        self._save()
        claims.bucket.put_bytes(claim.name, claim.model_dump_json().encode())
        names = claims.names()
        if max(names, default="") > claim.name or not self._follows_predecessor(claim):
            if claims.run("SELECT 1 FROM broker_lease WHERE epoch <> ?", self._holder.epoch):
                raise fenced(claims.url)
            if not self.is_published:
                with suppress(*BUCKET_ERRORS):
                    claims.bucket.delete([claim.name])
            raise claims.behind("a broker with another database is using them")
        self.is_published = True
        return [name for name in names if name < claim.name]

    def _follows_predecessor(self, claim: Claim) -> bool:
        if self.is_published or self._holder.is_adopting:
            return True
        return self.history.covers(self._claims.newest(besides=claim.name))

    def _begin(self) -> Claim:
        claims, holder = self._claims, self._holder
        last, is_same_server = claims.newest(), False
        (history, self._stored), database = claims.history(), claims.database()
        if not holder.is_adopting:
            try:
                claims.check_progress(last, history)
                is_same_server = claims.check_database(last, database, is_known_address=holder.is_known_address)
            except IndexMismatchError:
                claims.run("SELECT check_epoch(?, false)", holder.epoch)  # a replaced broker only steps down
                raise
        if last is None or not is_same_server:
            history.sweep_epoch, history.sweep_unix, history.is_inherited = holder.epoch, time.time(), True
        if holder.is_adopting:
            history.unclaimed_epoch = 0
            claims.run("DELETE FROM meta WHERE starts_with(key, ?)", HOSTS)
        elif last is None:
            history.unclaimed_epoch = holder.epoch
        else:
            database.hosts = tuple(dict.fromkeys(database.hosts + last.database.hosts))[:HOSTS_KEPT]
        last_name = "" if last is None else last.name
        forgotten = sorted(name for name in history.counts if name < last_name)[:-OLD_CLAIMS_KEPT]
        history.counts = {name: count for name, count in history.counts.items() if name not in forgotten}
        number = max(
            (int(found["number"]) for found in map(NAME.match, [last_name, *history.counts]) if found), default=0
        )
        self.history = history
        return Claim(name=f"{FOLDER}/{number + 1:010}.{secrets.token_hex(8)}", epoch=holder.epoch, database=database)

    def _save(self) -> None:
        """Write the history, on the very server that has the holder's commits."""
        new, holder = self.history.model_dump_json().encode(), self._holder
        sql = (
            f"SELECT check_epoch(?, true); INSERT INTO meta SELECT ?, ? WHERE {SESSION} = ? "
            "ON CONFLICT (key) DO UPDATE SET value = excluded.value WHERE meta.value IN (?, excluded.value) RETURNING 1"
        )
        if not self._claims.run(sql, holder.epoch, self._claims.key, new, holder.session, self._stored):
            raise StoreUnavailableError(f"The index {self._claims.url} was replaced, or its server was restarted.")
        self._stored = new
