"""Simulated learner: the production state machine, pending delta and client protocol on exact integers."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final

from isles.ops.simulation.automatic_scenario import draw_costs
from isles.ops.simulation.values import UP_QUANTUM, ZERO, ItemId, Pair, item_id_of, one_hot, ref_of
from isles.proto.client.protocol import (
    Announced,
    Answered,
    Client,
    Fetched,
    FetchFailed,
    Instruction,
    Notified,
    Refused,
    Send,
    Welcomed,
)
from isles.proto.messages import (
    Alive,
    AskVersion,
    BlobRef,
    Contribution,
    Error,
    Expired,
    Fenced,
    Hello,
    Hint,
    Leave,
    Merged,
    Message,
    Offer,
    Progress,
    Rejected,
    Row,
    Timing,
    VersionReply,
    Welcome,
)
from isles.proto.run.budget_cuts import budget_order
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from isles.workers.learner.sync import events
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.fragment_state import FragmentSyncState
from isles.workers.learner.sync.state_machine import SyncStateMachine

OUTAGE_STEPS_DIVISOR: Final = 5000
"""Shortens the limit in an outage to four leads, as in a run of twenty rounds. A waiting seed's budget is endless."""
OUTAGE_STEPS_GUESS: Final = 4
"""That limit until the broker has given one: the share of one of eight equal learners."""

BYTES_MAX = 1 << 20
"""Download size limit, far above the size of any simulated value."""
UNAWARE_STEPS = 4
"""Steps that an incarnation takes even in a finished run, so that there is late work."""
LOST_SECONDS = 5.0
"""Time without an answer to a heartbeat after which the learner stops waiting for rounds, as a worker does."""


@dataclass
class Checkpoint:
    """A consistent snapshot of a learner at a step boundary."""

    fragments: tuple[FragmentSyncState, ...]
    cursor: dict[int, int]
    num_steps: int
    accounts: dict[int, PendingDelta[Pair]]
    theta: dict[int, Pair]
    payloads: dict[ContributionId, bytes]
    worked: dict[int, int]
    """Fragment -> counters of the items trained on since the last reset. The final model must contain them."""


@dataclass
class LearnerActor:
    """One incarnation of a learner. The simulator calls `receive`, `tick` and `step`, and empties `outbox`."""

    learner: str
    index: int
    incarnation: str
    sync: SyncSettings
    increment: Callable[[ItemId, int], int]
    """(item ID, fragment) -> parameter change from an inner step on that item."""
    checkpoint: Checkpoint | None = None
    outbox: list[Send] = field(default_factory=list)
    is_stopped: bool = False
    has_left: bool = False
    is_paused: bool = False
    """It has seen the run finished, and submits its work without leaving until the budget is raised."""
    num_resets: int = 0
    offered: dict[ContributionId, int] = field(default_factory=dict)
    """Item counters of each offered contribution. If it is accepted, these items must reach the model."""
    is_automatic: bool = False
    """Whether it reports costs and takes its interval from the versions."""
    round_time_factor: float = 1.0
    """Factor on the reported time that decides whether the learners wait first."""
    turn_seconds: float = 1.0
    turns_per_step: int = 1
    awaits_sites: bool = False
    """Whether the broker's last WELCOME held the start."""

    def __post_init__(self) -> None:
        kept = self.checkpoint
        self.session = SyncStateMachine(
            self.sync,
            self.learner,
            self.incarnation,
            is_automatic=self.is_automatic,
            restored=None if kept is None else kept.fragments,
            cursor=None if kept is None else kept.cursor,
            num_steps=0 if kept is None else kept.num_steps,
        )
        self.accounts = {} if kept is None else {f: replace(account) for f, account in kept.accounts.items()}
        self.theta = {} if kept is None else dict(kept.theta)
        self.payloads = {} if kept is None else dict(kept.payloads)
        self.worked = dict(kept.worked) if kept else dict.fromkeys(range(self.sync.num_fragments), 0)
        self._values: dict[tuple[int, int], Pair] = {}
        """(fragment, version) -> parameters, for versions that can still be the base of an update chain."""
        for fragment, account in self.accounts.items():
            self._values[fragment, account.version] = account.anchor
        self._blobs: dict[str, bytes] = {}
        self._replies: list[tuple[AskVersion, VersionReply]] = []
        self._offers: dict[ContributionId, Offer] = {}
        self._asking: set[int] = set()
        self._avoiding: set[int] = set()
        """Fragments whose update chain from the cached version failed. The next chain starts from a checkpoint."""
        self._notified: set[int] = set()
        """Fragments to request at the next poll. Several notifications result in one request."""
        self._budget_order, self._tokens_before_cut = (0, 0), 0
        self._num_steps = self._num_turns = 0
        self._step_seconds = self.turns_per_step * self.turn_seconds
        self._is_admitted = False
        self._beat_at = self._num_waits = 0.0
        self.client = Client(Hello(role="worker", id=self.learner, incarnation=self.incarnation))

    # ---------------------------------------------------------------------------------------------- simulator interface

    def start(self, now: float) -> None:
        self._handle_client_output(self.client.start(now), now)

    def receive(self, message: Message, payload: bytes | None, now: float) -> None:
        self._handle_client_output(self.client.handle(message, now, payload), now)

    def tick(self, now: float) -> None:
        """Advance the client's timers, and ask again whether the sites have joined."""
        if self.awaits_sites:
            self.awaits_sites = False
            self.start(now)
        self._handle_client_output(self.client.tick(now), now)
        if self.client.is_asking(Progress) and now - self._beat_at > LOST_SECONDS:
            self._dispatch(events.LeadLimited(0, outage="broker"), now)

    def poll(self, now: float) -> None:
        """Request the latest version of each fragment with a new notification."""
        for fragment in sorted(self._notified - self._asking):
            self._notified.discard(fragment)
            self._ask_version(fragment, now)

    def ask_versions(self, now: float) -> None:
        """Request the latest version of every fragment, regardless of notifications."""
        for state in self.session.fragments:
            self._ask_version(state.fragment, now)

    def heartbeat(self, now: float) -> None:
        """Report liveness and progress to the broker."""
        if self.client.is_asking(Progress):
            return
        session = self.session
        step_seconds = self._step_seconds if self._num_steps else 0.0
        progress = Progress(
            steps=self._num_steps,
            tokens=self._num_steps,
            step_seconds=step_seconds,
            is_draining=session.is_draining,
            is_drained=self.is_paused and session.is_drained,
            unmerged=session.unmerged,
            cut_number=self._budget_order[0],
            tokens_before_cut=self._tokens_before_cut,
            costs=draw_costs(self.incarnation, session.num_steps, self.turn_seconds) if self.is_automatic else None,
            timing=Timing(
                can_wait=True,
                step_seconds=step_seconds,
                round_seconds=session.rounds.round_seconds,
                waited_seconds=self._num_waits * self.turn_seconds,
                overlapped_seconds=self.round_time_factor * session.rounds.overlapped_seconds,
            ),
        )
        self._beat_at = now
        self._handle_client_output(self.client.ask(progress, now), now)

    def take_turn(self) -> bool:
        """Return whether the learner is at a step boundary in this turn. A slow one is mostly within a step."""
        self._num_turns += 1
        return self.is_waiting or self._num_turns % self.turns_per_step == 0

    def step(self, now: float) -> None:
        """Take an inner step on the next item, if the learner has parameters and does not wait for a round."""
        self._num_waits += self.is_waiting
        if not self.session.is_ready or self.is_stopped or self.is_waiting:
            self.boundary(now)
            return
        self._num_steps += 1
        item = self.session.cursor.get(self.index, 0)
        item_id = item_id_of(self.index, item)
        for fragment in self.theta:
            self.theta[fragment] += Pair(self.increment(item_id, fragment), one_hot(item_id))
            self.worked[fragment] |= one_hot(item_id)
        self._dispatch(events.StepReport(tokens=1, seconds=self._step_seconds, cursor={self.index: item + 1}), now)

    @property
    def is_waiting(self) -> bool:
        return self.session.wait_until is not None

    def boundary(self, now: float) -> None:
        """Run the state machine at a step boundary without training, and leave once drained."""
        self._dispatch(events.Boundary(), now)
        if self.session.is_draining and self.session.is_drained and not self.has_left and not self.is_paused:
            self.has_left = True
            self._handle_client_output(self.client.ask(Leave(), now), now)

    def drain(self, now: float) -> None:
        """Start submitting all remaining work, including quantisation errors."""
        self._handle_client_output(self.client.ask(Progress(is_draining=True), now), now)
        self._dispatch(events.DrainRequested(is_exact=True), now)

    def capture_checkpoint(self) -> Checkpoint:
        return Checkpoint(
            self.session.checkpoint_states(),
            dict(self.session.cursor),
            self.session.num_steps,
            {fragment: replace(account) for fragment, account in self.accounts.items()},
            dict(self.theta),
            dict(self.payloads),
            dict(self.worked),
        )

    def account(self, fragment: int) -> Pair:
        """Return a fragment's unmerged work, U."""
        if fragment not in self.accounts:
            return ZERO
        return self.accounts[fragment].contribution(self.theta[fragment])

    # --------------------------------------------------------------------------------------- state machine instructions

    def _dispatch(self, event: events.Event, now: float) -> None:
        for instruction in self.session.handle(event, now):
            self._perform(instruction, now)

    def _perform(self, instruction: events.Instruction, now: float) -> None:
        match instruction:
            case events.SubmitDelta():
                self._offer(instruction, now)
            case events.ApplyVersion(fragment, version, subtract):
                self.theta[fragment] = self.accounts[fragment].follow(self.theta[fragment], is_own=subtract is not None)
                self._forget_values_before(fragment, version)
            case events.Reset(fragment, version):
                self._reset(fragment, version)
                if instruction.is_rollback and self.is_paused:
                    self.is_paused = False
                    self.session.resume()
            case events.AskVersion(fragment, base_version):
                if base_version is None:
                    self.accounts.pop(fragment, None)
                self._ask_version(fragment, now)
            case events.ForgetPayload(named):
                self.payloads.pop(named, None)
                offer = self._offers.pop(named, None)
                self.client.forget(lambda message: message is offer)
            case events.Stop():
                self.is_stopped = True

    def _reset(self, fragment: int, version: int | None) -> None:
        self.num_resets += fragment in self.theta  # loading the first version is not a reset
        self.theta[fragment] = self.accounts[fragment].reset()
        self.worked[fragment] = 0
        if version is not None:
            self._forget_values_before(fragment, version)

    def _offer(self, instruction: events.SubmitDelta, now: float) -> None:
        quantised = self.account(instruction.fragment).quantised(UP_QUANTUM)
        self.accounts[instruction.fragment].open = instruction.id
        payload = quantised.encode()
        self._dispatch(events.PayloadEncoded(instruction.id, is_zero=quantised.is_zero), now)
        if quantised.is_zero:
            return
        self.payloads[instruction.id] = payload
        self.offered[instruction.id] = -quantised.counters
        contribution = Contribution(
            id=instruction.id,
            base_version=instruction.base_version,
            blob=ref_of(quantised),
            codec=self.sync.codec_up,
            tokens=instruction.tokens,
            steps=instruction.steps,
            seconds=instruction.seconds,
            cursor=dict(instruction.cursor),
        )
        self._offers[instruction.id] = Offer(contribution=contribution)
        self._handle_client_output(self.client.ask(self._offers[instruction.id], now, payload), now)

    def _ask_version(self, fragment: int, now: float) -> None:
        is_held = bool(self.client.hello.num_examples) and not self._is_admitted
        if fragment not in self._asking and not is_held:
            self._asking.add(fragment)
            account = None if fragment in self._avoiding else self.accounts.get(fragment)
            base = None if account is None else account.version
            self._handle_client_output(self.client.ask(AskVersion(fragment=fragment, base_version=base), now), now)

    # ---------------------------------------------------------------------------------------------------- client events

    def _handle_client_output(self, instructions: list[Instruction], now: float) -> None:
        for instruction in instructions:
            match instruction:
                case Send():
                    self.outbox.append(instruction)
                case Welcomed(welcome):
                    self._handle_welcome(welcome, now)
                case Answered(ask, reply):
                    self._handle_reply(ask, reply, now)
                case Fetched(blob, data):
                    self._blobs[blob.digest] = bytes(data)
                    self._handle_complete_replies(now)
                case FetchFailed(blob):
                    self._drop_update_chains(blob.digest)
                case Announced():
                    self._handle_announced(instruction, now)
                case Notified(hint):
                    self._handle_notification(hint, now)
                case Refused(code="fenced"):
                    self._dispatch(Fenced(), now)

    def _handle_welcome(self, welcome: Welcome, now: float) -> None:
        if welcome.sites_awaited:
            self.awaits_sites = True
            return
        self._is_admitted = True
        self._dispatch(events.Welcomed(welcome.heads, welcome.rows), now)
        if welcome.run_record is not None:
            self.session.assume_outage_steps(OUTAGE_STEPS_GUESS)
        if welcome.run_record is not None and (rollback := welcome.run_record.last_rollback):
            self._dispatch(events.RolledBack(rollback.versions), now)

    def _handle_reply(self, ask: Message, reply: Message, now: float) -> None:
        match reply:
            case Expired() | Merged() | Rejected():
                self._dispatch(reply, now)
            case VersionReply() if isinstance(ask, AskVersion):
                self._asking.discard(ask.fragment)
                if reply.row is not None or reply.head.version != ask.base_version:
                    self._replies.append((ask, reply))
                    for blob in self._missing(reply):
                        self._handle_client_output(self.client.fetch(blob, now, bytes_max=BYTES_MAX), now)
                    self._handle_complete_replies(now)
            case Error() if isinstance(ask, AskVersion):
                self._asking.discard(ask.fragment)
            case Alive() if isinstance(ask, Progress):
                self._follow_run(ask, reply, now)

    def _follow_run(self, report: Progress, alive: Alive, now: float) -> None:
        outage_steps = alive.outage_steps and max(1, alive.outage_steps // OUTAGE_STEPS_DIVISOR)
        is_first = alive.lead_steps > 0 and not report.steps
        lead = events.LeadLimited(alive.lead_steps, alive.waits_first, outage_steps, alive.outage, is_first)
        self._dispatch(lead, now)
        if (state := alive.run_state) is None:
            return
        if (order := budget_order(state.budget.amount, state.budget_cuts)) < self._budget_order:
            return
        if order[0] > self._budget_order[0]:
            self._tokens_before_cut = self._num_steps
        is_changed, self._budget_order = order > self._budget_order, order
        if state.is_finished and not self.session.is_draining and self._num_steps >= UNAWARE_STEPS:
            self.is_paused = True
            self._dispatch(events.DrainRequested(), now)
        elif self.is_paused and is_changed and not state.is_finished:
            self.is_paused = False
            self.session.resume()

    def _missing(self, reply: VersionReply) -> list[BlobRef]:
        begin = [] if reply.snapshot is None else [reply.snapshot.parameters]
        wanted = [*begin, *reply.updates]
        return [blob for blob in wanted if blob is not None and blob.digest not in self._blobs]

    def _drop_update_chains(self, digest: str) -> None:
        """Drop the update chains that need an unavailable blob. Like a real worker, request another chain next."""
        for ask, reply in list(self._replies):
            if any(blob.digest == digest for blob in self._missing(reply)):
                self._replies.remove((ask, reply))
                self._avoiding ^= {ask.fragment}

    def _handle_complete_replies(self, now: float) -> None:
        waiting, self._replies = self._replies, []
        for ask, reply in waiting:
            if self._missing(reply):
                self._replies.append((ask, reply))
            else:
                self._handle_version(ask, reply, now)

    def _handle_version(self, ask: AskVersion, reply: VersionReply, now: float) -> None:
        fragment, version = reply.head.fragment, reply.head.version
        if reply.snapshot is not None:
            assert reply.snapshot.parameters is not None
            values = Pair.decode(self._blobs[reply.snapshot.parameters.digest])
        else:
            assert ask.base_version is not None
            base = self._values.get((fragment, ask.base_version))
            if base is None:
                return  # a later version has been applied meanwhile
            values = base
        for update in reply.updates:
            values += Pair.decode(self._blobs[update.digest])
        digest = ref_of(values).digest
        assert digest == reply.head.parameters_digest, f"{self.learner} rebuilt version {version} wrongly"
        self._values[fragment, version] = values
        self._avoiding.discard(fragment)
        self._advance_delta(fragment, version, values, reply.row)
        tokens, interval = reply.head.tokens_total, reply.choices.interval_steps
        self._dispatch(events.VersionArrived(fragment, version, reply.row, tokens, interval), now)

    def _advance_delta(self, fragment: int, version: int, values: Pair, row: Row | None) -> None:
        """Advance the pending delta as a worker's `CommThread` does, independently of the state machine."""
        account = self.accounts.get(fragment)
        if account is None:
            self.accounts[fragment] = PendingDelta.under(self.sync, values, version=version)
        elif version > account.version:
            merged = row.id if row is not None and row.state == "merged" else None
            payload = self.payloads.get(merged) if merged is not None and merged == account.open else None
            account.advance(version, values, None if payload is None else Pair.decode(payload))

    def _handle_announced(self, event: Announced, now: float) -> None:
        """Follow the next version at once, as if it had been asked for. Any other waits for a poll."""
        reply, fragment = event.version, event.version.head.fragment
        account = self.accounts.get(fragment)
        if account is None or account.version != reply.head.version - 1 or fragment in self._avoiding:
            self._notified.add(fragment)
            return
        self._replies.append((AskVersion(fragment=fragment, base_version=account.version), reply))
        for blob in () if event.is_pushed else self._missing(reply):
            self._handle_client_output(self.client.fetch(blob, now, bytes_max=BYTES_MAX), now)
        self._handle_complete_replies(now)

    def _handle_notification(self, hint: Hint, now: float) -> None:
        match hint.kind:
            case "request" if hint.learner != self.learner:
                self._dispatch(events.SyncRequested(hint.fragment, hint.version), now)
            case "settled" if hint.learner == self.learner:
                self._notified.add(hint.fragment)

    def _forget_values_before(self, fragment: int, version: int) -> None:
        for key in [key for key in self._values if key[0] == fragment and key[1] < version]:
            del self._values[key]
