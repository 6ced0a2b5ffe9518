"""The communication thread owns a learner's connection, so that transfers overlap with training.

    training thread          communication thread                         broker
    contribute(delta)   ->   delta -> payload -> OFFER, retried      ->
    mailbox.take()      <-   replies, sync requests, built versions  <-   notifications, versions, chunks
    report(), ...       ->   PROGRESS heartbeats, polls of the heads ->

An unreachable broker, a slow link or a dead outer affects only this thread. A third thread encodes and decodes, so
heartbeats are on time for a model of any size.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from queue import SimpleQueue
from typing import Final

from isles.proto.client.connection import ClientEvent, Connection
from isles.proto.client.protocol import Announced, Answered, Notified, Refused, Welcomed
from isles.proto.errors import (
    EXPORT_FIRST,
    KEEP_LEDGER,
    IslesError,
    NonFiniteError,
    PayloadError,
    RangeError,
    RefusedError,
    UnreachableError,
    refusal_error,
)
from isles.proto.messages import (
    Accepted,
    Alive,
    AskHeads,
    AskSteps,
    ClaimBest,
    Done,
    Error,
    Expired,
    Head,
    Heads,
    Hint,
    Leave,
    Merged,
    Message,
    Offer,
    Progress,
    Rejected,
    Row,
    Shards,
    ShardsLeased,
    StepsGranted,
    StepsUsed,
    Welcome,
)
from isles.proto.observability.logs import Logger
from isles.proto.rules.automatic import CODECS, WHITENED
from isles.proto.run.features import AUTO_CODEC
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import codecs_of
from isles.proto.run.record import Features, SyncSettings
from isles.proto.runtime.clock import Clock
from isles.workers.learner.comm.delta_encoding import Encoded, encode_delta
from isles.workers.learner.comm.fingerprints import conflict_error
from isles.workers.learner.comm.queues import Mailbox, RequestShards
from isles.workers.learner.comm.reporter import Reporter
from isles.workers.learner.comm.run_record import SLICE_SECONDS
from isles.workers.learner.comm.run_watch import RunWatch
from isles.workers.learner.comm.version_builder import BuiltVersion, VersionBuilder
from isles.workers.learner.devices.pinned import POLL_SECONDS
from isles.workers.learner.sync.costs import CostMeter
from isles.workers.learner.sync.delta_buffers import CachedVersion, DeltaBuffers, Taken
from isles.workers.learner.sync.events import (
    LeadLimited,
    PayloadEncoded,
    PayloadFailed,
    RolledBack,
    StepTimesReported,
    SyncRequested,
    VersionArrived,
)
from isles.workers.learner.sync.parts import Quantised
from isles.workers.learner.sync.progress_estimate import Estimate
from isles.workers.learner.sync.state_machine import NOT_FINITE
from isles.workers.learner.tensors.flat import FlatModel

REFRESH_SECONDS: Final = 5.0
"""Interval between polls of all heads. Bounds the delay that a lost notification or NEW_VERSION causes."""
LOST_SECONDS: Final = 5.0
"""Silence after which the broker counts as lost: several heartbeats, and longer than one large chunk takes."""
OFFER_AGAIN_SECONDS: Final = 5.0
"""Delay before retrying an offer that failed because of the broker."""
OFFERS_MAX: Final = 24
"""Limit of such failures in a row. After two minutes the broker needs an operator."""
STOP_SECONDS: Final = 10.0
"""Longest wait for the thread to exit; longer than encoding the largest fragment."""

OFFER_AGAIN_CODES: Final = frozenset({"damaged", "internal", "not-initialised", "not-found", "unknown-session"})
"""Error codes for which the offer is not at fault."""


def _topic(message: Message) -> tuple[type, str]:
    return type(message), message.metric if isinstance(message, ClaimBest) else ""


class CommThread:
    """A learner's network thread. Other threads use its public members. Only `stop` and `lend` block."""

    def __init__(  # noqa: PLR0915 - one statement per attribute
        self,
        connection: Connection,
        sync: SyncSettings,
        flat: FlatModel,
        deltas: DeltaBuffers,
        *,
        learner: str,
        address: str,
        payloads: Mapping[ContributionId, bytes],
        shards: Mapping[int, int],
        progress: Callable[[], Progress],
        clock: Clock,
        log: Logger,
        check_model: Callable[[], None] = lambda: None,
        ordered_set: Callable[[], str] = str,
        worker: Executor | None = None,
        features: Features = (),
        shares_cpu: bool = True,
        older: Mapping[int, CachedVersion] | None = None,
    ) -> None:
        """Set up the thread. The initial `deltas` and `payloads` come from a checkpoint, `shards` from WELCOME.

        `check_model` runs before each contribution, to find changes for the training thread to confirm. `worker`
        runs the CPU-heavy work and defaults to one thread. The run must keep `features`, if they are given.
        `shares_cpu` says whether the model trains on the CPU. `older` has versions of fragments without a delta, from
        which the updates lead to the head. `ordered_set` returns `Checks.ordered_set`, for an error.
        """
        self.mailbox = Mailbox()
        self.traffic = connection.client.traffic
        self.num_values = sum(flat.num_values)
        self.shards: Mapping[int, int] = dict(shards)
        """The leased data shards with their cursors; replaced as a whole."""
        self.payloads: dict[ContributionId, bytes] = dict(payloads)
        """Payloads of open contributions; other threads only read."""
        self.decay_lengthening: float = 1.0
        """Of the newest version of trained parameters."""
        self.unreported: dict[int, tuple[int, ...]] = {}
        """`Encoded.unreported` of each fragment's newest contribution; replaced as a whole."""
        self.estimate: Estimate | None = None
        """From the broker's last answer to PROGRESS; None until the first."""
        self.answered_request: RequestShards | None = None
        """The last request whose answer is in `shards`."""
        self.untrained: dict[int, tuple[int, int]] = {}
        """The field of LEAVE. Set by the training thread before `stop`."""
        self.step_block: tuple[int, StepsGranted] | None = None
        """The `serial` of the last ASK_STEPS that was answered, with the answer."""
        self.steps_used: StepsUsed | None = None
        """The field of PROGRESS. Set by the training thread."""
        self.has_constraints = False
        """The field of PROGRESS. Set by the training thread."""
        self.is_validating = False
        """Set by the training thread while it validates the global model."""
        self.hello = connection.client.hello
        self.is_connected: bool = True
        """Whether the home broker answers. A relay that has lost it does not count."""
        self.watch = RunWatch()
        self.costs = CostMeter(flat.num_values, shares_cpu=shares_cpu)
        self._features = features
        self._codecs: dict[int, str] = {}
        """Fragment -> the automatic codec of its newest version."""
        self._work_seconds = 0.0
        """CPU time of the worker thread that no sample in `costs` includes yet."""
        self._counted_seconds = 0.0
        """This thread's CPU time at the last sample."""
        self._lead = LeadLimited(0)
        self._shard_request = RequestShards(0, {})
        self.data_sample: dict[str, str] = {}
        """Goes with the shard requests until one is answered. Any thread may replace it."""
        self.first_sample: dict[str, str] | None = None
        """The run's sample of the data, from that answer."""
        self._connection = connection
        self._sync = sync
        self._flat = flat
        self._deltas = deltas
        self._check_model = check_model
        self._ordered_set = ordered_set
        self._learner = learner
        self._address = address
        self._progress = progress
        self._clock = clock
        self._log = log
        self._commands: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._contributing: deque[Taken | Quantised | ContributionId] = deque()
        """Deltas and closed contributions, which keep their order behind a delta that a GPU has not finished."""
        self._arrived: deque[ClientEvent] = deque()
        """Connection events that are not handled yet."""
        self._worker = worker or ThreadPoolExecutor(1, thread_name_prefix=f"comm_thread-{learner}-work")
        held = {**(older or {}), **deltas.held}
        own = flat.initial_reader(held)
        self._versions = VersionBuilder(connection, flat.num_values, log, held, own=own, work=self._work)
        self._requests: dict[tuple[type, str], tuple[Message, Future[Message]]] = {}
        """Topic -> the unanswered `request` and its answer."""
        self._returning: dict[int, int] = {}
        """Data shards that the broker has not taken back yet, with their cursors."""
        self._settled: dict[int, ContributionId] = {}
        self._offer_again: dict[ContributionId, tuple[float, Offer]] = {}
        self._num_failed: dict[ContributionId, int] = {}
        """Consecutive offers that failed because of the broker."""
        self._reporter = Reporter(connection, self._counters, self.costs, clock, len(flat.num_values))
        self._next_refresh = clock.now()
        self._num_resets = connection.num_resets
        self._last_seq: int | None = None
        self._lost_at: float | None = None
        self._is_stopping = self._was_lent = False
        self._thread = threading.Thread(target=self._run, name=f"comm_thread-{learner}", daemon=True)

    # ---------------------------------------------------------------------------------------------- for other threads

    @property
    def outage(self) -> str:
        """As in `LeadLimited`."""
        return self._lead.outage

    def codec_of(self, fragment: int) -> str:
        """Return the codec of the fragment's next contribution."""
        part = self._flat.fragments[fragment]
        return (not part.is_buffers and self._codecs.get(fragment)) or codecs_of(part, self._sync).up

    def start(self) -> None:
        """Start the thread, which then owns the connection."""
        self._thread.start()

    def contribute(self, delta: Taken | Quantised) -> None:
        """Encode and offer a pending delta."""
        self._submit(partial(self._queue_contribution, delta))

    def drop_payload(self, closed: ContributionId) -> None:
        """Drop the payload of a closed contribution, along with the next command or heartbeat."""
        self._commands.put(partial(self._queue_contribution, closed))

    def discard(self, held: object) -> None:
        """Free a large vector, which takes half as long as filling it."""
        self._submit(lambda: held)

    def fetch_version(self, fragment: int) -> None:
        """Fetch the fragment's newest version and this learner's contribution status."""
        self._submit(partial(self._versions.want, fragment))

    def request_shards(self, request: RequestShards) -> None:
        self._submit(partial(self._replace_shard_request, request))

    def request_steps(self, ask: AskSteps) -> None:
        self._submit(partial(self._connection.ask, ask))

    def report(self) -> None:
        """Send the counters now instead of with the next heartbeat."""
        self._submit(self._reporter.send)

    def poll_run(self) -> None:
        """Send the counters now, and ask for the newest versions and the run's state."""
        self.report()
        self._submit(self._ask_heads)

    def request(self, message: Message) -> Future[Message]:
        """Send a message until it is answered, in place of an unanswered one of its type and metric."""
        answer = Future[Message]()
        self._submit(partial(self._send_request, message, answer))
        return answer

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    @contextmanager
    def lend(self) -> Iterator[Connection]:
        """Pause the thread after a drain, and yield its connection. It fetches no versions afterwards."""
        is_paused, is_returned = threading.Event(), threading.Event()

        def pause() -> None:
            self._was_lent = True
            is_paused.set()
            is_returned.wait()
            self._reporter.unanswered_since = None  # the borrower has discarded the answer

        self._submit(pause)
        try:
            while not is_paused.wait(SLICE_SECONDS):
                if not self.is_running:
                    raise UnreachableError(f"the connection to the broker at {self._address} has ended")
            yield self._connection
        finally:
            is_returned.set()

    def stop(self, *, leave_seconds: float = 0.0) -> None:
        """Stop the thread, after trying for up to `leave_seconds` to send LEAVE."""
        if self._thread.ident is None:  # it could not be started
            self._connection.close()
        if not self._thread.is_alive():
            return
        if leave_seconds > 0:
            self._submit(self._leave)
            self._thread.join(leave_seconds)
        self._is_stopping = True
        self._connection.wake()
        self._thread.join(STOP_SECONDS)

    def _submit(self, command: Callable[[], object]) -> None:
        self._commands.put(command)
        self._connection.wake()

    # ------------------------------------------------------------------------------------------------------ the thread

    def _run(self) -> None:
        try:
            while not self._is_stopping:
                self._run_commands()
                self._run_timers()
                self._arrived += self._connection.poll(self._seconds_until_due())
                self._watch_broker(self._clock.now())
                for _ in range(len(self._arrived)):
                    self._handle(self._arrived.popleft())
                if not self._arrived:  # otherwise the reply may still be queued
                    since = self._reporter.unanswered_since
                    self.is_connected = since is None or self._clock.now() - since <= LOST_SECONDS
                    self.watch.count_silence(since, self._clock.now())
                    if not self.is_connected:
                        self._limit_lead(LeadLimited(0, outage="broker"))
        except IslesError as error:
            self.mailbox.fail(error)
        except BaseException as error:
            if not self._is_stopping:  # expected at shutdown, when the thread pool refuses new work
                cause = f"{type(error).__name__}: {error}"
                self.mailbox.fail(IslesError(f"This worker's communication thread died of {cause}"))
                raise
        finally:
            self._worker.shutdown(wait=True, cancel_futures=True)
            self._connection.close()

    def _work[Result](self, call: Callable[[], Result]) -> Result:
        """Run `call` on the worker thread and return its result, sending heartbeats and receiving meanwhile.

        Received events are queued to keep their order. They are bounded: each payload follows a request or an offer.
        """

        def timed() -> Result:
            begun = time.thread_time()
            try:
                return call()
            finally:
                self._work_seconds += time.thread_time() - begun

        done = self._worker.submit(timed)
        done.add_done_callback(lambda _: self._connection.wake())
        while not done.done():
            self._reporter.beat()
            self._arrived += self._connection.poll(max(0.0, self._reporter.due_at - self._clock.now()))
        return done.result()

    def _take_work_seconds(self) -> float:
        """Return the CPU time of this thread and the worker thread since the last call."""
        own = time.thread_time()
        seconds = self._work_seconds + own - self._counted_seconds
        self._work_seconds, self._counted_seconds = 0.0, own
        return seconds

    def _run_commands(self) -> None:
        """Run the commands that are queued now. Later ones wait for the next turn, or they could prevent polling."""
        for _ in range(self._commands.qsize()):
            self._commands.get_nowait()()  # only this thread takes commands
        self._contribute()

    def _replace_shard_request(self, request: RequestShards) -> None:
        self._shard_request = request
        self._returning.update(request.returned)
        self._ask_shards()

    def _send_request(self, message: Message, answer: Future[Message]) -> None:
        if (earlier := self._requests.get(_topic(message))) is not None:
            self._connection.client.forget(lambda ask: ask is earlier[0])
        self._requests[_topic(message)] = message, answer
        self._connection.ask(message)

    def _leave(self) -> None:
        """Send the final counters and LEAVE, whose answer stops the thread."""
        self._reporter.send()
        self._connection.ask(Leave(untrained=self.untrained))

    # ---------------------------------------------------------------------------------------------------- contributing

    def _queue_contribution(self, command: Taken | Quantised | ContributionId) -> None:
        self._contributing.append(command)
        self._contribute()

    def _contribute(self) -> None:
        while self._contributing:
            if isinstance(command := self._contributing[0], Quantised) and not command.is_ready:
                return
            self._contributing.popleft()
            if isinstance(command, ContributionId):
                self._forget(command)
            else:
                self._encode(command)

    def _encode(self, command: Taken | Quantised) -> None:
        named = command.take.id
        self.costs.cancel("upload", named.fragment)
        begun = self._clock.now()
        self._work(self._check_model)  # may hash modified tensors
        try:
            encoded = self._work(partial(self._make_payload, command))
        except NonFiniteError as error:
            self.mailbox.post(PayloadFailed(named, f"{NOT_FINITE}: {error}", is_not_finite=True))
            return
        except (RangeError, PayloadError) as error:
            self.mailbox.post(PayloadFailed(named, str(error), is_not_finite=False))
            return
        if encoded is not None:
            self.payloads[named] = encoded.payload
            self.unreported = self.unreported | {named.fragment: encoded.unreported}
            self.costs.add("encode", self._take_work_seconds(), named.fragment)
            self.costs.add("bytes_up", len(encoded.payload), named.fragment)
        self.mailbox.post(PayloadEncoded(named, is_zero=encoded is None), is_urgent=encoded is None)
        if encoded is not None:
            sent = encoded.contribution
            self._offer(offer := Offer(contribution=sent))
            num_round_trips = 1 if self._connection.client.is_sent_whole(offer) else 2
            self.costs.start("upload", begun, named.fragment, num_round_trips=num_round_trips)
            self._log.debug(
                "contribution.sent",
                learner=self._learner,
                fragment=named.fragment,
                number=named.number,
                base_version=sent.base_version,
                tokens=sent.tokens,
                bytes=len(encoded.payload),
            )

    def _make_payload(self, command: Taken | Quantised) -> Encoded | None:
        try:
            return encode_delta(command, self._flat)
        finally:
            self._deltas.release(command.take.id)

    def _offer(self, offer: Offer) -> None:
        named = offer.contribution.id
        is_ordered = self._reporter.prepare_offer(named)
        self._connection.ask(offer, self.payloads[named], is_ordered=is_ordered)

    def _forget(self, closed: ContributionId) -> None:
        self.payloads.pop(closed, None)
        self._offer_again.pop(closed, None)
        self._num_failed.pop(closed, None)
        self._connection.client.forget(lambda ask: isinstance(ask, Offer) and ask.contribution.id == closed)

    # ------------------------------------------------------------------------------------------------ connection events

    def _handle(self, event: ClientEvent) -> None:
        if isinstance(event, Announced):
            self._note_announced(event)
        for built in self._versions.handle(event):
            self._deliver(built)
        match event:
            case Notified(hint=hint):
                self._handle_notification(hint)
            case Welcomed(welcome=welcome):
                self._handle_welcome(welcome)
            case Answered(ask=ask, reply=reply):
                self._handle_reply(ask, reply)
            case Refused(code=code, text=text):
                raise refusal_error(code)(f"the broker at {self._address} refused this worker ({code}): " + text)
        self._reporter.confirm_cut(self.watch.cut_number)

    def _deliver(self, built: BuiltVersion) -> None:
        """Advance the anchor, subtract this learner's contribution if it was merged, and post the version."""
        self._run_commands()  # encoding a queued delta releases its buffers for reuse
        fragment, held, row, choices, own = built.fragment, built.held, built.row, built.choices, None
        if AUTO_CODEC in self._features and choices.codec in CODECS:
            self._codecs[fragment] = choices.codec
        if not self._flat.fragments[fragment].is_buffers:
            self.decay_lengthening = choices.decay_lengthening
        if row is not None and row.state != "pending":
            self._settled[fragment] = row.id
            own = row.id if row.state == "merged" else None
        payload = None if own is None else self.payloads.get(own)
        self._work(lambda: self._deltas.advance(fragment, held.version, held.values, own, payload, built.updates))
        is_whitened = choices.merge_rule == WHITENED
        self.mailbox.arrive(
            VersionArrived(fragment, held.version, row, built.tokens_total, choices.interval_steps, is_whitened)
        )
        work_seconds = self._take_work_seconds()
        if built.update_bytes:
            share = built.update_bytes / built.chain_bytes  # below 1 while catching up
            self.costs.add("decode", share * work_seconds, fragment)
            self.costs.add("bytes_down", built.update_bytes, fragment)
            self.costs.stop("download", self._clock.now(), fragment, share)
        self.costs.cancel("download", fragment)

    def _note_announced(self, event: Announced) -> None:
        """Take the budget that comes with a new version, and time its download from the commit."""
        version, fragment = event.version, event.version.head.fragment
        if (state := version.run_state) is not None:  # the rest may be stale, since ALIVE can overtake a payload
            self.watch.see_budget(state.budget, state.budget_cuts)
        if fragment >= len(self._flat.num_values):
            return
        if (lag := version.head.version - self._versions.version(fragment)) > 0:
            begun = self.costs.round_trips.earliest_arrival(version.sent_at, self._clock.now())
            num_requests = 2 if lag > 1 else int(not (event.is_pushed or version.is_at_relay))
            self.costs.start("download", begun, fragment, num_round_trips=num_requests)

    def _handle_notification(self, hint: Hint) -> None:
        has_gap = self._last_seq is not None and hint.seq > self._last_seq + 1
        self._last_seq = hint.seq
        if has_gap:
            self._next_refresh = min(self._next_refresh, self._clock.now())
        if hint.fragment >= len(self._flat.num_values):
            return
        if hint.kind == "request" and hint.learner != self._learner:
            self.mailbox.sync_request(SyncRequested(hint.fragment, hint.version))
        is_missed = hint.kind == "request" and hint.version > self._versions.expected(hint.fragment)
        if is_missed and self.watch.is_cooling:  # the version may exceed a budget that has moved since the last answer
            self._ask_heads()
        if is_missed or (hint.kind == "settled" and hint.learner == self._learner):
            self._versions.want(hint.fragment)

    def _handle_reply(self, ask: Message, reply: Message) -> None:
        if (request := self._requests.get(_topic(ask))) is not None and request[0] is ask:
            self._requests.pop(_topic(ask))[1].set_result(reply)
        if isinstance(reply, Heads | ShardsLeased | StepsGranted | Alive):  # which only the home broker sends
            self._reporter.unanswered_since, self.is_connected = None, True
        match ask, reply:
            case Offer(), Expired() | Merged() | Rejected():
                self.mailbox.post(reply)
                self._versions.want(reply.id.fragment)
            case Offer(), Accepted():
                self.costs.stop("upload", self._clock.now(), reply.id.fragment)
            case Offer(), Error():
                self._handle_offer_error(ask, reply)
            case AskHeads(), Heads():
                self.watch.see_heads(reply, self._clock.now())
                self._compare(reply.heads, reply.rows)
            case Shards(), ShardsLeased():
                self._handle_shards(ask, reply)
            case AskSteps(), StepsGranted():
                self.step_block = ask.serial, reply
            case Progress(), Alive():
                self._handle_alive(ask, reply)
            case Leave(), Done():
                self._is_stopping = True
            case _, Error():
                self._log.warning("message.refused", code=reply.code, text=reply.text)

    def _handle_shards(self, ask: Shards, reply: ShardsLeased) -> None:
        if ask.data_sample:
            self.data_sample, self.first_sample = {}, reply.first_sample
        self._returning = {
            shard: cursor for shard, cursor in self._returning.items() if ask.returned.get(shard) != cursor
        }
        self._set_shards(reply.shards)
        request = self._shard_request
        if not self._returning and (ask.num_wanted, ask.groups) == (request.num_wanted, request.groups):
            self.answered_request = request

    def _handle_alive(self, report: Progress, alive: Alive) -> None:
        if alive.draw_conflict:
            raise conflict_error(self._learner, alive.draw_conflict, self._ordered_set())
        self._reporter.see_answer(report, alive)
        self.watch.see_state(alive.run_state)
        self.watch.validates_for_site = alive.validates_for_site
        self.watch.pace, self.watch.best_scores = alive.pace, alive.best_scores
        self.watch.scaling = alive.scaling
        self.estimate = Estimate(report, alive.workload) if alive.workload and report.unmerged else None
        is_first = alive.lead_steps > 0 and not report.steps
        self._limit_lead(LeadLimited(alive.lead_steps, alive.waits_first, alive.outage_steps, alive.outage, is_first))
        if self._sync.has_dynamic_interval:
            self.mailbox.set_step_times(StepTimesReported(alive.typical_step_seconds, report.step_seconds))
        if alive.has_lost_shards and self._shard_request.num_wanted and not self._connection.client.is_asking(Shards):
            self._ask_shards()

    def _limit_lead(self, lead: LeadLimited) -> None:
        if lead.outage_steps is None:  # this event may replace an undelivered one
            lead = replace(lead, outage_steps=self._lead.outage_steps)
        if lead != self._lead:
            self._lead = lead
            self.mailbox.limit_lead(lead)

    def _handle_offer_error(self, offer: Offer, error: Error) -> None:
        named = offer.contribution.id
        self.costs.cancel("upload", named.fragment)
        num_failed = self._num_failed[named] = self._num_failed.get(named, 0) + 1
        if error.code not in OFFER_AGAIN_CODES or num_failed >= OFFERS_MAX:
            times = f", {num_failed} times in a row" if num_failed > 1 else ""
            raise RefusedError(
                f"The broker at {self._address} cannot accept contribution {named} ({error.code}{times}): {error.text}"
            )
        self._log.warning("message.refused", code=error.code, text=error.text)
        self._offer_again[named] = (self._clock.now() + OFFER_AGAIN_SECONDS, offer)

    def _handle_welcome(self, welcome: Welcome) -> None:
        """Handle a reconnection. The client resends unanswered requests itself."""
        if welcome.run_record is None:
            raise RefusedError(
                f"The broker at {self._address} restarted without this run: its store was emptied. Restore the old "
                f"store. If the run is lost, {EXPORT_FIRST}. Then restart all workers with empty checkpoint folders. "
                f"{KEEP_LEDGER}"
            )
        has_other_values = welcome.run_record.sync.fixed_values() != self._sync.fixed_values()
        if has_other_values or welcome.run_record.features != self._features:
            raise RefusedError(
                f"The settings of the run were changed while the broker at {self._address} was down. Restart this "
                "worker; it resumes from its checkpoint."
            )
        self.costs.cancel_all()
        self._reporter.begin_session()
        self.watch.see_record(welcome.run_record)
        if self.watch.rollbacks:
            self.mailbox.post(RolledBack(self.watch.rollbacks[-1].versions))
        self._last_seq = welcome.seq
        self._set_shards(welcome.shards)
        self._compare(welcome.heads, welcome.rows)

    def _ask_heads(self) -> None:
        if not self._connection.client.is_asking(AskHeads):
            self._connection.ask(AskHeads())

    def _ask_shards(self) -> None:
        """Replace any pending shard request with a cumulative one, so that none pile up during an outage."""
        self._connection.client.forget(lambda ask: isinstance(ask, Shards))
        request = self._shard_request
        self._connection.ask(
            Shards(
                num_wanted=request.num_wanted,
                returned=dict(self._returning),
                num_shards=request.num_shards,
                groups=request.groups,
                data_sample=self.data_sample,
            )
        )

    def _set_shards(self, shards: Mapping[int, int]) -> None:
        self.shards = dict(shards)
        self.mailbox.wake()

    def _compare(self, heads: tuple[Head, ...], rows: tuple[Row, ...]) -> None:
        """Request newer versions, and contribution outcomes that are not delivered yet."""
        if self._was_lent:
            return
        for head in heads:
            if head.fragment < len(self._flat.num_values) and head.version > self._versions.expected(head.fragment):
                self._versions.want(head.fragment)
        for row in (row for row in rows if row.state != "pending"):
            fragment = row.id.fragment
            if fragment >= len(self._flat.num_values) or self._settled.get(fragment) == row.id:
                continue
            is_coming = self._versions.version(fragment) < (row.settled_in or 0) <= self._versions.expected(fragment)
            if not (is_coming and row.state == "merged"):
                self._versions.want(fragment)

    # ------------------------------------------------------------------------------------------------------------ time

    def _seconds_until_due(self) -> float:
        if self._arrived or not self._commands.empty():
            return 0.0
        if self._contributing:
            return POLL_SECONDS
        due = min([self._reporter.due_at, self._next_refresh, *(at for at, _ in self._offer_again.values())])
        return max(0.0, due - self._clock.now())

    def _counters(self) -> Progress:
        return self._progress().changed(
            is_validating=self.is_validating, steps_used=self.steps_used, has_constraints=self.has_constraints
        )

    def _run_timers(self) -> None:
        self._reporter.beat()
        now = self._clock.now()
        if now >= self._next_refresh or self._num_resets != self._connection.num_resets:  # which may lose a version
            self._next_refresh, self._num_resets = now + REFRESH_SECONDS, self._connection.num_resets
            self._log_dropped()
            self._ask_heads()
            if len(self.shards) < self._shard_request.num_wanted and not self._connection.client.is_asking(Shards):
                self._ask_shards()
        for named, (at, offer) in list(self._offer_again.items()):
            if now >= at:
                del self._offer_again[named]
                self._offer(offer)

    def _log_dropped(self) -> None:
        if self._lost_at is None and (dropped := self._connection.take_dropped()):  # not during an outage
            self._log.info("messages.dropped", **dropped)

    def _watch_broker(self, now: float) -> None:
        """Log once when the broker is lost and once when it returns.

        Call it right after polling, so that time spent building a large version does not count as silence.
        """
        heard_at = self._connection.client.heard_at
        silent = now - (now if heard_at is None else heard_at)
        address = self._connection.address or self._address
        if self._lost_at is None and silent > LOST_SECONDS:
            self._lost_at = now
            self._log.warning("broker.lost", address=address, silent_seconds=round(silent, 1))
        elif self._lost_at is not None and silent <= LOST_SECONDS:
            self._lost_at = None
            self.costs.cancel_all()
            self._log.info("broker.joined", address=address, run=self._connection.client.hello.run)
