"""Fault simulator for eight learners in three regions, two outers, a broker and optional relays.

The seed determines the whole run. A single event queue drives it, without real clocks, threads or sockets. The router,
index, blob store, outers, learner state machines and client protocol are production code. Exact integers
(`isles.ops.simulation.values`) replace tensors, so every unit of work can be accounted for.

Invariants are checked throughout the three phases, each of which has a time limit:

    fault        lasts until all faults are injected and most versions are committed
    fault-free   all faults are cleared, and every learner must get a contribution merged
    drain        learners leave one by one while the rest keep training; afterwards nothing may be open, pending or
                 unmerged, and all work must be accounted for
"""

import random
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from isles.brokers.base.events import Instruction
from isles.brokers.routing.fleet import is_outer_starting
from isles.ops.simulation.automatic_scenario import STEP_FACTOR
from isles.ops.simulation.cooldown_scenario import CooldownOperator, is_cooldown_seed
from isles.ops.simulation.delivery import Delivery
from isles.ops.simulation.ending_scenario import EndingChecker, OperatorActor, is_ending_seed
from isles.ops.simulation.event_queue import Timeline
from isles.ops.simulation.faults import DELIVERIES_MIN, FAULTS_MIN, GAP_SECONDS, POISON_CHANCE, VERSIONS_MIN
from isles.ops.simulation.injectors import inject_fault
from isles.ops.simulation.invariants import CreditChecker
from isles.ops.simulation.mixed_scenario import round_slowdown, turns_per_step
from isles.ops.simulation.network import REGIONS, Network
from isles.ops.simulation.nodes.broker_host import BrokerMachine
from isles.ops.simulation.nodes.learner import LearnerActor
from isles.ops.simulation.nodes.outer import OuterActor
from isles.ops.simulation.nodes.process import Clock, LearnerSlot, LearnerTimers, Log, Process
from isles.ops.simulation.nodes.relay_routes import Relays
from isles.ops.simulation.scenario import Scenario
from isles.ops.simulation.sites_scenario import LEAVING_SITE, SitesChecker, declaring, is_sites_seed
from isles.ops.simulation.values import LEARNERS_MAX, UP_QUANTUM, ItemId, item_id_of
from isles.ops.simulation.waiting_scenario import WaitChecker, is_waiting_seed, round_time_factor
from isles.proto.messages import Leave


def estimate_drain_versions(simulator: Simulator, num_learners: int) -> int:
    """Estimate the versions committed while `num_learners` drain, allowing for follow-up contributions."""
    return num_learners * (3 * simulator.scenario.record.sync.num_fragments // 2)


def drain_excess_learner(simulator: Simulator) -> None:
    """Drain the longest-running learner if too many are training. Used in the fault phase."""
    training = simulator.training()
    if len(training) > simulator.scenario.num_learners_max:
        _drain(simulator, training[0])


def drain_next_learner(simulator: Simulator) -> None:
    """Drain the next learner that has had a contribution merged in the fault-free phase.

    The remaining learners must be able to reach `VERSIONS_MIN`, so the last one leaves only once it is reached.
    """
    training = simulator.training()
    num_others = max(0, len(training) - 1)
    is_enough = simulator.invariants.num_versions_all + estimate_drain_versions(simulator, num_others) >= VERSIONS_MIN
    if not is_enough or (num_others == 0 and simulator.num_deliveries < DELIVERIES_MIN):
        return
    ready = next((one for one in training if one.name in simulator.invariants.merged_by), None)
    if ready is not None:
        _drain(simulator, ready)


def _only_slow_learners_remain(simulator: Simulator) -> bool:
    """Return whether slow learners must train on alone to reach `VERSIONS_MIN`, which can outlast a drain."""
    actors = [one.actor for one in simulator.learners()]
    return bool(actors) and all(one.turns_per_step > 1 and not one.session.is_draining for one in actors)


def _drain(simulator: Simulator, learner: Process[LearnerActor]) -> None:
    simulator.timeline.trace(f"{learner.name} drains")
    learner.actor.drain(learner.clock.at(simulator.timeline.now))
    learner.delivery.flush(learner)


def all_learners_merged(simulator: Simulator) -> bool:
    """Return whether every learner has left or had a contribution merged in the fault-free phase."""
    return len(simulator.invariants.merged_by.union(one.learner for one in simulator.departed)) == len(simulator.slots)


def is_over(simulator: Simulator) -> bool:
    """Return whether all learners have left and nothing is open, pending or unmerged."""
    if len(simulator.departed) < len(simulator.slots) or not simulator.relays.are_empty:
        return False
    return not any(simulator.machine.broker.index.num_pending().values()) and all(
        learner.account(fragment).quantised(UP_QUANTUM).is_zero
        for learner in simulator.departed
        for fragment in range(simulator.scenario.record.sync.num_fragments)
    )


SECONDS_MAX: Final = 900.0
"""Simulated time limit for the fault phase. A run that exceeds it is considered stuck."""
FAULT_FREE_SECONDS_MAX: Final = 120.0
"""Time limit for every learner to get a contribution merged after the faults end.

It allows for a few leases, a few retries and the longest transfer stall.
"""
DRAIN_SECONDS_MAX: Final = 240.0
"""Time limit for the drain phase. A contribution may expire and be resubmitted several times."""
OUTER_IDLE_SECONDS: Final = 3.0
"""Wait before the check for leaks. An outer holds one more state until its last commit is answered."""

PHASE_CHECK_SECONDS: Final = 0.1
"""Interval between checks for the end of a phase."""
OUTER_TICK_SECONDS: Final = 0.4
OPERATOR_TICK_SECONDS: Final = 1.0
REFRESH_SECONDS: Final = 20.0
"""Interval at which a learner polls all fragments regardless of notifications."""
HEARTBEAT_SECONDS: Final = 4.0
LEARNERS_EARLY: Final = (1, 5)
"""Range of the number of initial learners. The others join during the run."""
SECOND_SITE_SECONDS: Final = 15.0
"""Time at which the second site starts, in a run that waits for it."""
STEP_SECONDS: Final = (0.6, 1.4)
"""Range of a learner's step duration."""
FAULT_TICK_SECONDS: Final = 0.4
"""Interval between checks for whether a fault is due."""
LEAVE_TICK_SECONDS: Final = 0.4
"""Interval between checks for whether a learner should leave."""
RESTART_SECONDS: Final = 1.0
"""Delay before the supervisor restarts a process that exited by itself."""
CHECKPOINTS_KEPT: Final = 5
CHECKPOINT_CHANCE: Final = 0.1
"""Probability that a learner writes a checkpoint after a step."""
LATE_CHANCE: Final = 0.1
"""Probability that an outer's computation is still running when the next message arrives."""
BARE_RESTART_CHANCE: Final = 0.2
"""Probability that a restarting learner ignores its checkpoints."""


@dataclass(frozen=True, slots=True)
class Report:
    """The outcome of one seed's run."""

    seed: int
    digest: str
    """Trace digest. Identical whenever the same code runs the same seed."""
    fault: str
    """Description of the failure, or "" if the run passed."""
    num_versions: int
    num_faults: int
    num_deliveries: int
    num_events: int
    simulated_seconds: float


class Simulator:
    """Simulates the run of one seed."""

    def __init__(self, seed: int, *, note: Callable[[str], None] | None = None) -> None:
        """Set up the run. `note`, if given, is called with one trace line per event."""
        self.rng = rng = random.Random(seed)
        self.scenario = Scenario.draw(seed, rng)
        self.timeline = timeline = Timeline(note)
        self.network = Network(rng)
        self.num_faults = self.num_losses = self.num_restored = 0
        self._is_fault_free = False
        self._increments: dict[tuple[ItemId, int], int] = {}
        self._poisoned: dict[tuple[ItemId, str], bool] = {}
        self.departed: list[LearnerActor] = []
        """Learners that left with no open or unmerged work."""
        self.machine = BrokerMachine(
            self.scenario,
            timeline,
            rng,
            self._draw_clock,
            self._draw_token,
            self._increment,
            lambda: self.delivery.flush_broker(),  # noqa: PLW0108 - self.delivery is assigned below
        )
        self.invariants = self.machine.invariants
        credit = CreditChecker(self.scenario.routing.chunk_bytes, self.scenario.routing.credit_chunks)
        self.delivery = Delivery(timeline, self.network, self.machine, credit, self.invariants.accepted)
        self.relays = Relays(self.scenario.relays, self.delivery, rng, self._draw_clock, self._draw_token)
        self._deliveries = [self.delivery, *self.relays.deliveries]
        self.slots = [self._draw_slot(index) for index in range(LEARNERS_MAX)]
        for name, region in (("outer-a", REGIONS[0]), ("outer-b", REGIONS[1])):
            timeline.plan(rng.random(), self._start_outer, name, region)
        self._num_faulty = VERSIONS_MIN - estimate_drain_versions(self, self.scenario.num_learners_max)
        """Number of versions to commit in the fault phase. The rest follow after it."""
        num_early = rng.randint(*LEARNERS_EARLY)
        if is_sites_seed(seed):  # the first site is alone for a while
            self.invariants.sites, num_early = SitesChecker(), 1
            timeline.plan(SECOND_SITE_SECONDS, self._start_learner, self.slots[1], False)
        for slot in self.slots:
            if self.invariants.sites is not None and slot.index == 1:
                continue
            version = 0.0 if slot.index < num_early else self._num_faulty * rng.random()
            timeline.plan(rng.random(), self._await_version, version, slot)
        self._schedule_fault()
        timeline.plan(FAULT_TICK_SECONDS, self._maybe_inject_fault)
        timeline.plan(LEAVE_TICK_SECONDS, self._consider_leave)
        self.waits = WaitChecker(self.scenario.record)
        self.ending = EndingChecker(self.machine.broker.index, self.scenario.record)
        self._operator = self._start_operator() if is_ending_seed(seed) or is_cooldown_seed(seed) else None

    # ------------------------------------------------------------------------------------------------------- randomness

    def _draw_slot(self, index: int) -> LearnerSlot:
        step_seconds = self.rng.uniform(*STEP_SECONDS)
        if self.scenario.is_automatic and not is_waiting_seed(self.scenario.seed):
            step_seconds *= STEP_FACTOR
        poll_seconds = step_seconds * (self.scenario.poll_steps - 0.5)
        return LearnerSlot(f"l{index}", index, REGIONS[index % len(REGIONS)], step_seconds, poll_seconds)

    def _draw_token(self) -> str:
        return f"{self.rng.getrandbits(64):016x}"

    def _draw_clock(self) -> Clock:
        return Clock.draw(self.rng, is_skewed="clocks" in self.scenario.faults.kinds)

    def _increment(self, item_id: ItemId, fragment: int) -> int:
        key = item_id, fragment
        if key not in self._increments:
            self._increments[key] = self.rng.randint(-9, 9)
        return self._increments[key]

    def _is_poisoned(self, item_id: ItemId, outer: str) -> bool:
        if "poison" not in self.scenario.faults.kinds:
            return False
        key = item_id, outer
        if key not in self._poisoned:
            self._poisoned[key] = not self._is_fault_free and self.rng.random() < POISON_CHANCE
        return self._poisoned[key]

    # -------------------------------------------------------------------------------------------------------- main loop

    def run(self) -> Report:
        """Run all phases. Failures are returned in the report instead of raised."""
        fault = ""
        slowdown = round_slowdown(self.scenario.seed, self.scenario.record.sync)
        try:
            self._run_until(self._is_fault_phase_done, slowdown * SECONDS_MAX, f"fewer than {VERSIONS_MIN} versions")
            self._heal()
            self.invariants.merged_by.clear()
            self._run_until(
                lambda: all_learners_merged(self), FAULT_FREE_SECONDS_MAX, "a learner had no contribution merged"
            )
            self._run_until(
                lambda: is_over(self) or _only_slow_learners_remain(self),
                slowdown * DRAIN_SECONDS_MAX,
                "the drain did not finish",
            )
            self._run_until(lambda: not self.training(), SECONDS_MAX, "the last drain did not begin")
            self._run_until(lambda: is_over(self), DRAIN_SECONDS_MAX, "the drain did not finish")
            self.invariants.check_store()
            self.invariants.check_end(self.departed, self.num_losses)
            self.timeline.advance_to(self.timeline.now + OUTER_IDLE_SECONDS)
            self.invariants.check_outers(one.actor for one in self.outers())
            if self.invariants.sites is not None:
                self.invariants.sites.check_end()
            self._check_amounts()
        except Exception as error:  # noqa: BLE001 - report any exception together with its seed
            fault = _describe_failure(error)
            self.timeline.trace(f"INVARIANT VIOLATED: {fault}")
        return Report(
            self.scenario.seed,
            self.timeline.digest,
            fault,
            self.invariants.num_versions_all,
            self.num_faults,
            self.num_deliveries,
            self.timeline.num_events,
            self.timeline.now,
        )

    def _check_amounts(self) -> None:
        """Check that the run had enough activity to be a meaningful test."""
        amounts = {
            "versions": (self.invariants.num_versions_all, VERSIONS_MIN),
            "faults": (self.num_faults, FAULTS_MIN),
            "deliveries": (self.num_deliveries, DELIVERIES_MIN),
        }
        for name, (found, wanted) in amounts.items():
            assert found >= wanted, f"run too short: {found} {name}, expected at least {wanted}"

    def _run_until(self, is_done: Callable[[], bool], seconds_max: float, timeout_message: str) -> None:
        ends_at = self.timeline.now + seconds_max
        while not is_done():
            self.timeline.advance_to(self.timeline.now + PHASE_CHECK_SECONDS)
            assert self.timeline.now <= ends_at, f"timed out after {seconds_max:g} s: {timeout_message}"

    def advance(self) -> None:
        """Run the next event. Raises AssertionError if it violates an invariant."""
        self.timeline.advance()

    @property
    def num_deliveries(self) -> int:
        """Number of messages delivered so far."""
        return sum(delivery.num_deliveries for delivery in self._deliveries)

    @property
    def processes(self) -> list[Process[Any]]:
        """All live processes except the broker. Each upstream link of a relay counts as one."""
        return [process for delivery in self._deliveries for process in delivery.processes.values()]

    def _is_fault_phase_done(self) -> bool:
        if self._operator is not None and not self._operator.is_done:
            return False
        return (
            self.invariants.num_versions_all >= self._num_faulty and self.num_faults >= self.scenario.faults.num_faults
        )

    # ------------------------------------------------------------------------------------------------------- learners

    def learners(self) -> list[Process[LearnerActor]]:
        """Return the live learners, excluding zombies."""
        return [one for one in self.processes if isinstance(one.actor, LearnerActor) and not one.is_zombie]

    def _await_version(self, version: float, slot: LearnerSlot) -> None:
        """Start a learner once `version` versions are committed or the fault phase has ended."""
        if self.invariants.num_versions_all >= version or self._is_fault_free:
            self._start_learner(slot, False)
        else:
            self.timeline.plan(self.timeline.now + RESTART_SECONDS, self._await_version, version, slot)

    def _start_learner(self, slot: LearnerSlot, is_restart: bool) -> None:
        self.num_losses += is_restart
        checkpoint = self.rng.choice(slot.checkpoints) if is_restart and slot.checkpoints else None
        if self.rng.random() < BARE_RESTART_CHANCE:
            checkpoint = None
        actor = LearnerActor(
            slot.name,
            slot.index,
            self._draw_token(),
            self.scenario.record.sync,
            self._increment,
            checkpoint,
            offered=self.invariants.offered,
            is_automatic=self.scenario.is_automatic,
            turn_seconds=slot.step_seconds,
            turns_per_step=turns_per_step(self.scenario.seed, slot.index),
            round_time_factor=round_time_factor(self.scenario.seed),
        )
        if self.invariants.sites is not None:
            site = self.invariants.sites.site_of[slot.name] = LEAVING_SITE if slot.index == 1 else slot.region
            actor.client.hello = declaring(actor.client.hello, site, self.scenario.record)
        process = self._admit(slot.name, slot.region, actor, self.relays.initial_route(slot))
        process.region = self.relays.region_of(process, slot)
        self.timeline.trace(f"{slot.name} starts {'with' if checkpoint else 'without'} a checkpoint")
        self.timeline.plan(self.timeline.now + slot.step_seconds, self._step, process, slot, LearnerTimers())

    def _admit(
        self, name: str, region: str, actor: LearnerActor | OuterActor | OperatorActor, delivery: Delivery
    ) -> Process[Any]:
        process: Process[Any] = Process(name, region, b"", self._draw_clock(), actor, delivery)
        delivery.adopt(process)
        actor.start(process.clock.at(self.timeline.now))
        delivery.flush(process)
        return process

    def _step(self, process: Process[LearnerActor], slot: LearnerSlot, timers: LearnerTimers) -> None:
        if not process.is_alive:
            return
        if process.frozen_until > self.timeline.now:
            self.timeline.plan(process.frozen_until, self._step, process, slot, timers)
            return
        actor, now = process.actor, process.clock.at(self.timeline.now)
        if self.relays.maybe_switch_route(process, slot):
            process.region = self.relays.region_of(process, slot)
            actor.start(now)
        actor.tick(now)
        if self.timeline.now >= timers.poll_at:
            timers.poll_at = self.timeline.now + slot.poll_seconds
            actor.poll(now)
        if self.timeline.now >= timers.refresh_at:
            timers.refresh_at = self.timeline.now + REFRESH_SECONDS
            actor.ask_versions(now)
        if self.timeline.now >= timers.heartbeat_at:
            timers.heartbeat_at = self.timeline.now + HEARTBEAT_SECONDS
            actor.heartbeat(now)
        bases = [state.base for state in actor.session.fragments]
        if actor.session.is_draining:
            actor.boundary(now)
        else:
            has_outer, has_disk = self._has_outer(), not self.machine.is_disk_full
            self.waits.on_turn(slot, actor.session, self.timeline.now, has_outer=has_outer, has_disk=has_disk)
            if actor.take_turn():
                item = item_id_of(slot.index, actor.session.cursor.get(slot.index, 0))
                self.invariants.rollbacks.on_step(item, bases)
                actor.step(now)
        self.invariants.check_bases(bases, actor.session.fragments)
        if actor.session.is_ready and self.rng.random() < CHECKPOINT_CHANCE and not process.is_zombie:
            slot.checkpoints.append(actor.capture_checkpoint())
            del slot.checkpoints[:-CHECKPOINTS_KEPT]
        process.delivery.flush(process)
        if actor.is_stopped:
            self._end_fenced(process)
            return
        if actor.has_left and not actor.client.is_asking(Leave):
            self._end_drained(process)
            return
        self.timeline.plan(self.timeline.now + slot.step_seconds, self._step, process, slot, timers)

    def _end_drained(self, process: Process[LearnerActor]) -> None:
        """End a learner that left with all its work merged."""
        if not process.is_zombie:
            self.departed.append(process.actor)
        self._end(process)

    def _consider_leave(self) -> None:
        self.timeline.plan(self.timeline.now + LEAVE_TICK_SECONDS, self._consider_leave)
        if self._is_fault_free:
            self._check_sites()
            drain_next_learner(self)
        else:
            drain_excess_learner(self)

    def _check_sites(self) -> None:
        if self.invariants.sites is not None and self.machine.broker.is_up:
            state = self.machine.broker.router.state
            self.invariants.sites.on_status(
                state.sites.infos(self.scenario.record), state.now, state.settings.flush_seconds
            )

    def _end_fenced(self, process: Process[Any]) -> None:
        """End a process that was fenced by an incarnation whose first HELLO arrived later.

        The broker cannot know which of the two started first. The supervised one is restarted and therefore wins: the
        other has already sent its first HELLO and can never become current again.
        """
        role = "outer" if isinstance(process.actor, OuterActor) else "worker"
        self.invariants.check_fenced(role, process.name, process.actor.incarnation)
        if not process.is_zombie:
            self.replace(process, self.timeline.now + RESTART_SECONDS)
        self._end(process)

    def _end(self, process: Process[Any]) -> None:
        self.timeline.trace(f"{process.name} ends")
        process.is_alive = False
        process.backlog.clear()
        del process.delivery.processes[process.connection]
        if isinstance(process.actor, LearnerActor):
            self.num_losses += process.actor.num_resets

    # --------------------------------------------------------------------------------------------------------- outers

    def training(self) -> list[Process[LearnerActor]]:
        return [one for one in self.learners() if not one.actor.session.is_draining]

    def outers(self) -> list[Process[OuterActor]]:
        """Return the live outers, excluding zombies."""
        return [one for one in self.processes if isinstance(one.actor, OuterActor) and not one.is_zombie]

    def _has_outer(self) -> bool:
        """Return whether an outer runs, or has died too soon after joining for the broker to know."""
        broker = self.machine.broker
        return bool(self.outers()) or (broker.is_up and is_outer_starting(broker.router.state))

    def _start_outer(self, name: str, region: str) -> None:
        self.timeline.trace(f"{name} starts")
        actor = OuterActor(
            name,
            self._draw_token(),
            self.scenario.outer,
            self._is_poisoned,
            self._draw_token,
            lambda: self.rng.random() < LATE_CHANCE,
            Log(self.timeline, name),
        )
        process = self._admit(name, region, actor, self.delivery)
        self.timeline.plan(self.timeline.now + OUTER_TICK_SECONDS, self._tick_outer, process)

    def _tick_outer(self, process: Process[OuterActor]) -> None:
        if not process.is_alive:
            return
        if process.frozen_until > self.timeline.now:
            self.timeline.plan(process.frozen_until, self._tick_outer, process)
            return
        actor = process.actor
        actor.tick(process.clock.at(self.timeline.now))
        self.delivery.flush(process)
        if actor.client.is_refused:
            self._end_fenced(process)
            return
        if actor.fatal_error:
            self._restore_store(process)
            return
        self.timeline.plan(self.timeline.now + OUTER_TICK_SECONDS, self._tick_outer, process)

    def _restore_store(self, process: Process[OuterActor]) -> None:
        """Restore corrupt blobs, as an operator would after an outer fails to recompute a version."""
        reason = process.actor.fatal_error
        self.invariants.check_fatal_error(process.name, reason)
        self.timeline.trace(f"{process.name} gives up: {reason}")
        self.num_restored += 1
        self.machine.restore_blobs()
        if not process.is_zombie:
            self.replace(process, self.timeline.now + RESTART_SECONDS)
        self._end(process)

    # ------------------------------------------------------------------------------------------------------- operator

    def _start_operator(self) -> OperatorActor:
        """Start the operator that changes the budget, and the checks on the end of the run."""

        def observe(instructions: list[Instruction]) -> None:
            self.invariants.observe(instructions)
            self.ending.observe(instructions)

        self.machine.broker.on_durable = observe
        actor = (CooldownOperator if is_cooldown_seed(self.scenario.seed) else OperatorActor)(self._draw_token())
        self._tick_operator(self._admit("operator", REGIONS[0], actor, self.delivery))
        return actor

    def _tick_operator(self, process: Process[OperatorActor]) -> None:
        if process.actor.is_done:
            self._end(process)
            return
        process.actor.tick(process.clock.at(self.timeline.now))
        self.delivery.flush(process)
        self.timeline.plan(self.timeline.now + OPERATOR_TICK_SECONDS, self._tick_operator, process)

    # --------------------------------------------------------------------------------------------------------- faults

    def _schedule_fault(self) -> None:
        """Schedule the next fault by both time and version count, so fast and slow runs get as many faults."""
        self._next_fault_at = self.timeline.now + self.rng.expovariate(1 / GAP_SECONDS)
        gap_versions = self._num_faulty / self.scenario.faults.num_faults
        self._next_fault_version = self.invariants.num_versions_all + self.rng.expovariate(1 / gap_versions)

    def _maybe_inject_fault(self) -> None:
        if self._is_fault_free or self.num_faults >= self.scenario.faults.num_faults:
            return
        self.timeline.plan(self.timeline.now + FAULT_TICK_SECONDS, self._maybe_inject_fault)
        if self.timeline.now >= self._next_fault_at or self.invariants.num_versions_all >= self._next_fault_version:
            self._schedule_fault()
            self._inject_fault()

    def _inject_fault(self) -> None:
        kind = self.scenario.faults.next_kind(self.rng)
        self.num_faults += 1
        inject_fault(self, kind)

    def kill(self, process: Process[Any], restart_at: float) -> None:
        """End a process and schedule its restart."""
        self.replace(process, restart_at)
        self._end(process)

    def replace(self, process: Process[Any], time: float) -> None:
        """Schedule a new incarnation of a process."""
        if isinstance(process.actor, OuterActor):
            self.timeline.plan(time, self._start_outer, process.name, process.region)
        else:
            self.timeline.plan(time, self._start_learner, self.slots[process.actor.index], True)

    def freeze(self, process: Process[Any], until: float) -> None:
        """Suspend a process unless it is already suspended."""
        if process.frozen_until <= self.timeline.now:
            process.frozen_until = until
            self.timeline.plan(until, process.thaw)

    # ------------------------------------------------------------------------------------------------- fault-free phase

    def _heal(self) -> None:
        """Start the fault-free phase: clear all faults and end the zombies."""
        self.timeline.trace("faults end")
        self._is_fault_free = True
        self.network.heal()
        self.machine.heal()
        for relay in self.relays.machines:
            relay.heal()
        for process in self.processes:
            if process.is_zombie:
                self._end(process)
        for process in self.processes:
            process.frozen_until = min(process.frozen_until, self.timeline.now)
            self.timeline.plan(self.timeline.now, process.thaw)


def _describe_failure(error: Exception) -> str:
    """Describe a failure, adding the source location unless it is an invariant violation."""
    if isinstance(error, AssertionError) and str(error):
        return str(error)
    frames = traceback.extract_tb(error.__traceback__)
    return f"{type(error).__name__}: {error} ({frames[-1].name}, line {frames[-1].lineno} of {frames[-1].filename})"
