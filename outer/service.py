"""The outer process: a network thread, worker threads and one driver per fragment.

All durable state is in the store, so outers can divide the fragments and take over from each other at any time. The
network thread renews leases and handles notifications while a merge is being computed.
"""

import queue
import secrets
import socket
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from statistics import median_high
from typing import Any, Final

from isles.outer.drivers.context import Capacity, SharedResources, StateStore, Unavailable
from isles.outer.drivers.fragment import FragmentDriver
from isles.outer.drivers.preflight import check_resources
from isles.outer.merge.interface import MergeBackend
from isles.outer.rounds import events
from isles.outer.rounds.load import OuterLoad, unhindered_merges
from isles.outer.screening.influence import required_learners
from isles.outer.screening.payload_cache import Payload, PayloadCache
from isles.outer.settings import OuterSettings
from isles.proto.client.connection import ClientEvent, Connection, raise_if_refused
from isles.proto.client.progress import StallTimer
from isles.proto.client.protocol import Answered, Fetched, FetchFailed, Notified, Welcomed, as_error
from isles.proto.config.timeouts import broker_timeouts, check_times, grace_window_warning, times_of
from isles.proto.errors import RefusedError, unanswered
from isles.proto.messages import BlobRef, Hello, Lease, Leased, Leave, Message, Welcome
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import concurrent_merges
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import RunRecord
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.runtime.cores import available_cores
lazy from isles.outer.drivers.state_cache import StateCache
lazy from isles.outer.merge.backends import open_backend
lazy from isles.outer.merge.vector_pool import VectorPool
lazy from isles.proto.codec.parallel import keeping_threads
lazy from isles.proto.transport.dial import dial

TOKEN_BYTES: Final = 16
"""Random bytes in an incarnation or commit ID, enough to rule out collisions."""

POLL_SECONDS: Final = 0.25
"""Maximum delay before a stop request is noticed."""

DROPPED_SECONDS: Final = 10.0
"""Minimum interval between log lines about dropped messages."""

FETCHES_MAX: Final = 16
"""Concurrent blob downloads. Well below the broker's per-client limit."""

RECORD_SECONDS_MIN: Final = 1.0
"""Initial interval for polling whether the run has started.

Doubles up to `outer.record_seconds`. Notifications are most likely lost just after joining, when the event socket may
still be connecting.
"""

LEASE_RENEWAL_FRACTION: Final = 1 / 3
"""Fraction of a lease after which it is renewed, so that it survives one lost message."""

HANDOVER_SECONDS: Final = 20.0
"""Longest wait for the checkpoint of a moving fragment. Its rounds pause, and workers drain for 30 s by default."""

LEAVE_SECONDS: Final = 2.0
"""Timeout for the reply to LEAVE. If the request is lost, the leases expire instead."""


class Outer:
    """The outer service. Holds fragment leases and implements `OuterContext` for the drivers."""

    def __init__(
        self,
        settings: OuterSettings,
        connection: Connection,
        logger: Logger,
        clock: Clock | None = None,
        worker: Executor | None = None,
    ) -> None:
        """Create the service without starting it. The caller remains responsible for closing `connection`.

        `worker` runs all compute tasks. By default, merges, checkpoints and screenings each have a pool.
        """
        self._settings = settings
        self._connection = connection
        self._logger = logger
        self._clock = clock or SystemClock()
        self._record: RunRecord | None = None
        self._drivers: list[FragmentDriver] = []
        self._asked: dict[int, tuple[Message, Callable[[Message], None]]] = {}
        self._resources: SharedResources | None = None
        self._pool: VectorPool | None = None
        self._fetching: dict[str, list[Callable[[Payload | Unavailable], None]]] = {}
        self._fetch_queue: deque[tuple[BlobRef, int]] = deque()
        num_threads = concurrent_merges(available_cores())
        self._worker = worker or ThreadPoolExecutor(num_threads, thread_name_prefix="outer-worker")
        self._background = worker or ThreadPoolExecutor(num_threads, thread_name_prefix="outer-aside")
        self._screeners = worker or ThreadPoolExecutor(available_cores(), thread_name_prefix="outer-screen")
        self._results: queue.SimpleQueue[tuple[Future[Any], Callable[[Any], None]]] = queue.SimpleQueue()
        self._num_computing = 0
        self._computed_at = 0.0
        """When a compute task was last seen unfinished."""
        self._started_at = 0.0
        self._opened_at = 0.0
        """When the drivers were ready. No message is read while their kernels compile."""
        self._hello_at = 0.0
        self._hello_seconds = RECORD_SECONDS_MIN
        self._lease_at = 0.0
        self._lease_seconds = 0.0
        self._is_lost = False
        self._served_at = 0.0
        """The last time at which the broker was not deferring this outer's transfers."""
        self._dropped_at = 0.0
        self._joined = ("", "")
        """The run and the broker's incarnation that were logged last."""
        self._is_standing_by = False
        self._surplus: int | None = None
        """The fragment that is finishing its merge and checkpoint before it moves to another outer."""
        self._surplus_at = 0.0
        self._is_stopping = False

    # -------------------------------------------------------------------------------------------------------- lifecycle

    def run(self, should_stop: threading.Event) -> None:
        """Merge until `should_stop` is set, then finish in-flight work and release the leases.

        Raises UnreachableError if no broker answers at startup, and RefusedError or FencedError if the broker refuses
        this process or the run cannot be merged.
        """
        self.start()
        try:
            while not should_stop.is_set():
                self.turn()
            self._finish()
        finally:
            for executor in (self._worker, self._background, self._screeners):
                executor.shutdown(wait=True, cancel_futures=True)
            if self._resources is not None:
                self._resources.states.close()

    def start(self) -> None:
        """Start the handshake with the broker. `run` calls this automatically."""
        self._started_at = self._clock.now()
        self._send_hello()

    def turn(self, timeout_seconds: float = POLL_SECONDS) -> None:
        """Run one event loop iteration: poll until the next deadline, then handle events, results and timers."""
        for event in self._connection.poll(self._wait_seconds(timeout_seconds)):
            self._dispatch(event)
        if self._num_computing:
            self._computed_at = self._clock.now()
        while not self._results.empty():
            future, then = self._results.get()
            self._num_computing -= 1
            then(future.result())
        for driver in self._drivers:
            driver.tick()
        self._keep_leases()
        self._watch_broker()

    def _finish(self) -> None:
        self._is_stopping = True
        timer = StallTimer(self._settings.stop_seconds, self._clock.now, self._stop_progress)
        for driver in self._drivers:
            driver.stop()
        while any(driver.is_busy for driver in self._drivers) and timer.left() > 0:
            self.turn()
        if self._connection.client.heard_at is None:
            return
        is_done: list[Message] = []
        self.ask(Leave(), is_done.append)
        deadline = self._clock.now() + LEAVE_SECONDS
        while not is_done and self._clock.now() < deadline:
            for event in self._connection.poll(POLL_SECONDS):
                self._dispatch(event)

    def _stop_progress(self) -> tuple[int, float, int]:
        """Return a value that changes while bytes move, a task computes or fragments finish."""
        num_busy = sum(driver.is_busy for driver in self._drivers)
        return self._connection.client.traffic.moved(), self._computed_at, num_busy

    def _wait_seconds(self, longest: float) -> float:
        now = self._clock.now()
        moments = [now + longest, *(driver.timer_at for driver in self._drivers if driver.timer_at is not None)]
        if self._drivers and not self._connection.client.is_asking(Lease):
            moments.append(self._lease_at)
        return max(0.0, min(moments) - now) if self._results.empty() else 0.0

    # ------------------------------------------------------------------------------------------------ connection events

    def _dispatch(self, event: ClientEvent) -> None:
        raise_if_refused(event, self._settings.broker)
        match event:
            case Welcomed():
                self._handle_welcome(event.welcome)
            case Answered():
                _, then = self._asked.pop(id(event.ask))
                then(event.reply)
            case Fetched():
                self._end_fetch(event.blob, event.data)
            case FetchFailed():
                self._end_fetch(event.blob, Unavailable(event.code, event.text))
            case Notified():
                self._handle_notification(event)

    def _handle_notification(self, event: Notified) -> None:
        hint = event.hint
        if hint.kind == "initialised" and not self._drivers:
            self._send_hello()
        if hint.kind in ("contribution", "version", "settled") and hint.fragment < len(self._drivers):
            self._drivers[hint.fragment].handle(events.Notified(hint.version if hint.kind == "version" else None))

    def _handle_welcome(self, welcome: Welcome) -> None:
        record = welcome.run_record
        self._log_joined(record.run if record is not None else "", welcome.broker_incarnation)
        self._lease_seconds = welcome.limits.outer_lease_seconds
        if record is None:
            return
        if self._record is not None and (record.run, record.manifest) != (self._record.run, self._record.manifest):
            raise RefusedError(
                f"the broker at {self._settings.broker} now serves another run ({record.run}), but this outer was "
                f"merging {self._record.run}. Restart the outer if the change is intended"
            )
        known = self._record and self._record.model_copy(update={"rate_changes": record.rate_changes})  # for workers
        if known is None or record != known.with_budget(record.budget, record.budget_cuts):  # rounds follow the budget
            settings = times_of("outer", self._settings) | times_of("sync", record.sync)
            check_times(settings | broker_timeouts(welcome.limits), self._logger)
            if warning := grace_window_warning(record.sync):
                self._logger.warning("timeouts.doubtful", text=warning)
            self._open_drivers(record)
            self._opened_at = self._clock.now()
        self._lease_at = self._clock.now()
        for driver in self._drivers:
            driver.handle(events.Rejoined())

    def _open_drivers(self, record: RunRecord) -> None:
        """Create the fragment drivers for a new run, or for one whose settings changed while the broker was down."""
        manifest = Manifest.from_text(record.manifest)
        if manifest.digest != record.manifest_digest or manifest.num_parameter_fragments != record.sync.num_fragments:
            raise RefusedError(
                "the run record does not match its manifest. Check that the store was written only by isles"
            )
        for driver in self._drivers:
            driver.close()
        self._record, self._surplus = record, None
        states, capacity = self.open_memory(record)
        sizes = [fragment.num_values for fragment in manifest.fragments]
        load = OuterLoad(sizes, min(unhindered_merges(capacity.num_cores), capacity.num_fitting(median_high(sizes))))
        self._resources = SharedResources(states, PayloadCache(capacity.payload_cache_bytes), capacity, self.now, load)
        self._drivers = [
            FragmentDriver(
                fragment,
                record,
                manifest,
                self._settings,
                self,
                self._resources,
                self.open_backend(fragment, record, manifest),
                self._logger,
            )
            for fragment in range(len(manifest.fragments))
        ]

    def open_memory(self, record: RunRecord) -> tuple[StateStore, Capacity]:
        """Divide the machine's memory, and create the state cache. The simulator overrides this."""
        plan = check_resources(record, self._settings, self._logger)
        states = StateCache(plan.state_cache_bytes, self._settings.scratch_dir, plan.spare_bytes, plan.idle_bytes)
        self._pool = states.pool
        return states, plan.capacity

    def open_backend(self, fragment: int, record: RunRecord, manifest: Manifest) -> MergeBackend:
        """Create a fragment's numeric backend. The simulator overrides this."""
        slices, has_sketches = manifest.slices(fragment), self._settings.max_negative_cosine < 1
        return open_backend(slices, record.sync, record.past_sync, has_sketches=has_sketches, pool=self._pool)

    def _send_hello(self) -> None:
        self._hello_at = self._clock.now()
        self._connection.start()

    def _watch_broker(self) -> None:
        client, now, settings = self._connection.client, self._clock.now(), self._settings
        if client.heard_at is None:
            if now - self._started_at > settings.join_timeout_seconds:
                raise unanswered(settings.broker, settings.join_timeout_seconds)
            return
        silent = now - max(client.heard_at, self._opened_at)
        if silent > settings.lost_seconds and not self._is_lost:
            self._is_lost = True
            self._logger.warning("broker.lost", address=settings.broker, silent_seconds=round(silent, 1))
        elif self._is_lost and silent <= settings.lost_seconds:
            self._log_joined(*self._joined)
        self._note_outage(now)
        if not self._is_lost and now - self._dropped_at >= DROPPED_SECONDS:
            self._dropped_at = now
            if dropped := self._connection.take_dropped():
                self._logger.info("messages.dropped", **dropped)
        if not self._drivers and client.session and now - self._hello_at >= self._hello_seconds:
            self._hello_seconds = min(2 * self._hello_seconds, settings.record_seconds)
            self._send_hello()

    def _note_outage(self, now: float) -> None:
        """Tell the load meter of a lost broker or a full store. A queue defers uploads too, but bytes keep moving."""
        if not self._connection.client.traffic.deferral:
            self._served_at = now
        is_out = self._is_lost or now - self._served_at > self._settings.lost_seconds
        if is_out and self._resources is not None and self._resources.load is not None:
            self._resources.load.outage_at = now

    def _log_joined(self, run: str, broker_incarnation: str) -> None:
        if self._is_lost or self._joined != (run, broker_incarnation):
            self._is_lost, self._joined = False, (run, broker_incarnation)
            self._logger.info("broker.joined", address=self._settings.broker, run=run or "not started yet")

    # ----------------------------------------------------------------------------------------------------------- leases

    def _keep_leases(self) -> None:
        if not self._drivers or self._connection.client.is_asking(Lease):
            return
        released = self._release_surplus()
        if released is None and self._clock.now() < self._lease_at:
            return
        self._lease_at = self._clock.now() + LEASE_RENEWAL_FRACTION * self._lease_seconds
        fragments = tuple(
            fragment
            for fragment, driver in enumerate(self._drivers)
            if fragment != released and (driver.is_busy or not self._is_stopping)
        )
        num_required = self._settings.require_learners
        if self._record is not None:
            num_required = required_learners(self._record.sync, num_required)
        lease = Lease(fragments=fragments, num_required=num_required, can_share=not self._is_stopping)
        self.ask(lease, self._handle_lease)

    def _release_surplus(self) -> int | None:
        """Free the state of the surplus fragment once its work is stored, and return the fragment."""
        fragment = self._surplus
        if fragment is None or self._is_stopping:
            return None
        driver, is_overdue = self._drivers[fragment], self._clock.now() - self._surplus_at > HANDOVER_SECONDS
        if driver.is_busy and not (driver.is_retired and is_overdue):  # without a checkpoint, the successor recomputes
            return None
        self._surplus = None
        driver.close()
        self._logger.info("outer.released", fragment=fragment)
        return fragment

    def _handle_lease(self, reply: Message) -> None:
        if not isinstance(reply, Leased):
            error = as_error(reply)
            self._logger.warning("message.refused", code=error.code, text=error.text, ask="lease")
            return
        self._lease_seconds = reply.lease_seconds
        lost, won = [], []
        for fragment, driver in enumerate(self._drivers):
            epoch = reply.epochs.get(fragment)
            if epoch is None:
                lost.append(fragment)
                driver.handle(events.LeaseLost())
            elif not driver.is_retired:
                won += [fragment] if driver.rounds.is_standing_by else []
                driver.handle(events.LeaseGranted(epoch))
        if won:
            epoch = max(reply.epochs[fragment] for fragment in won)
            self._logger.info("outer.leased", outer=self._connection.client.hello.id, fragments=won, epoch=epoch)
        if self._surplus is None and reply.surplus is not None:
            self._surplus, self._surplus_at = reply.surplus, self._clock.now()
            self._drivers[reply.surplus].stop()
        if lost and not self._is_standing_by and not self._is_stopping:
            self._logger.info("outer.standing_by", fragments=lost)
        self._is_standing_by = bool(lost)

    # -------------------------------------------------------------------------------------- OuterContext implementation

    def now(self) -> float:
        return self._clock.now()

    def draw_token(self) -> str:
        return secrets.token_hex(TOKEN_BYTES)

    def ask(self, message: Message, then: Callable[[Message], None], payload: bytes | memoryview | None = None) -> None:
        self._asked[id(message)] = (message, then)  # keep the message alive so that its id() is not reused
        self._connection.ask(message, payload)

    def fetch(self, blob: BlobRef, then: Callable[[Payload | Unavailable], None], *, bytes_max: int) -> None:
        waiting = self._fetching.setdefault(blob.digest, [])
        waiting.append(then)
        if len(waiting) == 1:
            self._fetch_queue.append((blob, bytes_max))
            self._start_fetches()

    def work[Result](self, call: Callable[[], Result], then: Callable[[Result], None]) -> None:
        self._submit(self._worker, call, then)

    def work_in_background[Result](self, call: Callable[[], Result], then: Callable[[Result], None]) -> None:
        self._submit(self._background, call, then)

    def work_concurrently[Result](self, call: Callable[[], Result], then: Callable[[Result], None]) -> None:
        self._submit(self._screeners, call, then)

    def _submit[Result](self, executor: Executor, call: Callable[[], Result], then: Callable[[Result], None]) -> None:
        self._num_computing += 1
        future = executor.submit(call)
        future.add_done_callback(lambda done: self._return(done, then))

    def _return(self, done: Future[Any], then: Callable[[Any], None]) -> None:
        if not done.cancelled():
            self._results.put((done, then))
            self._connection.wake()

    def _start_fetches(self) -> None:
        num_active = len(self._fetching) - len(self._fetch_queue)
        while self._fetch_queue and num_active < FETCHES_MAX:
            blob, bytes_max = self._fetch_queue.popleft()
            num_active += 1
            self._connection.fetch(blob, bytes_max=bytes_max)

    def _end_fetch(self, blob: BlobRef, payload: Payload | Unavailable) -> None:
        waiting = self._fetching.pop(blob.digest, [])
        self._start_fetches()
        for then in waiting:
            then(payload)


def serve(settings: OuterSettings, *, logger: Logger, should_stop: threading.Event) -> int:
    """Run an outer until `should_stop` is set and return the exit code.

    Raises UnreachableError if no broker answers at startup, and RefusedError or FencedError if it refuses this outer.
    """
    transport = dial(settings.broker, settings.key)
    try:
        connection = Connection(make_hello(settings), transport, SystemClock())
        with keeping_threads():
            Outer(settings, connection, logger).run(should_stop)
    finally:
        transport.close()
    return 0


def make_hello(settings: OuterSettings) -> Hello:
    """Build the handshake message, generating an ID from the host name if none is configured."""
    incarnation = secrets.token_hex(TOKEN_BYTES)
    name = settings.named(socket.gethostname(), incarnation).id
    return Hello(role="outer", id=name, incarnation=incarnation, region=settings.region, run=settings.run)
