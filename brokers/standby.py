"""Active/standby operation on a shared store: wait for the lease, serve while it is held, and wait again.

Each period as the active broker has its own epoch, sockets and router. They are dropped when a transaction fails or the
lease is lost, so no state in memory outlives a failed transaction, and clients see an ordinary broker restart.
"""

import math
import secrets
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Final

from isles.brokers.auth.allow_list import REMIND_SECONDS, AllowListFile
from isles.brokers.auth.shared_keys import SharedAllowList, check_has_no_keys
from isles.brokers.lease_keeper import LeaseKeeper
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.condition import Standbys
from isles.brokers.store.errors import StoreFencedError, StoreUnavailableError
from isles.brokers.store.index import ALLOW_LIST, RUN_RECORD
from isles.brokers.store.local.lock import StoreLock
from isles.brokers.store.shared import SharedStore
from isles.brokers.store.store import INDEX_NAME, Store
from isles.brokers.store.urls import BlobsUrl, IndexUrl
from isles.proto.errors import ConfigError, IslesError
from isles.proto.observability.logs import Logger
from isles.proto.runtime.advice import advised
from isles.proto.runtime.clock import SystemClock

POLL_SECONDS: Final = 0.25
"""Interval between a standby's attempts to take the lease. It adds to the failover time."""
RETRY_SECONDS: Final = 1.0
"""Pause after a failure. It is longer than POLL_SECONDS, so that a healthy standby gets the lease first."""
BEAT_SECONDS: Final = 1.0
"""Interval between a standby's heartbeats in the index."""
CLAIM_SECONDS: Final = 2.0
"""Wait for the claim on the bucket before serving. If S3 takes longer, only uploads and deletions wait on."""

ServeStore = Callable[[Store, AllowListFile | None, LeaseKeeper, Callable[[], Standbys]], None]
"""Serves clients from a store until the process is stopped. Raises StoreError once the lease is lost."""


class StandbyLoop:
    """Alternates between standby and active for the life of a broker process."""

    def __init__(self, settings: BrokerSettings, address: str, public: str | None, logger: Logger) -> None:
        """Set up without I/O. `public` is the broker's public key, or None without keys."""
        self._settings = settings
        self._address = address
        self._public = public
        self._logger = logger
        self._clock = SystemClock()
        self._shared = SharedStore(IndexUrl.parse(settings.index), BlobsUrl.parse(settings.blobs))
        self._holder = f"{socket.gethostname()}-{secrets.token_hex(4)}"
        self._is_prepared = False
        self._allow_list: SharedAllowList | None = None
        self._lease: LeaseKeeper | None = None
        self._has_logged_standby = False
        self._outage_logged_at: float | None = None
        self._beat_at = -math.inf
        self._seconds_left = math.inf
        """The time left on another broker's lease at the last heartbeat."""
        self._has_seen_run = False
        """Whether this process has been active, or has seen another broker renew the lease."""

    def is_active(self) -> bool:
        """Return whether this broker holds the lease. Thread-safe."""
        return self._lease is not None and self._lease.is_held

    def run(self, serve: ServeStore, should_stop: threading.Event) -> None:
        """Run until `should_stop` is set. Raises for wrong settings or a damaged store, but not for an outage."""
        StoreLock(self._settings.store).release()  # an unusable folder must fail now, and not during a failover
        with closing(self._shared):
            while not should_stop.is_set():
                try:
                    if (epoch := self._try_acquire()) is not None:
                        self._serve_epoch(epoch, serve)
                    should_stop.wait(POLL_SECONDS)
                except StoreFencedError:
                    continue
                except StoreUnavailableError as error:
                    self._log_outage(str(error))
                    should_stop.wait(RETRY_SECONDS)
            with suppress(IslesError):  # its row expires by itself
                self._shared.standbys.leave()

    def _try_acquire(self) -> int | None:
        if not self._is_prepared:
            self._prepare()
        self._sync_keys()
        epoch = self._shared.acquire(self._holder, self._settings.failover_seconds, self._address)
        if self._outage_logged_at is not None:
            self._outage_logged_at = None
            self._logger.info("store.available")
        if epoch is None and not self._has_logged_standby:
            self._logger.info("broker.standby", address=self._address, active=self._shared.lease().holder)
        self._has_logged_standby = epoch is None
        if epoch is None and self._clock.now() - self._beat_at >= BEAT_SECONDS:
            self._beat()
        return epoch

    def _beat(self) -> None:
        self._shared.standbys.beat(has_seen_run=self._has_seen_run)
        before, self._seconds_left, self._beat_at = (
            self._seconds_left,
            self._shared.lease().seconds_left,
            self._clock.now(),
        )
        self._has_seen_run |= self._seconds_left > before - BEAT_SECONDS / 2

    def _prepare(self) -> None:
        folder, url = self._settings.store, self._shared.url
        if (folder / INDEX_NAME).exists() and not (self._shared.exists() and self._shared.value(RUN_RECORD)):
            raise ConfigError(
                f"{folder} holds a store, but {url} has none, so a new run would start. Move the run with "
                f"{advised('store', 'copy')}, or choose an empty folder for --store."
            )
        self._shared.prepare()
        self._is_prepared = self._shared.is_patient = True

    def _sync_keys(self) -> None:
        if self._settings.keys is None or self._public is None:
            check_has_no_keys(self._shared)
        elif self._allow_list is None:
            lease = self._shared.lease()  # first, because a broker with keys records them before it takes the lease
            if lease.seconds_left > 0 and self._shared.value(ALLOW_LIST) is None:
                raise ConfigError(
                    f"Broker key mismatch: the active broker {lease.holder} has no keys, but this one has "
                    f"{self._settings.keys}. Stop it first, and give every broker a copy of the same key folder."
                )
            self._allow_list = SharedAllowList(self._settings.keys, self._public, self._shared, self._logger)
        else:
            self._allow_list.reload(self._logger, self._clock.now())

    def _serve_epoch(self, epoch: int, serve: ServeStore) -> None:
        seconds = self._settings.failover_seconds
        self._lease = lease = LeaseKeeper(epoch, partial(self._shared.renew, epoch, seconds), seconds, self._clock)
        self._logger.info("broker.promoted", epoch=epoch, holder=self._holder)
        with ExitStack() as stack:
            stack.callback(self._shared.release, epoch)
            lease.start()
            stack.callback(lease.close)
            try:
                self._leave_standby()
                store = self._shared.open(epoch, self._settings.store, orphan_seconds=self._settings.orphan_seconds)
                stack.callback(store.close)
                store.check(CLAIM_SECONDS)
                serve(store, self._allow_list, lease, self._shared.standbys.count)
            except (StoreFencedError, StoreUnavailableError) as error:
                self._logger.warning("broker.demoted", epoch=epoch, text=str(error))
                raise

    def _leave_standby(self) -> None:
        """Stop counting as a standby. The first broker after all were stopped expects none of the earlier ones."""
        self._shared.standbys.leave()
        self._shared.standbys.forget(is_new_start=not self._has_seen_run)
        self._has_seen_run, self._beat_at = True, -math.inf

    def _log_outage(self, text: str) -> None:
        now = self._clock.now()
        if self._outage_logged_at is None or now - self._outage_logged_at >= REMIND_SECONDS:
            self._outage_logged_at = now
            self._logger.warning("store.unavailable", text=text)
