"""Simulate learners and an outer in one process, on a virtual clock that counts inner steps.

Step times vary between learners and between steps. A round takes one step, unless `RoundTime` says otherwise. A
learner's rounds, the codecs, merge records, merges, outer steps, quorum, grace windows, screening and the plan of the
rounds use production code. Transport and storage are omitted.

A run ends after a fixed total of inner steps, so runs of one size train on equal tokens regardless of speed. Learning
rates follow the completed fraction of that total.
"""

import heapq
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final, Literal

import numpy as np
import numpy.typing as npt
import torch

from benchmarks.convergence.fleet import Fleet
from benchmarks.convergence.link import Link
from isles.brokers.routing.fleet import REVIEW_SECONDS
from isles.outer.merge.nesterov import FragmentState, make_version
from isles.outer.rounds import automatic
from isles.outer.rounds.grace_window import grace_seconds, typical_step_seconds
from isles.outer.rounds.load import OuterLoad
from isles.outer.rounds.merge_record import ACCEPT_ALL
from isles.outer.rounds.momentum_history import MomentumHistory
from isles.outer.rounds.quorum import awaits_members, has_everyone, has_quorum, live_learners, members_of
from isles.outer.rounds.recorder import ClosedRound, RoundRecorder
from isles.outer.rounds.step_scales import StepScales
from isles.outer.screening.outliers import Candidate, Limits, OutlierDecision, detect_round_outliers
from isles.outer.weights import token_weight
from isles.proto.codec import decode
from isles.proto.codec.torch_codec import HOST
from isles.proto.messages import (
    Averages,
    Contribution,
    LearnerInfo,
    MergeRecord,
    SyncCosts,
    Timing,
    VersionInfo,
)
from isles.proto.rules.automatic import WHITENED, effective_learners
from isles.proto.rules.choices import decay_lengthening
from isles.proto.rules.round_plan import (
    Review,
    RoundPlan,
    RunShape,
    Speed,
    counts_tokens_equally,
    follows_fastest,
    plan_rounds,
)
from isles.proto.rules.sizing import split_model
from isles.proto.rules.stragglers import Delay
from isles.proto.run.features import AUTO_GRACE, AUTO_INTERVAL, AUTO_OUTER_STEP, STEP_SCALING
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import TensorSpec
from isles.proto.run.record import Budget, Features, SyncSettings
from isles.workers.learner.checks.batch_watch import BatchWatch
from isles.workers.learner.comm.delta_encoding import encode_delta
from isles.workers.learner.optimizers.decay_watch import DecayWatch
from isles.workers.learner.optimizers.step_scaling import StepScaler, rate_limit
from isles.workers.learner.sync.decay import Decay, add_steps, subtract
from isles.workers.learner.sync.deltas import Deltas
from isles.workers.learner.sync.due import due_fragments, room_for_rounds
from isles.workers.learner.sync.dynamic_interval import SyncInterval, scaled_interval
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.fragment_state import first_clock
from isles.workers.learner.sync.joint_submission import JointSubmission
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.sync.round_wait import RoundWait
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.trainer.tasks.base import Task

Vector = npt.NDArray[np.float32]

JITTER: Final = 0.10
LEASE: Final = 8.0
"""Time for which a dead learner still counts as live, in inner steps of an average learner."""
SHARDS_EACH: Final = 32
UNWHITENED_SHARE: Final = 17.4 / 39
"""The outer's time without whitening, as a fraction of that with it, for eight learners. Recorded results depend on it,
so it does not follow the rates of `isles plan`, which give about a half.
"""


def shards_of(number: int, shards_each: int) -> dict[int, int]:
    """Return the unread data shards of one learner."""
    return dict.fromkeys(range(shards_each * number, shards_each * (number + 1)), 0)


@dataclass(frozen=True)
class RoundTime:
    """The time of a round in inner steps of an average learner. The production rules get it as their measurements."""

    link_steps: float = 1.0
    """One round trip, in which a delta goes up and a version comes down. A round's opener waits for two."""
    outer_steps: float = 0.0
    """A whitened version of every fragment. The outer makes one at a time."""
    step_seconds: float = 1.0
    """The length of a step, for the rules that count in seconds."""
    model_steps: float = 0.0
    """Each link's time for a delta of the whole model at the coarsest codec, in one direction. 0 is no limit."""
    overhead_steps: float = 0.0
    """The training time that a learner loses by synchronising every fragment once."""

    @property
    def latency(self) -> float:
        return self.link_steps / 2

    @property
    def costs(self) -> SyncCosts:
        seconds = self.link_steps * self.step_seconds
        return SyncCosts(round_trip_seconds=seconds, upload_seconds=seconds)


ONE_STEP: Final = RoundTime()


@dataclass(frozen=True)
class Machine:
    """One learner's speed and link, in steps of the clock."""

    step_time: float
    link_steps: float
    """An upload and a download."""
    joins_at: float = 0.0
    num_batches: int = 1
    """The task's batches in one step. Each counts as a step of the budget."""


@dataclass(frozen=True)
class Outage:
    """One learner is killed and returns without a checkpoint. Times are fractions of the run."""

    dies_at: float
    returns_at: float
    learner: int = 0


@dataclass
class Open:
    """A contribution in flight and its decoded payload."""

    contribution: Contribution
    decoded: Vector
    decay: Decay = ()
    payload: bytes | None = None


@dataclass
class Learner:
    """A learner's clock and per-fragment sync state."""

    member: int
    """Its row of the fleet."""
    optimizer: torch.optim.Optimizer
    scaler: StepScaler
    decay_watch: DecayWatch
    batches: Any
    jitter: random.Random
    step_time: float
    latency: float
    costs: SyncCosts
    interval_steps: int
    flat: FlatModel
    deltas: Deltas
    clocks: list[int]
    bases: list[int]
    steps: list[int]
    decays: list[Decay]
    wait: RoundWait
    joint: JointSubmission
    link: Link | None
    num_batches: int = 1
    overhead: float = 0.0
    """Time of synchronising that its next step has to pay."""
    opened: dict[int, Open] = field(default_factory=dict)
    arrived: dict[int, tuple[int, bool]] = field(default_factory=dict)
    """Fragment -> newest version, and whether the open contribution is in it."""
    codecs: dict[int, str] = field(default_factory=dict)
    """Fragment -> the codec that its newest version announced."""
    since: dict[int, int] = field(default_factory=dict)
    """Fragment -> the version on which its oldest unmerged work was done, if that is not the base."""
    requested: set[int] = field(default_factory=set)
    decay_lengthening: float = 1.0
    num_drawn: int = 0
    is_waiting: bool = False
    """Whether it has used up its lead."""
    incarnation: int = 0
    """Incarnation number. Steps of earlier incarnations are discarded."""
    is_up: bool = True
    is_live: bool = True
    """The broker's view, which stays true until the lease expires."""

    @property
    def name(self) -> str:
        return f"l{self.member}"


@dataclass
class Round:
    """The pending contributions of one fragment, and when they will be merged."""

    pending: dict[str, Open] = field(default_factory=dict)
    version: int = 0
    tokens: int = 0
    recipe: MergeRecord | None = None
    opened_at: float = 0.0
    merge_at: float | None = None
    step_scales: StepScales = field(default_factory=StepScales)
    momenta: MomentumHistory = field(default_factory=MomentumHistory)


@dataclass
class Traffic:
    """Encoded payloads of one direction, headers included."""

    num_bytes: int = 0
    num_values: int = 0

    def add(self, num_bytes: int, num_values: int) -> None:
        self.num_bytes += num_bytes
        self.num_values += num_values

    @property
    def bits(self) -> float:
        """Per parameter."""
        return 8 * self.num_bytes / max(1, self.num_values)


class Simulator:
    """All learners and the outer, on one virtual clock."""

    separates_decay = True
    """As in a new run's record."""
    has_copies = False
    """Whether the optimizers keep copies of the parameters. A subclass must then keep them up to date."""

    def __init__(
        self,
        task: Task,
        sync: SyncSettings,
        *,
        num_learners: int,
        num_steps: int,
        seed: int,
        spread: float,
        outage: Outage | None = None,
        features: Features = (),
        shards_each: int = SHARDS_EACH,
        round_time: RoundTime = ONE_STEP,
        machines: Sequence[Machine] = (),
        outer_away: tuple[float, float] = (0, 0),
        limits: Limits | None = None,
        fleet_class: type[Fleet] | None = None,
    ) -> None:
        """Prepare a run.

        `machines` replace `spread` and the link of `round_time`. Nothing is merged between the times of `outer_away`.
        With `limits`, the outer screens the contributions.
        """
        self.machines, self.outer_away, self.screening = machines, outer_away, limits
        self.task, self.sync, self.seed, self.round_time = task, sync, seed, round_time
        self.features, self.shards_each = features, shards_each
        self.num_steps_all = num_learners * num_steps
        self.budget = Budget(tokens=self.num_steps_all * task.tokens_per_batch)
        self.interval = SyncInterval(sync, is_automatic=AUTO_INTERVAL in features)
        self.num_done = 0.0
        """Inner steps of all learners, less those whose work was lost."""
        self.duration = 0.0
        """Time of the latest inner step."""
        self.now = self.outer_free_at = 0.0
        model = task.build_model(seed)
        specs = [
            TensorSpec(
                name,
                tuple(p.shape),
                str(p.dtype).removeprefix("torch."),
                "embedding" if name.startswith("embedding") else "parameter",
            )
            for name, p in model.named_parameters()
            if p.requires_grad
        ]
        if sync.has_explicit_fragments:
            sync = sync.model_copy(update={"num_fragments": min(sync.num_fragments, len(specs))})
        self.manifest = split_model(specs, {}, sync)
        self.sync = sync = sync.model_copy(update={"num_fragments": self.manifest.num_parameter_fragments})
        self.fragments = range(sync.num_fragments)
        self.fleet = (fleet_class or Fleet)(task, seed=seed, num_members=num_learners)
        self.batch_watches = [BatchWatch(member) for member in self.fleet.models]
        self.states = [FragmentState(values.numpy()) for values in map(self.flatten(0).gather, self.fragments)]
        self.rounds = [Round() for _ in self.fragments]
        self.last_record: MergeRecord | None = None
        self.participants: list[int] = []
        self.waits: list[float] = []
        self.up, self.down = Traffic(), Traffic()
        self.events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self.numbers = count()
        self.load = OuterLoad([state.parameters.size for state in self.states])
        self.load.leased.update(self.fragments)
        self.min_rounds: int | Literal["auto"] = "auto" if sync.min_rounds is None else sync.min_rounds
        self.plan, self.review_at = RoundPlan(), 0.0
        times = [1 + spread * (number / max(1, num_learners - 1) - 0.5) for number in range(num_learners)]
        times = [machine.step_time for machine in machines] or times
        self.learners = [self.make_learner(number, step_time) for number, step_time in enumerate(times)]
        for learner in self.learners:
            if machines and (joins_at := machines[learner.member].joins_at):
                learner.is_up = learner.is_live = False
                self.at(joins_at, self.on_return, learner)
            else:
                self.begin_step(0.0, learner)
        self.schedule_faults(outage, num_steps)

    def schedule_faults(self, outage: Outage | None, num_steps: int) -> None:
        if any(self.outer_away):
            self.at(self.outer_away[0], self.on_fleet_change)
            self.at(self.outer_away[1], self.on_fleet_change)
        if outage is not None:
            learner = self.learners[outage.learner]
            self.at(outage.dies_at * num_steps, self.on_death, learner)
            self.at(outage.returns_at * num_steps, self.on_return, learner)

    def make_learner(self, number: int, step_time: float) -> Learner:
        interval = self.interval.steps
        if self.sync.has_dynamic_interval:
            interval = scaled_interval(interval, typical_seconds=1.0, own_seconds=step_time)
        optimizer = self.task.make_optimizer(self.fleet.models[number])
        scaler, decay_watch = StepScaler([optimizer]), DecayWatch([optimizer])
        decay_watch.start(self.manifest, dict(self.fleet.models[number].named_parameters()))
        if STEP_SCALING in self.features:
            scaler.start(rate_limit(self.manifest))
        latency, costs = self.round_time.latency, self.round_time.costs
        if self.machines:
            latency = self.machines[number].link_steps / 2
            costs = RoundTime(2 * latency, 0, self.round_time.step_seconds).costs
        link, unit = None, self.round_time.step_seconds
        if model_steps := self.round_time.model_steps:
            link = Link(self.load.merges.sizes, latency=latency, model_steps=model_steps, step_seconds=unit)
        flat = self.flatten(number)
        deltas = Deltas(flat, self.sync, Parts.alone(flat, self.sync, HOST))
        for fragment, (state, head) in enumerate(zip(self.states, self.rounds, strict=True)):
            deltas.advance(fragment, head.version, torch.from_numpy(state.parameters), None, None)
            deltas.reset(fragment)
        return Learner(
            link=link,
            num_batches=self.machines[number].num_batches if self.machines else 1,
            member=number,
            optimizer=optimizer,
            scaler=scaler,
            decay_watch=decay_watch,
            batches=self.task.batches(shards_of(number, self.shards_each), self.seed),
            jitter=random.Random(1000 * self.seed + number),
            step_time=step_time,
            latency=latency,
            costs=costs.changed(
                cycle_bytes=self.manifest.num_values // 4, cycle_seconds=self.round_time.overhead_steps * unit
            ),
            interval_steps=interval,
            flat=flat,
            deltas=deltas,
            clocks=[first_clock(one, self.sync.num_fragments, interval) for one in self.fragments],
            bases=[0 for _ in self.fragments],
            steps=[0 for _ in self.fragments],
            decays=[() for _ in self.fragments],
            wait=RoundWait(self.sync.num_fragments),
            joint=JointSubmission(self.sync.num_fragments),
        )

    def flatten(self, member: int) -> FlatModel:
        model = self.fleet.models[member]
        parameters = dict(model.named_parameters())
        tensors = ModelTensors(self.manifest.tensors, {}, parameters, {}, model, parameters.__getitem__)
        return FlatModel(tensors, self.manifest)

    # ------------------------------------------------------------------------------------------------------- the clock

    def at(self, when: float, what: Callable[..., None], *details: Any) -> None:
        heapq.heappush(self.events, (when, next(self.numbers), what, details))

    @property
    def progress(self) -> float:
        return min(1.0, self.num_done / self.num_steps_all)

    @property
    def has_duplicated_batches(self) -> bool:
        """Whether a broker would raise the alert `batches.duplicated`."""
        checksums = [watch.checksum for watch in self.batch_watches if watch.checksum is not None]
        return len(set(checksums)) < len(checksums)

    @property
    def waits_first(self) -> bool:
        return self.plan.waits_first

    @property
    def by_tokens(self) -> bool:
        return counts_tokens_equally(self.sync, self.features)

    @property
    def has_outer(self) -> bool:
        return not self.outer_away[0] <= self.now < self.outer_away[1]

    def review_rounds(self) -> None:
        """Plan the rounds as a broker does, from the times that the learners have measured."""
        unit, tokens = self.round_time.step_seconds, self.task.tokens_per_batch
        speeds, delays = {}, {}
        for one in (learner for learner in self.learners if learner.is_live):
            timing = Timing(
                can_wait=True,
                round_seconds=one.wait.round_seconds,
                overlapped_seconds=one.wait.overlapped_seconds,
                waits_to_whiten=one.wait.waits_to_whiten,
            )
            rate = one.num_batches * tokens / one.step_time / unit
            costs = one.costs if self.machines or one.link else SyncCosts()
            speeds[one.name] = Speed(rate, one.num_batches * tokens, timing, costs)
            delays[one.name] = Delay(rate, one.step_time * unit, self.link_seconds(one), bool(timing.round_seconds))
        run = RunShape(
            self.sync,
            self.features,
            self.num_steps_all * tokens,
            self.min_rounds,
            outer_seconds=(self.load.cycle_seconds or 0.0) / len(self.fragments),
            can_merge=self.has_outer,
        )
        review = None
        if self.now >= self.review_at:
            review, self.review_at = Review(self.now * unit, delays), self.now + REVIEW_SECONDS / unit
        self.plan = plan_rounds(run, speeds, self.plan, review)

    def link_seconds(self, learner: Learner) -> float:
        """Return the link's part of a learner's delay."""
        return max(2 * learner.latency * self.round_time.step_seconds, learner.costs.link_seconds or 0.0)

    @property
    def finished_at(self) -> float:
        """After `run`, the time at which the nearest learner has the last version."""
        return self.outer_free_at + min(learner.latency for learner in self.learners) + self.round_time.model_steps

    def broadcast(self, now: float, what: Callable[..., None], *details: Any) -> None:
        """Deliver a message to each group of equally far learners."""
        for latency in sorted({learner.latency for learner in self.learners}):
            self.at(now + latency, what, [one for one in self.learners if one.latency == latency], *details)

    def run(self) -> float:
        """Train, drain all learners and return the final loss of the global parameters."""
        while self.events:
            self.now, _, what, details = heapq.heappop(self.events)
            what(self.now, *details)
        # A learner sends the rest of its work once its open contribution is merged.
        self.drain(max(self.duration, self.finished_at) + max(learner.latency for learner in self.learners))
        for learner in self.learners:  # their hooks would keep the optimizers and the models alive
            learner.decay_watch.close()
            learner.scaler.close()
        flat = self.flatten(0)
        for fragment, state in enumerate(self.states):
            flat.scatter(fragment, torch.from_numpy(state.parameters))
        return self.task.validation_loss(self.fleet.models[0])

    # ------------------------------------------------------------------------------------------------------- a learner

    def begin_step(self, now: float, learner: Learner) -> None:
        batch, *more = (learner.batches.next_batch() for _ in range(learner.num_batches))
        self.fleet.begin(learner.member, tuple(map(torch.cat, zip(batch, *more, strict=True))) if more else batch)
        seconds = learner.step_time * learner.jitter.uniform(1 - JITTER, 1 + JITTER)
        self.at(now + learner.overhead + seconds, self.on_step, learner, learner.incarnation)
        learner.overhead = 0.0

    def on_step(self, now: float, learner: Learner, incarnation: int) -> None:
        if incarnation != learner.incarnation or self.num_done >= self.num_steps_all:
            return
        self.fleet.end(learner.member)
        for group in learner.optimizer.param_groups:
            group["lr"] = self.task.schedule.at(self.progress)
        if not self.plan.leads or (self.machines and now >= self.review_at):
            self.review_rounds()
        members = [peer for peer in self.learners if peer.is_live and self.plan.awaits(peer.name)]
        throughputs = [peer.num_batches / peer.step_time for peer in members]
        learner.scaler.follow(effective_learners(throughputs), self.task.schedule.peak)
        learner.optimizer.step()
        learner.decays = add_steps(learner.decays, learner.decay_watch.take())
        learner.decay_watch.follow(learner.decay_lengthening, lambda: self.progress, has_copies=self.has_copies)
        self.batch_watches[learner.member].end_step()
        self.num_done += learner.num_batches
        self.duration = now
        for fragment in self.fragments:
            learner.clocks[fragment] += 1
            learner.steps[fragment] += 1
        self.between_steps(now, learner)

    def between_steps(self, now: float, learner: Learner) -> None:
        """Apply versions, send what is due, and then begin a step or wait."""
        num_open = len(learner.opened)
        for fragment in sorted(learner.arrived):
            self.apply(learner, fragment)
        if len(learner.opened) < num_open and (not learner.link or now >= self.review_at):
            self.review_rounds()
        planned, wait = self.plan.lead(learner.name), learner.wait
        if (planned.steps, planned.waits_first) != (wait.lead_steps, wait.waits_first):
            wait.limit(planned.steps, waits_first=planned.waits_first)
        lead, waits_first = planned.steps or math.inf, planned.waits_first and bool(planned.steps)
        for fragment in self.due(learner, lead, waits_first=waits_first):
            self.upload(now, learner, self.contribute(learner, fragment))
        if not self.has_outer:
            lead = self.plan.outage_steps.get(learner.name) or math.inf
        learner.is_waiting = any(waits_first or learner.clocks[fragment] >= lead for fragment in learner.opened)
        if not learner.is_waiting:
            self.begin_step(now, learner)

    def due(self, learner: Learner, lead: float, *, waits_first: bool) -> list[int]:
        clocks, requested = learner.clocks, learner.requested
        able = [fragment for fragment in self.fragments if fragment not in learner.opened and learner.steps[fragment]]
        if waits_first:
            is_waiting = bool(learner.opened)
            return learner.joint.due(clocks, int(lead), able=set(able), requested=requested, is_waiting=is_waiting)
        num_versions, num_open = sum(learner.bases), len(learner.opened)
        room = room_for_rounds(clocks, num_versions=num_versions, num_open=num_open, lead=learner.wait.lead_steps)
        return due_fragments(
            clocks,
            int(min(learner.interval_steps, lead)),
            able=able,
            urgent=requested,
            num_trained=len(clocks),
            is_automatic=self.interval.is_automatic,
            room=room if self.interval.is_automatic else None,
        )

    def upload(self, now: float, learner: Learner, opened: Open) -> None:
        arrival, sent = now + learner.latency, opened.contribution
        learner.overhead += self.round_time.overhead_steps * opened.decoded.size / self.manifest.num_values
        if learner.link:
            arrival = learner.link.carry("upload", now, sent.id.fragment, sent.codec)
            learner.costs = learner.link.meter.report().changed(cycle_seconds=learner.costs.cycle_seconds)
        self.at(arrival, self.on_arrival, opened)

    def wake(self, now: float) -> None:
        """Let the waiting learners handle what has arrived."""
        for learner in self.learners:
            if learner.is_waiting and self.num_done < self.num_steps_all:
                self.between_steps(now, learner)

    def apply(self, learner: Learner, fragment: int) -> None:
        version, is_in = learner.arrived.pop(fragment)
        opened = learner.opened.pop(fragment) if is_in else None
        learner.deltas.follow(fragment, is_own=is_in)
        since = opened.contribution.base_version if opened else learner.since.get(fragment, learner.bases[fragment])
        learner.bases[fragment] = version
        if opened is not None:
            learner.steps[fragment] -= opened.contribution.steps
            learner.decays[fragment] = subtract(learner.decays[fragment], opened.decay)
            is_whitened = (record := self.rounds[fragment].recipe) is not None and record.merge_rule == WHITENED
            learner.wait.end_round(fragment, self.now * self.round_time.step_seconds, is_whitened=is_whitened)
        learner.since[fragment] = since if learner.steps[fragment] else version

    def contribute(self, learner: Learner, fragment: int) -> Open:
        learner.num_drawn += 1
        steps = learner.steps[fragment]
        instruction = SubmitDelta(
            fragment=fragment,
            id=ContributionId(learner.name, fragment, "ab" * 8, learner.num_drawn),
            base_version=learner.bases[fragment],
            tokens=steps * learner.num_batches * self.task.tokens_per_batch,
            steps=steps,
            seconds=steps * learner.step_time * self.round_time.step_seconds,
            cursor={},
            since_version=learner.since.get(fragment),
            decay=learner.decays[fragment],
        )
        taken = learner.deltas.take(instruction, learner.codecs.get(fragment) or self.sync.codec_up)
        sent = encode_delta(taken, learner.flat)
        assert sent is not None
        contribution = sent.contribution if self.separates_decay else sent.contribution.changed(decay="")
        decoded = decode(sent.payload, num_values=learner.flat.num_values[fragment])
        self.up.add(len(sent.payload), decoded.size)
        learner.opened[fragment] = Open(contribution, decoded, learner.decays[fragment], sent.payload)
        learner.wait.begin_round(fragment, self.now * self.round_time.step_seconds)
        learner.clocks[fragment] = 0
        learner.requested.discard(fragment)
        return learner.opened[fragment]

    def discard(self, learner: Learner, fragment: int) -> None:
        """Reset a learner to the latest version after a rejection, as the protocol requires."""
        learner.opened.pop(fragment, None)
        version, _ = learner.arrived.pop(fragment, (learner.bases[fragment], False))
        learner.deltas.reset(fragment)
        self.fleet.begin_again(learner.member)
        learner.bases[fragment], learner.steps[fragment], learner.decays[fragment] = version, 0, ()
        learner.since.pop(fragment, None)

    def on_sync_request(self, now: float, learners: list[Learner], fragment: int, version: int) -> None:
        for learner in learners:
            if learner.is_up and learner.bases[fragment] <= version and fragment not in learner.opened:
                learner.requested.add(fragment)
        self.wake(now)

    def on_version(
        self,
        now: float,
        learners: list[Learner],
        fragment: int,
        version: int,
        values: Vector,
        update: bytes,
        ids: frozenset[ContributionId],
    ) -> None:
        for learner in learners:
            if not learner.is_up or version <= learner.bases[fragment]:
                continue
            opened = learner.opened.get(fragment)
            was_in = fragment in learner.arrived and learner.arrived[fragment][1]
            own = opened if opened is not None and opened.contribution.id in ids else None
            merged, payload = (None, None) if own is None else (own.contribution.id, own.payload)
            learner.deltas.advance(fragment, version, torch.from_numpy(values), merged, payload, [update])
            learner.arrived[fragment] = (version, was_in or own is not None)
            learner.requested.discard(fragment)
            learner.codecs[fragment] = record.codec if (record := self.rounds[fragment].recipe) else ""
            if record is not None and AUTO_OUTER_STEP in self.features:
                learner.decay_lengthening = decay_lengthening(record)
            if self.interval.is_automatic:
                learner.interval_steps = self.interval.steps
        self.wake(now)

    # -------------------------------------------------------------------------------------------------------- failure

    def on_death(self, now: float, learner: Learner) -> None:
        """Kill a learner. Its unsent work is lost and redone by the others."""
        self.fleet.forget(learner.member)
        sent = [learner.opened[one].contribution.steps if one in learner.opened else 0 for one in self.fragments]
        self.num_done -= learner.num_batches * (sum(learner.steps) - sum(sent)) / len(self.fragments)
        learner.incarnation += 1
        learner.is_up = learner.is_waiting = False
        self.at(now + LEASE, self.on_lease_end, learner, learner.incarnation)

    def on_lease_end(self, now: float, learner: Learner, incarnation: int) -> None:
        if incarnation != learner.incarnation:
            return
        learner.is_live = False
        self.on_fleet_change(now)

    def on_fleet_change(self, now: float) -> None:
        self.review_rounds()
        self.wake(now)
        for fragment, one in enumerate(self.rounds):
            if one.pending:
                self.consider(now, fragment)

    def on_return(self, now: float, learner: Learner) -> None:
        """Restart a learner from the head version with a new inner optimizer."""
        pending = [one for one in self.fragments if learner.name in self.rounds[one].pending]
        assert not pending, "an outage lasts longer than any round"
        fresh = self.make_learner(learner.member, learner.step_time)
        learner.optimizer, learner.scaler = fresh.optimizer, fresh.scaler
        learner.decay_watch, learner.decays = fresh.decay_watch, fresh.decays
        learner.flat, learner.deltas, learner.clocks = fresh.flat, fresh.deltas, fresh.clocks
        learner.bases, learner.steps = [one.version for one in self.rounds], fresh.steps
        learner.opened, learner.arrived, learner.since, learner.requested = {}, {}, {}, set()
        learner.incarnation += 1
        learner.is_up = learner.is_live = True
        self.review_rounds()
        self.begin_step(now, learner)

    # ------------------------------------------------------------------------------------------------------- the outer

    def on_arrival(self, now: float, opened: Open) -> None:
        contribution = opened.contribution
        fragment = contribution.id.fragment
        one = self.rounds[fragment]
        one.opened_at = one.opened_at if one.pending else now
        one.pending[contribution.id.learner] = opened
        if self.sync.sync_requests and list(filter(self.plan.awaits, one.pending)) == [contribution.id.learner]:
            self.broadcast(now, self.on_sync_request, fragment, one.version)
        self.consider(now, fragment)

    def consider(self, now: float, fragment: int) -> None:
        """Merge now if all expected contributions have arrived, or schedule a merge if there is a quorum."""
        one = self.rounds[fragment]
        infos = list(map(self.info_of, self.learners))
        if not self.has_outer or awaits_members(one.pending, infos):
            return
        members = members_of(infos)
        if has_everyone(one.pending, live_learners(members)):
            self.merge(now, fragment)
        elif one.merge_at is None and has_quorum(one.pending, live_learners(infos), self.sync.quorum):
            seconds = self.grace_seconds(members)
            if self.waits_first:
                seconds += automatic.interval_seconds(members, self.budget, self.plan.rounds, self.load.cycle_seconds)
            unit = self.round_time.step_seconds
            if not one.version and AUTO_GRACE in self.features:
                end = now * unit + seconds
                seconds += self.load.first_rounds.deadline(members, one.pending, self.budget, now * unit, end) - end
            one.merge_at = now + seconds / unit
            self.at(one.merge_at, self.on_grace_end, fragment, one.version)

    def grace_seconds(self, members: Sequence[LearnerInfo]) -> float:
        unit = self.round_time.step_seconds
        averages = Averages(step_seconds=typical_step_seconds(members) if self.machines else unit)
        if AUTO_GRACE in self.features:
            follows = follows_fastest(self.sync, self.features) and not self.waits_first
            return automatic.grace_seconds(members, averages, self.sync, self.last_record, follows_fastest=follows)
        return grace_seconds(averages.changed(sync_seconds=self.round_time.link_steps * unit), self.sync)

    def on_grace_end(self, now: float, fragment: int, version: int) -> None:
        if (one := self.rounds[fragment]).version == version:
            one.merge_at = None
            if self.has_outer:
                self.merge(now, fragment)

    def screen(self, head: VersionInfo, limits: Limits) -> OutlierDecision:
        """Reject the outliers of a round, and return the decision on the rest."""
        pending, infos = self.rounds[head.fragment].pending, list(map(self.info_of, self.learners))
        candidates = [
            Candidate(
                one.contribution,
                token_weight(one.contribution, None, self.by_tokens),
                float(np.linalg.norm(one.decoded)),
            )
            for one in pending.values()
        ]
        decision = detect_round_outliers(candidates, head, infos, limits, by_tokens=self.by_tokens)
        for name in decision.faults:
            del pending[name.learner]
            self.discard(next(one for one in self.learners if one.name == name.learner), head.fragment)
        return self.screen(head, limits) if decision.faults else decision

    def merge(self, now: float, fragment: int, decision: OutlierDecision = ACCEPT_ALL) -> None:
        one = self.rounds[fragment]
        head = VersionInfo(fragment=fragment, version=one.version, parameters_digest="0" * 64, tokens_total=one.tokens)
        head = head.changed(recipe=one.recipe)
        if self.screening is not None:
            decision = self.screen(head, self.screening)
        merged = sorted(one.pending.values(), key=lambda opened: opened.contribution.id)
        closed = ClosedRound(
            head=head,
            contributions=[opened.contribution for opened in merged],
            norms={opened.contribution.id: float(np.linalg.norm(opened.decoded)) for opened in merged},
            decision=decision,
            learners=list(map(self.info_of, self.learners)),
            budget=self.budget,
            rounds_wanted=self.plan.rounds,
            waits_first=self.waits_first,
            averages=Averages(),
            cosines=one.momenta.cosines_at(head),
        )
        recorder = RoundRecorder(
            sync=self.sync,
            features=self.features,
            load=self.load,
            num_values=self.states[fragment].parameters.size,
            num_model_values=self.manifest.num_values,
            step_scales=one.step_scales,
        )
        record = one.recipe = self.last_record = recorder.record(closed)
        self.interval.follow(fragment, record.interval_steps)
        one.tokens += sum(merge_input.tokens for merge_input in record.ingredients)
        deltas = (opened.decoded for opened in merged)
        made = make_version(self.states[fragment], deltas, record, self.sync, self.manifest.slices(fragment))
        self.states[fragment] = made.state
        one.momenta.add(head, record, head.parameters_digest, made.momentum_sketch())
        self.down.add(len(made.update), made.state.parameters.size)
        one.version, one.merge_at, one.pending = one.version + 1, None, {}
        self.participants.append(len(merged))
        self.waits.append(now - one.opened_at)
        ids = frozenset(opened.contribution.id for opened in merged)
        self.occupy_outer(now, fragment, record)
        codec = record.codec or self.sync.codec_down
        self.download(codec, fragment, one.version, made.state.parameters, made.update, ids)

    def download(self, codec: str, fragment: int, *details: Any) -> None:
        if not self.round_time.model_steps:
            self.broadcast(self.outer_free_at, self.on_version, fragment, *details)
        for learner in self.learners:
            if learner.link:
                arrival = learner.link.carry("download", self.outer_free_at, fragment, codec)
                self.at(arrival, self.on_version, [learner], fragment, *details)

    def occupy_outer(self, now: float, fragment: int, record: MergeRecord) -> None:
        """Queue a merge behind the earlier ones."""
        steps = self.round_time.outer_steps * self.states[fragment].parameters.size / self.manifest.num_values
        if record.merge_rule != WHITENED:
            steps *= UNWHITENED_SHARE
        self.outer_free_at = max(now, self.outer_free_at) + steps
        self.load.merges.add(fragment, steps * self.round_time.step_seconds)

    def info_of(self, learner: Learner) -> LearnerInfo:
        step_seconds = learner.step_time * self.round_time.step_seconds
        return LearnerInfo(
            learner=learner.name,
            region="eu",
            incarnation="ab" * 8,
            is_live=learner.is_live,
            last_seen_unix=0.0,
            tokens=learner.num_batches * self.task.tokens_per_batch,
            tokens_per_step=learner.num_batches * self.task.tokens_per_batch,
            steps=1,
            costs=learner.costs,
            is_straggler=not self.plan.awaits(learner.name),
            scale_max=learner.scaler.factor_max,
            tokens_per_second=learner.num_batches * self.task.tokens_per_batch / step_seconds,
            step_seconds=step_seconds,
        )

    def drain(self, now: float) -> None:
        """Merge all remaining work in one final round per fragment, excluded from the statistics."""
        num_rounds = len(self.participants)
        for fragment in self.fragments:
            for learner in self.learners:
                if not learner.is_up:
                    continue
                if fragment in learner.arrived:
                    self.apply(learner, fragment)
                if learner.steps[fragment] and fragment not in learner.opened:
                    self.rounds[fragment].pending[learner.name] = self.contribute(learner, fragment)
            if self.rounds[fragment].pending:
                self.merge(now, fragment)
        del self.participants[num_rounds:], self.waits[num_rounds:]
