"""The relay process: one thread for the region's sockets, one per upstream link, and a disk thread pool.

messages from both sides and disk results  ->  events  ->  Relay  ->  instructions
"""

import queue
import secrets
import threading
from collections.abc import Sequence
from typing import Final

from isles.brokers.base.events import Log, MessageArrived, Publish, Send, Tick
from isles.brokers.health import serve_health
from isles.brokers.loop import INTERNAL_ERRORS, DropCounter, log_internal_error, read_arrival
from isles.brokers.relay.core import Relay
from isles.brokers.relay.events import (
    End,
    Event,
    Instruction,
    KeepKeys,
    LinkChanged,
    LinkDenied,
    Recheck,
    RelayDiskEvent,
    RelayDiskInstruction,
    SendUp,
    UpstreamMessage,
)
from isles.brokers.relay.own_log import ForwardingLogger
from isles.brokers.relay.store import RelayFolder
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.io_pool import IoThreadPool
from isles.proto.auth.key_files import read_client_key
from isles.proto.auth.keys import BrokerKey, ClientKey
from isles.proto.client.link_warnings import LinkWarnings
from isles.proto.client.sender import Sender
from isles.proto.config.timeouts import check_times, times_of
from isles.proto.errors import ConfigError, MessageError, refusal_error
from isles.proto.messages import Welcome, pack_for_wire, unpack
from isles.proto.observability.logs import Logger, identify
from isles.proto.runtime.advice import advised
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import Arrival, BrokerTransport, ClientTransport
from isles.proto.transport.link_state import LinkState
lazy from isles.brokers.listen import open_ports
lazy from isles.proto.transport.dial import dial_with_key
lazy from isles.proto.transport.tcp_info import allow_descriptors
lazy from isles.proto.transport.zmq_transport import ZmqBroker

INCARNATION_BYTES: Final = 16
"""Random bytes in an incarnation ID, as for every other process."""
LINK_POLL_SECONDS: Final = 1.0
"""Poll timeout of a link thread. It is woken early when there is something to send."""
LINK_STOP_SECONDS: Final = 10.0
"""Shutdown timeout for a link thread, which only moves messages."""
LEAVE_SECONDS: Final = 2.0
"""Longest wait for the answer to LEAVE: a few round trips to the far side of the world."""


class LinkThread:
    """A thread that moves messages between one client's sockets and two queues, and nothing else."""

    def __init__(self, number: int, transport: ClientTransport) -> None:
        """Create the thread without starting it. After `start`, it owns the transport."""
        self.state = LinkState()
        """That of the transport at the last `take`."""
        self._number = number
        self._transport = transport
        self._sender = Sender(SystemClock())
        # Bounded by the proxy's request limits and by chunk credit.
        self._instructions: queue.SimpleQueue[SendUp] = queue.SimpleQueue()
        self._arrivals: queue.SimpleQueue[Arrival] = queue.SimpleQueue()
        self._should_stop = threading.Event()
        self._wake_owner = threading.Event().set
        self._thread = threading.Thread(target=self._work, name=f"link-{number}", daemon=True)
        self._fault: BaseException | None = None
        self._has_instructions = False

    def start(self, broker: BrokerTransport) -> None:
        """Start the thread, which wakes `broker` when messages arrive."""
        self._wake_owner = broker.wake
        self._thread.start()

    def submit(self, instruction: SendUp) -> None:
        """Queue a message for the next `flush`."""
        self._instructions.put(instruction)
        self._has_instructions = True

    def flush(self) -> None:
        """Wake the thread if there are messages to send."""
        if self._has_instructions:
            self._has_instructions = False
            self._transport.wake()

    def take(self) -> list[Event]:
        """Return the events received since the last call. Re-raise the thread's exception if it failed."""
        if self._fault is not None:
            raise self._fault
        events: list[Event] = []
        while True:
            try:
                arrival = self._arrivals.get_nowait()
            except queue.Empty:
                break
            try:
                message = unpack(arrival.header)
            except MessageError:
                continue
            events.append(UpstreamMessage(self._number, arrival.channel, message, arrival.payload))
        if (state := self._transport.link) != self.state:
            self.state = state
            events.append(LinkChanged(self._number, state))
        if self._transport.denial is not None:
            events.append(LinkDenied(self._transport.denial))
        return events

    def _work(self) -> None:
        try:
            while not self._should_stop.is_set():
                self._turn()
        except Exception as error:  # noqa: BLE001 - re-raised in the owning thread
            self._fault = error
            self._wake_owner()

    def _turn(self) -> None:
        arrivals = self._transport.poll(self._sender.wait(LINK_POLL_SECONDS))
        for arrival in arrivals:
            self._arrivals.put(arrival)
        while True:
            try:
                instruction = self._instructions.get_nowait()
            except queue.Empty:
                break
            self._sender.send(self._transport, instruction.channel, instruction.message, instruction.payload)
        self._sender.retry(self._transport)
        if arrivals or self._transport.denial is not None or self._transport.link != self.state:
            self._wake_owner()

    def close(self) -> None:
        """Stop the thread and close its sockets. Idempotent."""
        self._should_stop.set()
        if self._thread.ident is not None:
            self._transport.wake()
            self._thread.join(LINK_STOP_SECONDS)
        if not self._thread.is_alive():
            self._transport.close()


class RelayProcess:
    """The relay's I/O driver: feeds events to the state machine and executes its instructions."""

    def __init__(
        self,
        settings: BrokerSettings,
        core: Relay,
        transport: BrokerTransport,
        links: Sequence[LinkThread],
        folder: RelayFolder,
        clock: Clock,
        logger: ForwardingLogger,
    ) -> None:
        """Set up the driver. No threads start until `run`."""
        self._settings = settings
        self._core = core
        self._transport = transport
        self._links = links
        self._folder = folder
        self._clock = clock
        self._logger = logger
        self._disk: IoThreadPool[RelayDiskInstruction, RelayDiskEvent] = IoThreadPool(
            folder.perform, settings.num_disk_threads, transport.wake
        )
        self._log_at = {"debug": logger.debug, "info": logger.info, "warning": logger.warning, "error": logger.error}
        self._ticked_at: float | None = None
        self._drops = DropCounter(logger, clock.now())
        self._warnings = LinkWarnings("relay", logger, clock.now())

    def run(self, stop: threading.Event) -> None:
        """Run until `stop` is set. Raises StoreError on disk failure, or RefusedError if the home broker refuses."""
        self._disk.start()
        for link in self._links:
            link.start(self._transport)
        try:
            self._perform_all(self._core.start())
            while not stop.is_set():
                self.work(self._settings.tick_seconds)
            self._leave()
        finally:
            for link in self._links:
                link.close()
            self._disk.close()
            self._folder.close()

    def _leave(self) -> None:
        deadline = self._clock.now() + LEAVE_SECONDS
        self._perform_all(self._core.leave(self._clock.now()))
        self._links[0].flush()
        while self._core.is_leaving and self._clock.now() < deadline:
            self.work(self._settings.tick_seconds)

    def work(self, timeout_seconds: float) -> None:
        """Run one loop iteration: collect events, handle them and execute the instructions."""
        for event in self._gather(timeout_seconds):
            if isinstance(event, UpstreamMessage) and isinstance(event.message, Welcome) and event.message.run_record:
                identify(self._logger.local, run=event.message.run_record.run)
            if isinstance(event, UpstreamMessage):
                self._warnings.see(event.message)
            self._perform_all(self._decide(event))
        self._warnings.check(self._links[0].state, self._clock.now())  # all links take the same path
        for link in self._links:
            link.flush()

    def _gather(self, timeout_seconds: float) -> list[Event]:
        events: list[Event] = [read_arrival(arrival) for arrival in self._transport.poll(timeout_seconds)]
        for link in self._links:
            events += link.take()
        events += self._disk.completed()
        now = self._clock.now()
        if self._ticked_at is None or now - self._ticked_at >= self._settings.tick_seconds:
            self._ticked_at = now
            self._drops.log_due(self._transport.take_cuts(), now)
            events.append(Tick(self._folder.blobs.free_bytes()))
        return events

    def _decide(self, event: Event) -> list[Instruction]:
        try:
            return self._core.handle(event, self._clock.now())
        except INTERNAL_ERRORS as error:
            about = type(event.message if isinstance(event, MessageArrived | UpstreamMessage) else event).__name__
            log_internal_error(self._logger, error, about)
            return []

    def _perform_all(self, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            self._perform(instruction)

    def _perform(self, instruction: Instruction) -> None:
        match instruction:
            case Send(channel, connection, message, payload):
                is_sent = self._transport.send(channel, connection, pack_for_wire(message), payload)
                if not is_sent and not self._core.state.sessions.has_left(channel, connection):
                    self._drops.drop()
            case SendUp(link):
                self._links[link].submit(instruction)
            case Publish(hint):
                self._transport.publish(pack_for_wire(hint))
            case Log(level, event, fields):
                self._log_at[level](event, **fields)
            case KeepKeys(alive):
                self._folder.keep_keys(alive)
            case Recheck():
                self._transport.recheck()
            case End(code, text):
                home = self._settings.upstream
                raise refusal_error(code)(f"the home broker at {home} refused this relay ({code}): " + text)
            case _:
                self._disk.submit(instruction)


def serve(settings: BrokerSettings, *, logger: Logger, should_stop: threading.Event) -> int:
    """Run a relay until `should_stop` is set, and return the exit code.

    Raises:
        ConfigError: If the relay cannot listen or its key is unusable.
        StoreLockedError: If another process holds its folder.
        StoreError: If the disk fails.
        RefusedError: If the home broker refuses the relay.
    """
    assert settings.upstream is not None
    allow_descriptors()
    forwarding = ForwardingLogger(logger)
    check_times(times_of("broker", settings), forwarding)
    key = None if settings.upstream_key is None else read_client_key(settings.upstream_key)
    folder = RelayFolder.open(settings.store)
    links: list[LinkThread] = []
    transport: ZmqBroker | None = None
    clock = SystemClock()
    try:
        core = _make_core(settings, key, folder, clock, forwarding)
        core.heartbeats.logs = forwarding.outbox
        own_key = None if key is None else BrokerKey(public=key.public, secret=key.secret)
        transport = open_ports(settings, settings.ports, own_key, lambda public: _is_allowed(core, public), logger)
        links += [
            LinkThread(link, dial_with_key(settings.upstream, key)) for link in range(settings.upstream_connections)
        ]
        folder.write_address(str(transport.address))
        logger.info(
            "relay.started",
            address=str(transport.address),
            upstream=settings.upstream,
            store=str(settings.store),
            region=settings.region,
        )
        with (
            serve_health(settings.host, settings.health_port, lambda: True),
            forwarding.reporting_crashes(folder.folder),
        ):
            RelayProcess(settings, core, transport, links, folder, clock, forwarding).run(should_stop)
    finally:
        for link in links:
            link.close()
        if transport is not None:
            transport.close()
        folder.close()
    return 0


def _make_core(
    settings: BrokerSettings, key: ClientKey | None, folder: RelayFolder, clock: Clock, logger: Logger
) -> Relay:
    if key is not None and key.role != "relay":
        raise ConfigError(
            f"Key {settings.upstream_key} belongs to {key.role} {key.name}, but a relay needs one with the role "
            f"relay. Create it with {advised('keys', 'new')} in the home broker's key folder."
        )
    name = settings.named("" if key is None else key.name).id
    kept = folder.find()
    for damaged in folder.damaged:
        text = f"{damaged} could not be read and was deleted. Its sender still has the contents."
        logger.error("offer.damaged", file=damaged, text=text)
    incarnation = secrets.token_hex(INCARNATION_BYTES)
    return Relay(name, settings, incarnation, clock.now(), has_keys=key is not None, kept=kept)


def _is_allowed(core: Relay, public: str) -> bool | None:
    """Check a key. Return False during the transport's self-test, then None until an allow-list is known."""
    allowed = core.state.access.allowed
    if allowed is None:
        return False
    return allowed.find(public) is not None if core.state.has_allow_list else None
