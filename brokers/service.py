"""The broker process: one thread that owns the sockets and the index, and a disk thread pool.

messages and disk results  ->  events  ->  Router, in one transaction  ->  instructions, once it is durable
"""

import secrets
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from isles.brokers.allocator import keep_freed_memory
from isles.brokers.auth.allow_list import AllowListFile
from isles.brokers.auth.shared_keys import embedded_allow_list
from isles.brokers.base.events import (
    AllowListChanged,
    Event,
    Instruction,
    Log,
    MessageArrived,
    Publish,
    Send,
    Tick,
)
from isles.brokers.health import serve_health
from isles.brokers.lease_keeper import LeaseKeeper
from isles.brokers.loop import INTERNAL_ERRORS, DropCounter, log_internal_error, read_arrival
from isles.brokers.routing.router import Router
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.condition import Standbys
from isles.brokers.store.errors import StoreFencedError, StoreUnavailableError, store_error
from isles.brokers.store.index import DamagedEntryError
from isles.brokers.store.io_pool import Disk, DiskThreads
from isles.brokers.store.store import Store
from isles.brokers.store_watch import StoreWatch
from isles.proto.auth.key_files import KEY_FILES, read_allow_list, read_broker_key
from isles.proto.auth.proofs import Verifier, is_available
from isles.proto.config.timeouts import check_times, times_of
from isles.proto.messages import Error, ErrorCode, pack_for_wire
from isles.proto.observability.logs import Logger, SilentLogger, identify
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.runtime.private_folders import ignore_in_git
from isles.proto.transport.interface import BrokerTransport
lazy from isles.brokers.listen import open_ports
lazy from isles.brokers.relay.service import serve as serve_relay
lazy from isles.brokers.standby import StandbyLoop
lazy from isles.proto.transport.tcp_info import allow_descriptors
lazy from isles.proto.transport.zmq_transport import ZmqBroker

S3_THREADS_MIN: Final = 16
"""Minimum number of disk threads with S3, where they mostly wait for the network."""
STALLED_SECONDS: Final = 120.0
"""Time in one iteration of the loop after which the health probe fails. It exceeds every timeout of the store."""
TOKEN_BYTES: Final = 16
"""Random bytes in a session token. 128 bits cannot be guessed."""


class Broker:
    """The broker's I/O driver. It owns the store once `run` is called; the caller owns the transport."""

    def __init__(
        self,
        settings: BrokerSettings,
        transport: BrokerTransport,
        store: Store,
        clock: Clock,
        logger: Logger,
        disk: Disk | None = None,
        allow_list: AllowListFile | None = None,
        verifier: Verifier | None = None,
        lease: LeaseKeeper | None = None,
        count_standbys: Callable[[], Standbys] | None = None,
    ) -> None:
        """Set up the broker without starting threads.

        `disk` defaults to a thread pool. Without `allow_list`, keys are disabled. With keys but no `verifier`, relays
        are refused. A shared store is served only while `lease` is held.
        """
        self._settings = settings
        self._transport = transport
        self._store = store
        self._clock = clock
        self._logger = logger
        num_threads = max(settings.num_disk_threads, S3_THREADS_MIN if settings.blobs else 0)
        self._disk = disk or DiskThreads(store.blobs, num_threads, transport.wake)
        self._lease = lease
        self._log_fields = {} if lease is None else {"broker_epoch": lease.epoch}
        """Lets `isles check` order the log lines of several brokers."""
        self._is_stale = False
        """Whether the router may hold state that the index lacks."""
        self._worked_at = clock.now()
        self._allow_list = allow_list
        if allow_list is not None:
            allow_list.take_denied()  # the keys of the self-test
        self._ticked_at: float | None = None
        self._drops = DropCounter(logger, clock.now())
        self.incarnation = secrets.token_hex(TOKEN_BYTES)
        with _store_faults(self._settings.store):
            self.router = Router(
                store.index,
                settings,
                self.incarnation,
                lambda: secrets.token_hex(TOKEN_BYTES),
                clock.now(),
                clock.unix(),
                allow_list.allowed if allow_list is not None else None,
                None if verifier is None else verifier.verify,
            )
            with suppress(DamagedEntryError):  # clients are told when they join
                if (record := self.router.state.record) is not None:
                    identify(logger, run=record.run)
        self._watch = StoreWatch(store, self.router.state, count_standbys)

    @property
    def is_stalled(self) -> bool:
        """Whether the loop hangs. Thread-safe."""
        return self._clock.now() - self._worked_at > self._settings.tick_seconds + STALLED_SECONDS

    def run(self, stop: threading.Event) -> None:
        """Run until `stop` is set. Raises StoreError if the disk or the index fails."""
        self.start()
        try:
            while not stop.is_set():
                self.work(self._settings.tick_seconds)
        finally:
            self.close()

    def start(self) -> None:
        """Apply the current retention settings, delete partial and orphaned files, and start the disk threads."""
        with _store_faults(self._settings.store), self._store.index.transaction():
            self.router.prune()
        num_blobs, num_bytes = self._store.sweep()
        if num_blobs:
            self._logger.info("store.swept", num_blobs=num_blobs, bytes=num_bytes)
        self._disk.start()

    def work(self, timeout_seconds: float) -> None:
        """Run one loop iteration: collect events, handle them in one transaction and reply once it is durable."""
        self._worked_at = self._clock.now()
        events = self._gather(timeout_seconds)
        if not events:
            return
        self._is_stale = True
        if self._lease is not None:
            self._lease.check()
        self._store.check()
        with _store_faults(self._settings.store), self._store.index.transaction():
            instructions = [instruction for event in events for instruction in self._decide(event)]
        self._is_stale = False
        for instruction in instructions:
            self._perform(instruction)

    def close(self) -> None:
        """Stop disk I/O and close the store. Unfinished work was never acknowledged, so it can be dropped."""
        self._store.interrupt()
        self._disk.close()
        try:
            if not self._is_stale:
                with _store_faults(self._settings.store), self._store.index.transaction():
                    self.router.flush(is_last=True)
        finally:
            self._store.close()

    def _gather(self, timeout_seconds: float) -> list[Event]:
        arrivals = self._transport.poll(timeout_seconds)
        events: list[Event] = [read_arrival(arrival) for arrival in arrivals]
        events += self._disk.completed()
        now = self._clock.now()
        if self._ticked_at is None or now - self._ticked_at >= self._settings.tick_seconds:
            self._ticked_at = now
            self._drops.log_due(self._transport.take_cuts(), now)
            events.append(Tick(self._store.blobs.free_bytes()))
            with _store_faults(self._settings.store):
                for logged in self._watch.poll(now, self._clock.unix()):
                    self._perform(logged)
            if self._allow_list is not None:
                events += self._poll_allow_list(self._allow_list, now)
                events += self._allow_list.take_denied()
        return events

    def _poll_allow_list(self, allow_list: AllowListFile, now: float) -> list[Event]:
        with _store_faults(self._settings.store):
            before, allowed = allow_list.allowed, allow_list.reload(self._logger, now)
        if allowed is None:
            return []
        if any(allowed.find(key.public) is None for key in before):
            self._transport.recheck()
        return [AllowListChanged(allowed)]

    def _decide(self, event: Event) -> list[Instruction]:
        try:
            with self._store.index.transaction():
                return self.router.handle(event, self._clock.now(), self._clock.unix())
        except StoreFencedError, StoreUnavailableError:
            raise
        except DamagedEntryError as error:
            self._logger.error("message.refused", code="damaged", text=str(error), about=_subject(event))
            return _answer(event, "damaged", str(error))
        except INTERNAL_ERRORS as error:
            log_internal_error(self._logger, error, _subject(event))
            return _answer(
                event,
                "internal",
                f"Internal broker error while handling {_subject(event)}. See the broker log for details.",
            )

    def _perform(self, instruction: Instruction) -> None:
        match instruction:
            case Send(channel, connection, message, payload):
                is_sent = self._transport.send(channel, connection, pack_for_wire(message), payload)
                if not is_sent and not self.router.state.sessions.has_left(channel, connection):
                    self._drops.drop()
            case Publish(hint):
                self._transport.publish(pack_for_wire(hint))
            case Log(level, event, fields):
                getattr(self._logger, level)(event, **fields, **self._log_fields)
            case _:
                self._disk.submit(instruction)


@contextmanager
def _store_faults(folder: Path) -> Iterator[None]:
    """Convert an index failure into a fatal StoreError.

    Even a full disk is fatal: the router may hold state from the unwritten transaction, such as a lease epoch, and
    only a restart makes it consistent with the index.
    """
    try:
        yield
    except sqlite3.Error as error:
        text = (
            f"The index of the store failed ({error}). The failed transaction was not acknowledged. Check the "
            "disk, then restart the broker."
        )
        raise store_error(text, error, folder) from error


def _subject(event: Event) -> str:
    """Return the type name of an event, or of the message that it carries."""
    return type(event.message if isinstance(event, MessageArrived) else event).__name__


def _answer(event: Event, code: ErrorCode, text: str) -> list[Instruction]:
    """Build an error reply if the event is a client request."""
    if not isinstance(event, MessageArrived):
        return []
    return [Send(event.channel, event.connection, Error(request=event.message.request, code=code, text=text))]


def serve(settings: BrokerSettings, *, logger: Logger, should_stop: threading.Event) -> int:
    """Run a broker, or a relay if `upstream` is set, until `should_stop` is set. Return the exit code.

    Raises:
        ConfigError: If the broker cannot listen or its keys are unusable.
        StoreLockedError: If another process holds the store.
        StoreError: If the disk fails.
    """
    keep_freed_memory()
    if settings.upstream is not None:
        return serve_relay(settings, logger=logger, should_stop=should_stop)
    allow_descriptors()
    check_times(times_of("broker", settings), logger)
    server = _Server(settings, logger, should_stop)
    if settings.index:
        server.serve_shared()
    else:
        server.serve_embedded()
    return 0


class _Server:
    """The key and ports of a home broker's process, which outlast any one `Broker`."""

    def __init__(self, settings: BrokerSettings, logger: Logger, should_stop: threading.Event) -> None:
        self._settings = settings
        self._logger = logger
        self._should_stop = should_stop
        self._ports = settings.ports
        self._broker: Broker | None = None
        self._key = None
        if settings.keys is not None:
            read_allow_list(settings.keys)  # fail before a store is created
            self._key = read_broker_key(settings.keys)
            ignore_in_git(settings.keys, KEY_FILES)  # an earlier release may have made the folder

    def serve_embedded(self) -> None:
        settings = self._settings
        with closing(Store.open(settings.store)) as store:
            allow_list = None
            if settings.keys is not None and self._key is not None:
                with _store_faults(settings.store):
                    allow_list = embedded_allow_list(settings.keys, self._key.public, store.index, self._logger)
            with serve_health(settings.host, settings.health_port, lambda: True, self._is_stalled):
                self._serve_store(store, allow_list)

    def serve_shared(self) -> None:
        # A wrong address must fail now, and not during a failover.
        with closing(self._listen(None, SilentLogger())) as trial:
            address = trial.address
        self._ports = address.control_port, address.bulk_port, address.events_port
        loop = StandbyLoop(self._settings, str(address), None if self._key is None else self._key.public, self._logger)

        def is_active() -> bool:
            return self._broker is not None and loop.is_active()

        with serve_health(self._settings.host, self._settings.health_port, is_active, self._is_stalled):
            loop.run(self._serve_store, self._should_stop)

    def _is_stalled(self) -> bool:
        return (broker := self._broker) is not None and broker.is_stalled

    def _serve_store(
        self,
        store: Store,
        allow_list: AllowListFile | None,
        lease: LeaseKeeper | None = None,
        count_standbys: Callable[[], Standbys] | None = None,
    ) -> None:
        settings, logger = self._settings, self._logger
        verifier = None if self._key is None or not is_available() else Verifier(self._key)
        with closing(self._listen(allow_list, logger)) as transport, ExitStack() as stack:
            stack.callback(setattr, self, "_broker", None)
            self._broker = broker = Broker(
                settings, transport, store, SystemClock(), logger, None, allow_list, verifier, lease, count_standbys
            )
            address = str(transport.address)
            _write_address(settings.store / "address", address)
            logger.info("broker.started", address=address, store=str(settings.store), incarnation=broker.incarnation)
            if allow_list is not None:
                allow_list.log(logger)
            broker.run(self._should_stop)

    def _listen(self, allow_list: AllowListFile | None, logger: Logger) -> ZmqBroker:
        is_allowed = _deny_all if allow_list is None else allow_list.is_allowed
        return open_ports(self._settings, self._ports, self._key, is_allowed, logger)


def _deny_all(_public: str) -> bool:
    return False


def _write_address(path: Path, address: str) -> None:
    """Write the listening address atomically, since other processes read it. Raises StoreError."""
    try:
        atomic_write(path, f"{address}\n")
    except OSError as error:
        text = f"{path} cannot be written ({error}). Fix the store folder, then restart the broker."
        raise store_error(text, error, path.parent) from error
