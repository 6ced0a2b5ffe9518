"""The broker process: one thread that owns the sockets and the index, and a disk thread pool.

messages and disk results  ->  events  ->  Router, in one transaction  ->  instructions, once it is durable
"""

from __future__ import annotations

import secrets
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Final

from isles.brokers.allocator import keep_freed_memory
from isles.brokers.auth.allow_list import AllowListFile
from isles.brokers.core.events import (
    AllowListChanged,
    Event,
    Instruction,
    Log,
    MessageArrived,
    Publish,
    Send,
    Tick,
)
from isles.brokers.core.router import Router
from isles.brokers.loop import INTERNAL_ERRORS, DropCounter, log_internal_error, read_arrival
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.errors import store_error
from isles.brokers.store.index import DamagedEntryError
from isles.brokers.store.io_pool import Disk, DiskThreads
from isles.brokers.store.store import Store
from isles.proto.auth.key_files import read_broker_key
from isles.proto.auth.keys import AllowList
from isles.proto.auth.proofs import Verifier, is_available
from isles.proto.config.timeouts import check_times, times_of
from isles.proto.errors import ConfigError, IslesError
from isles.proto.messages import Error, ErrorCode, pack
from isles.proto.observability.logs import Logger
from isles.proto.runtime.atomic_files import atomic_write
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import BrokerTransport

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
    ) -> None:
        """Set up the broker without starting threads.

        `disk` defaults to a thread pool. Without `allow_list`, keys are disabled. With keys but no `verifier`, relays
        are refused.
        """
        self._settings = settings
        self._transport = transport
        self._store = store
        self._clock = clock
        self._logger = logger
        self._disk = disk or DiskThreads(store.blobs, settings.num_disk_threads, transport.wake)
        self._allow_list = allow_list
        self._ticked_at: float | None = None
        self._drops = DropCounter(logger, clock.now())
        self.incarnation = secrets.token_hex(TOKEN_BYTES)
        with self._store_faults():
            self.router = Router(
                store.index,
                settings,
                self.incarnation,
                lambda: secrets.token_hex(TOKEN_BYTES),
                clock.now(),
                clock.unix(),
                version("isles"),
                allow_list.allowed if allow_list is not None else None,
                None if verifier is None else verifier.verify,
            )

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
        with self._store_faults(), self._store.index.transaction():
            self.router.prune()
        num_blobs, num_bytes = self._store.sweep()
        if num_blobs:
            self._logger.info("store.swept", num_blobs=num_blobs, bytes=num_bytes)
        self._disk.start()

    def work(self, timeout_seconds: float) -> None:
        """Run one loop iteration: collect events, handle them in one transaction and reply once it is durable."""
        events = self._gather(timeout_seconds)
        if not events:
            return
        with self._store_faults(), self._store.index.transaction():
            instructions = [instruction for event in events for instruction in self._decide(event)]
        for instruction in instructions:
            self._perform(instruction)

    def close(self) -> None:
        """Stop disk I/O and close the store. Unfinished work was never acknowledged, so it can be dropped."""
        self._disk.close()
        try:
            with self._store_faults(), self._store.index.transaction():
                self.router.flush()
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
            if self._allow_list is not None:
                events += self._poll_allow_list(self._allow_list, now)
        return events

    def _poll_allow_list(self, allow_list: AllowListFile, now: float) -> list[Event]:
        before = allow_list.allowed
        try:
            allowed = allow_list.poll()
        except ConfigError as error:
            if allow_list.should_log_error(now):
                text = f"{str(error).rstrip('.')}. The previous allow-list stays in force until this is fixed."
                self._logger.error("keys.unreadable", text=text)
            return []
        if allowed is None:
            return []
        self._logger.info("keys.changed", **_log_fields(allowed))
        if any(allowed.find(key.public) is None for key in before):
            self._transport.recheck()
        return [AllowListChanged(allowed)]

    def _decide(self, event: Event) -> list[Instruction]:
        try:
            with self._store.index.transaction():
                return self.router.handle(event, self._clock.now(), self._clock.unix())
        except DamagedEntryError as error:
            self._logger.error("message.refused", code="damaged", text=str(error), about=_subject(event))
            return _answer(event, "damaged", str(error))
        except (*INTERNAL_ERRORS, sqlite3.IntegrityError) as error:
            log_internal_error(self._logger, error, _subject(event))
            return _answer(
                event,
                "internal",
                f"Internal broker error while handling {_subject(event)}. See the broker log for details.",
            )

    def _perform(self, instruction: Instruction) -> None:
        match instruction:
            case Send(channel, connection, message, payload):
                if not self._transport.send(channel, connection, pack(message), payload):
                    self._drops.drop()
            case Publish(hint):
                self._transport.publish(pack(hint))
            case Log(level, event, fields):
                getattr(self._logger, level)(event, **fields)
            case _:
                self._disk.submit(instruction)

    @contextmanager
    def _store_faults(self) -> Iterator[None]:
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
            raise store_error(text, error, self._settings.store) from error


def _subject(event: Event) -> str:
    """Return the type name of an event, or of the message that it carries."""
    return type(event.message if isinstance(event, MessageArrived) else event).__name__


def _answer(event: Event, code: ErrorCode, text: str) -> list[Instruction]:
    """Build an error reply if the event is a client request."""
    if not isinstance(event, MessageArrived):
        return []
    return [Send(event.channel, event.connection, Error(request=event.message.request, code=code, text=text))]


def _log_fields(allowed: AllowList) -> dict[str, int]:
    return {"num_keys": len(allowed.keys), "num_names": len({key.name for key in allowed})}


def serve(settings: BrokerSettings, *, logger: Logger, should_stop: threading.Event) -> int:
    """Run a broker, or a relay if `upstream` is set, until `should_stop` is set. Return the exit code.

    Raises:
        ConfigError: If the broker cannot listen or its keys are unusable.
        StoreLockedError: If another process holds the store.
        StoreError: If the disk fails.
    """
    keep_freed_memory()
    if settings.upstream is not None:
        from isles.brokers.relay.service import serve as serve_relay

        return serve_relay(settings, logger=logger, should_stop=should_stop)
    from isles.proto.transport.tcp_info import allow_descriptors
    from isles.proto.transport.zmq_transport import ZmqBroker

    allow_descriptors()
    check_times(times_of("broker", settings), logger)
    allow_list = None if settings.keys is None else AllowListFile(settings.keys)
    keys = None if settings.keys is None else read_broker_key(settings.keys)
    verifier = None if keys is None or not is_available() else Verifier(keys)
    is_allowed = allow_list.is_allowed if allow_list is not None else _deny_all
    store = Store.open(settings.store)
    try:
        transport = ZmqBroker(
            settings.host,
            settings.ports,
            keys,
            is_allowed,
            settings.chunk_bytes,
            settings.waiting_bytes_max,
            settings.connections_per_key_max,
        )
    except IslesError:
        store.close()
        raise
    try:
        broker = Broker(settings, transport, store, SystemClock(), logger, allow_list=allow_list, verifier=verifier)
        _write_address(settings.store / "address", str(transport.address))
        logger.info(
            "broker.started",
            address=str(transport.address),
            store=str(settings.store),
            incarnation=broker.incarnation,
        )
        if allow_list is not None:
            logger.info("keys.changed", **_log_fields(allow_list.allowed))
        broker.run(should_stop)
    finally:
        transport.close()
        store.close()
    return 0


def _deny_all(_public: str) -> bool:
    return False


def _write_address(path: Path, address: str) -> None:
    """Write the listening address atomically, since other processes read it. Raises StoreError."""
    try:
        atomic_write(path, f"{address}\n")
    except OSError as error:
        text = f"{path} cannot be written ({error}). Fix the store folder, then restart the broker."
        raise store_error(text, error, path.parent) from error
