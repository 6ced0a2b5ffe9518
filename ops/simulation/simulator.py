"""A run of eight learners in three regions, two outers, a broker and perhaps relays, to which all happens that may.

One seed is one run. Its events lie in a heap in the order of their time; there is no other clock, no thread and no
socket. Router, index, blob store, outers, sessions and the client's protocol are the real ones; the tensors are exact
integers (`isles.ops.simulation.values`), so that every unit of work can be accounted for.

    faults      until all have happened, and most versions have come to be; the laws are checked at every step
    calm        all is healed: every learner must get something merged, soon
    drain       one learner after the other leaves (`isles.ops.simulation.simulator`); nothing may be left open, pending
                or unmerged, soon; then the books must balance

What each kind of fault does to the simulated world.

How learners of a simulated run leave: one after the other drains, while the others go on training.
"""

from __future__ import annotations

import random
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, cast

from isles.ops.simulation.delivery import Delivery
from isles.ops.simulation.event_queue import Timeline
from isles.ops.simulation.faults import (
    DELIVERIES_MIN,
    FAULTS_MIN,
    GAP_SECONDS,
    POISON_CHANCE,
    VERSIONS_MIN,
    Blow,
    RelayBlow,
    Weather,
)
from isles.ops.simulation.invariants import CreditBook
from isles.ops.simulation.network import REGIONS, Direction, Episode, Network
from isles.ops.simulation.nodes.broker import Crash
from isles.ops.simulation.nodes.broker_host import BrokerMachine
from isles.ops.simulation.nodes.learner import LearnerActor
from isles.ops.simulation.nodes.outer import OuterActor
from isles.ops.simulation.nodes.process import Clock, Log, Place, Process, Rhythm
from isles.ops.simulation.nodes.relay_routes import Relays
from isles.ops.simulation.scenario import Circumstances
from isles.ops.simulation.values import LEARNERS_MAX, UP_QUANTUM, Lane
from isles.proto.messages import Leave

if TYPE_CHECKING:
    from isles.ops.simulation.nodes.learner import LearnerActor
    from isles.ops.simulation.nodes.process import Process

EPISODE_SECONDS: Final = (1.0, 8.0)
"""How long bad weather lasts, at least and at most: up to a few leases."""
CUT_SECONDS: Final = (2.0, 60.0)
"""How long the link of a relay is cut, at least and at most: up to half of a usual run."""
FREEZE_SECONDS: Final = (1.0, 10.0)
DEATH_SECONDS: Final = (0.0, 5.0)
"""From the end of a process to the start of the next one."""
SLOW_DISK_SECONDS: Final = 0.3
"""That each operation of a slow disk takes."""
CRASHES: Final[tuple[Crash | None, ...]] = (None, "before commit", "before answers")
TORN_CHANCE: Final = 0.7
"""That a power failure comes in the middle of a disk's work, if there is any."""
REGION_CHANCE: Final = 0.4
"""That bad weather is that of a region, not of one process."""
BLOBS_ROTTEN: Final = (1, 3)
"""How many blobs one case of bit rot damages, at least and at most."""


def worsen(world: FaultWorld, kind: Weather) -> None:
    """Bad weather begins."""
    chance = world.chance
    names = [place.name for place in world.places] + ["outer-a", "outer-b"]
    place = chance.choice(REGIONS) if chance.random() < REGION_CHANCE else chance.choice(names)
    ways: tuple[Direction, ...] = ("up", "down")
    direction = chance.choice(ways) if kind == "one-way partition" else None
    episode = Episode(kind, place, world.timeline.now + chance.uniform(*EPISODE_SECONDS), direction)
    world.network.begin(episode)
    world.timeline.say(f"FAULT {episode}")


def kill_learner(world: FaultWorld) -> None:
    """A learner dies; it starts again soon, with a checkpoint of any age or none."""
    learners = world.learners()
    if learners:
        process = world.chance.choice(learners)
        world.timeline.say(f"FAULT kill {process.name}")
        world.kill(process, world.timeline.now + world.chance.uniform(*DEATH_SECONDS))


def kill_outer(world: FaultWorld) -> None:
    """An outer dies; all it knows is lost."""
    outers = world.outers()
    if outers:
        process = world.chance.choice(outers)
        world.timeline.say(f"FAULT kill {process.name}")
        world.kill(process, world.timeline.now + world.chance.uniform(*DEATH_SECONDS))


def kill_broker(world: FaultWorld) -> None:
    """The broker dies between two events, within a transaction, or with its answers on its lips."""
    if world.machine.broker.is_up:
        crash = world.chance.choice(CRASHES)
        world.timeline.say(f"FAULT kill broker {crash or ''}")
        world.machine.kill(crash)


def fail_power(world: FaultWorld) -> None:
    """The broker's machine stops, often in the middle of what its disk does."""
    after = None
    if world.machine.broker.is_up and world.chance.random() < TORN_CHANCE:
        after = world.chance.randint(0, 6)
    world.timeline.say("FAULT power failure" + ("" if after is None else f" after {after} operations of the disk"))
    world.machine.fail_power(after)


def black_out(world: FaultWorld) -> None:
    """Everything stops at once."""
    world.timeline.say("FAULT blackout")
    everybody: list[Process[Any]] = [*world.learners(), *world.outers()]
    for process in everybody:
        world.kill(process, world.timeline.now + world.chance.uniform(*DEATH_SECONDS))
    for relay in world.relays.machines:
        relay.lose_power()
    world.machine.fail_power(None)


def freeze(world: FaultWorld) -> None:
    """A process stands still and goes on later as if nothing had been, perhaps long after its lease."""
    chance = world.chance
    until = world.timeline.now + chance.uniform(*FREEZE_SECONDS)
    candidates: list[Process[Any] | None] = [*world.learners(), *world.outers(), None]
    process = chance.choice(candidates)
    world.timeline.say(f"FAULT freeze {process.name if process else 'broker'} until {until:.1f}")
    if process is None:
        world.machine.freeze(until)
    else:
        world.freeze(process, until)


def leave_zombie(world: FaultWorld) -> None:
    """A process stands still, another one takes its place, and then it wakes."""
    chance = world.chance
    candidates: list[Process[Any]] = [*world.learners(), *world.outers()]
    if candidates:
        process = chance.choice(candidates)
        until = world.timeline.now + chance.uniform(*FREEZE_SECONDS)
        world.timeline.say(f"FAULT {process.name} becomes a zombie that wakes at {until:.1f}")
        world.freeze(process, until)
        process.is_zombie = True
        world.replace(process, world.timeline.now + chance.uniform(0.0, 3.0))


def slow_disk(world: FaultWorld) -> None:
    """The broker's disk takes its time."""
    until = world.timeline.now + world.chance.uniform(*EPISODE_SECONDS)
    world.timeline.say(f"FAULT slow disk until {until:.1f}")
    world.machine.slow_disk(SLOW_DISK_SECONDS * world.chance.random(), until)


def fill_disk(world: FaultWorld) -> None:
    """The broker's disk has no room."""
    until = world.timeline.now + world.chance.uniform(*EPISODE_SECONDS)
    world.timeline.say(f"FAULT full disk until {until:.1f}")
    world.machine.fill_disk(until)


def rot(world: FaultWorld) -> None:
    """Some blobs on the broker's disk are damaged while they lie there, whether a broker is up or not."""
    for _ in range(world.chance.randint(*BLOBS_ROTTEN)):
        found = world.machine.rot()
        if found:
            world.timeline.say(f"FAULT bit rot: {found}")


def kill_relay(world: FaultWorld) -> None:
    """A relay dies, or its machine stops, now or in the middle of what its disk does."""
    relay = world.chance.choice(world.relays.machines)
    world.timeline.say(f"FAULT kill {relay.name}")
    how = world.chance.choice(("process", "power", "torn"))
    match how:
        case "process":
            relay.die()
        case "power":
            relay.lose_power()
        case _:
            relay.fail_power(world.chance.randint(0, 6))


def freeze_relay(world: FaultWorld) -> None:
    """A relay stands still."""
    relay = world.chance.choice(world.relays.machines)
    until = world.timeline.now + world.chance.uniform(*FREEZE_SECONDS)
    world.timeline.say(f"FAULT freeze {relay.name} until {until:.1f}")
    relay.freeze(until)


def cut_relay(world: FaultWorld) -> None:
    """A relay's link to the home broker is cut, for minutes perhaps; its region goes on talking to it."""
    relay = world.chance.choice(world.relays.machines)
    episode = Episode("partition", relay.name, world.timeline.now + world.chance.uniform(*CUT_SECONDS))
    world.network.begin(episode)
    world.timeline.say(f"FAULT {episode}")


def lose_disk_of_relay(world: FaultWorld) -> None:
    """A relay starts again with nothing of what it was given and had cached."""
    relay = world.chance.choice(world.relays.machines)
    world.timeline.say(f"FAULT {relay.name} loses its disk")
    relay.lose_disk()


def put_old_disk_of_relay_back(world: FaultWorld) -> None:
    """A relay starts again with what it once had: offers that have their answers, and an old cache."""
    relay = world.chance.choice(world.relays.machines)
    world.timeline.say(f"FAULT {relay.name} has an old copy of its disk")
    relay.put_old_disk_back()


def rot_at_relay(world: FaultWorld) -> None:
    """A blob on a relay's disk is damaged while it lies there."""
    found = world.chance.choice(world.relays.machines).rot()
    if found:
        world.timeline.say(f"FAULT bit rot at a relay: {found}")


RELAY_BLOWS: Final[dict[RelayBlow, Callable[[FaultWorld], None]]] = {
    "kill relay": kill_relay,
    "freeze relay": freeze_relay,
    "cut relay": cut_relay,
    "lose relay's disk": lose_disk_of_relay,
    "old disk of relay": put_old_disk_of_relay_back,
    "rot at relay": rot_at_relay,
}
BLOWS: Final[dict[Blow, Callable[[FaultWorld], None]]] = {
    "kill learner": kill_learner,
    "kill outer": kill_outer,
    "kill broker": kill_broker,
    "power failure": fail_power,
    "blackout": black_out,
    "freeze": freeze,
    "zombie": leave_zombie,
    "slow disk": slow_disk,
    "full disk": fill_disk,
    "bit rot": rot,
}


def num_versions_of(world: FaultWorld, num_learners: int) -> int:
    """About as many come to be when so many learners hand in all they have: some of it at first, the rest later."""
    return num_learners * (3 * world.drawn.record.sync.num_fragments // 2)


def thin_out(world: FaultWorld) -> None:
    """While anything may happen, the learner that is there for longest drains whenever too many are training."""
    training = _training(world)
    if len(training) > world.drawn.num_learners_max:
        _drain(world, training[0])


def let_next_go(world: FaultWorld) -> None:
    """When all is healed, the next learner drains that got something merged since.

    The others must be able to make the versions that are wanting, so the last one goes when there are enough.
    """
    training = _training(world)
    num_others = max(0, len(training) - 1)
    is_enough = world.laws.num_versions_all + num_versions_of(world, num_others) >= VERSIONS_MIN
    if not is_enough or (num_others == 0 and world.num_deliveries < DELIVERIES_MIN):
        return
    ready = next((one for one in training if one.name in world.laws.merged_by), None)
    if ready is not None:
        _drain(world, ready)


def _training(world: FaultWorld) -> list[Process[LearnerActor]]:
    return [one for one in world.learners() if not one.actor.session.is_draining]


def _drain(world: FaultWorld, learner: Process[LearnerActor]) -> None:
    world.timeline.say(f"{learner.name} drains")
    learner.actor.drain(learner.clock.at(world.timeline.now))
    learner.delivery.flush(learner)


def has_everyone(world: FaultWorld) -> bool:
    """Whether every learner has left or got something merged since all is healed."""
    return len(world.laws.merged_by.union(one.learner for one in world.departed)) == len(world.places)


def is_over(world: FaultWorld) -> bool:
    """Whether all have left, and nothing is open, pending or unmerged."""
    if len(world.departed) < len(world.places) or not world.relays.are_empty:
        return False
    return not any(world.machine.broker.index.num_pending().values()) and all(
        learner.account(fragment).quantised(UP_QUANTUM).is_zero
        for learner in world.departed
        for fragment in range(world.drawn.record.sync.num_fragments)
    )


SECONDS_MAX: Final = 900.0
"""Most simulated time until there are enough versions: a run that needs more is as good as stuck."""
CALM_SECONDS_MAX: Final = 120.0
"""Longest time from the end of all faults until every learner got something merged: some leases, some retries, and the
longest stall of a transfer."""
DRAIN_SECONDS_MAX: Final = 240.0
"""Longest time from there until nothing is left: a contribution may have to be made, and to expire, a few times."""

LOOK_SECONDS: Final = 0.1
"""Between two looks whether a part of the run is over."""
OUTER_TICK_SECONDS: Final = 0.4
REFRESH_SECONDS: Final = 20.0
"""Between two times that a learner asks for all versions, whatever it was told."""
HEARTBEAT_SECONDS: Final = 4.0
LEARNERS_EARLY: Final = (1, 5)
"""That begin the run, at least and at most; the others join while it goes on."""
STEP_SECONDS: Final = (0.6, 1.4)
"""Of a learner, at least and at most."""
STRIKE_TICK_SECONDS: Final = 0.4
"""Between two looks whether it is time for a fault."""
LEAVE_TICK_SECONDS: Final = 0.4
"""Between two looks whether a learner may leave."""
RESTART_SECONDS: Final = 1.0
"""That a supervisor waits before it starts a process again which has ended of itself."""
CHECKPOINTS_KEPT: Final = 5
CHECKPOINT_CHANCE: Final = 0.1
"""That a learner writes a checkpoint after a step."""
LATE_CHANCE: Final = 0.1
"""That an outer has not computed something before it hears the next message."""
BARE_RESTART_CHANCE: Final = 0.2
"""That a learner starts again without a checkpoint though there is one."""


@dataclass(frozen=True, slots=True)
class Report:
    """What one seed's run came to."""

    seed: int
    digest: str
    """Of its history: equal for every run of the seed by the same code."""
    fault: str
    """What must not have happened, "" if all is well."""
    num_versions: int
    num_faults: int
    num_deliveries: int
    num_events: int
    simulated_seconds: float


class FaultWorld:
    """The world of one seed."""

    def __init__(self, seed: int, *, note: Callable[[str], None] | None = None) -> None:
        """`note` is told the history, one line per event."""
        self.chance = chance = random.Random(seed)
        self.drawn = Circumstances.draw(seed, chance)
        self.timeline = timeline = Timeline(note)
        self.network = Network(chance)
        self.num_faults = self.num_losses = self.num_restored = 0
        self._is_calm = False
        self._increments: dict[tuple[Lane, int], int] = {}
        self._poisoned: dict[tuple[Lane, str], bool] = {}
        self.departed: list[LearnerActor] = []
        """Learners that have left, with nothing of theirs open or unmerged."""
        self.machine = BrokerMachine(
            self.drawn,
            timeline,
            chance,
            self._draw_clock,
            self._draw_token,
            self._increment,
            lambda: self.delivery.flush_broker(),  # noqa: PLW0108 - it is made below
        )
        self.laws = self.machine.laws
        credit = CreditBook(self.drawn.routing.chunk_bytes, self.drawn.routing.credit_chunks)
        self.delivery = Delivery(timeline, self.network, self.machine, credit)
        self.relays = Relays(self.drawn.relaying, self.delivery, chance, self._draw_clock, self._draw_token)
        self._deliveries = [self.delivery, *self.relays.deliveries]
        self.places = [self._draw_place(index) for index in range(LEARNERS_MAX)]
        for name, region in (("outer-a", REGIONS[0]), ("outer-b", REGIONS[1])):
            timeline.plan(chance.random(), self._start_outer, name, region)
        self._num_faulty = VERSIONS_MIN - num_versions_of(self, self.drawn.num_learners_max)
        """Versions before the faults end; the others come to be while all is healed."""
        num_early = chance.randint(*LEARNERS_EARLY)
        for place in self.places:
            version = 0.0 if place.index < num_early else self._num_faulty * chance.random()
            timeline.plan(chance.random(), self._await_version, version, place)
        self._plan_strike()
        timeline.plan(STRIKE_TICK_SECONDS, self._consider_strike)
        timeline.plan(LEAVE_TICK_SECONDS, self._consider_leave)

    # ---------------------------------------------------------------------------------------------------------- chance

    def _draw_place(self, index: int) -> Place:
        step_seconds = self.chance.uniform(*STEP_SECONDS)
        look_seconds = step_seconds * (self.drawn.look_steps - 0.5)
        return Place(f"l{index}", index, REGIONS[index % len(REGIONS)], step_seconds, look_seconds)

    def _draw_token(self) -> str:
        return f"{self.chance.getrandbits(64):016x}"

    def _draw_clock(self) -> Clock:
        return Clock.draw(self.chance, is_skewed="clocks" in self.drawn.faults.kinds)

    def _increment(self, lane: Lane, fragment: int) -> int:
        key = lane, fragment
        if key not in self._increments:
            self._increments[key] = self.chance.randint(-9, 9)
        return self._increments[key]

    def _is_poisoned(self, lane: Lane, outer: str) -> bool:
        if "poison" not in self.drawn.faults.kinds:
            return False
        key = lane, outer
        if key not in self._poisoned:
            self._poisoned[key] = not self._is_calm and self.chance.random() < POISON_CHANCE
        return self._poisoned[key]

    # ------------------------------------------------------------------------------------------------------------ time

    def run(self) -> Report:
        """The whole run; a fault is in its report, not raised."""
        fault = ""
        try:
            self._run_until(self._has_enough, SECONDS_MAX, f"fewer than {VERSIONS_MIN} versions")
            self._heal()
            self.laws.merged_by.clear()
            self._run_until(lambda: has_everyone(self), CALM_SECONDS_MAX, "not every learner gets something merged")
            self._run_until(lambda: is_over(self), DRAIN_SECONDS_MAX, "the drain does not end")
            self.laws.check_store()
            self.laws.check_end(self.departed, self.num_losses)
            self.laws.check_outers(one.actor for one in self.outers())
            self._check_amounts()
        except Exception as error:  # noqa: BLE001 - whatever a process raises is found here, and has a seed
            fault = _fault_words(error)
            self.timeline.say(f"LAW BROKEN: {fault}")
        return Report(
            self.drawn.seed,
            self.timeline.digest,
            fault,
            self.laws.num_versions_all,
            self.num_faults,
            self.num_deliveries,
            self.timeline.num_events,
            self.timeline.now,
        )

    def _check_amounts(self) -> None:
        """A run in which little happened shows little."""
        amounts = {
            "versions": (self.laws.num_versions_all, VERSIONS_MIN),
            "faults": (self.num_faults, FAULTS_MIN),
            "deliveries": (self.num_deliveries, DELIVERIES_MIN),
        }
        for name, (found, wanted) in amounts.items():
            assert found >= wanted, f"too little has happened: {found} {name}, and {wanted} are wanted"

    def _run_until(self, is_done: Callable[[], bool], seconds_max: float, complaint: str) -> None:
        ends_at = self.timeline.now + seconds_max
        while not is_done():
            self.timeline.advance_to(self.timeline.now + LOOK_SECONDS)
            assert self.timeline.now <= ends_at, f"after {seconds_max:g} s {complaint}"

    def advance(self) -> None:
        """The next event happens. Raises AssertionError if a law is broken by it."""
        self.timeline.advance()

    @property
    def num_deliveries(self) -> int:
        """Messages that have arrived."""
        return sum(delivery.num_deliveries for delivery in self._deliveries)

    @property
    def processes(self) -> list[Process[Any]]:
        """All that live, but for the broker; each link of a relay is one."""
        return [process for delivery in self._deliveries for process in delivery.processes.values()]

    def _has_enough(self) -> bool:
        return self.laws.num_versions_all >= self._num_faulty and self.num_faults >= self.drawn.faults.num_faults

    # ------------------------------------------------------------------------------------------------------- learners

    def learners(self) -> list[Process[LearnerActor]]:
        """Those that nobody has replaced."""
        return [one for one in self.processes if isinstance(one.actor, LearnerActor) and not one.is_zombie]

    def _await_version(self, version: float, place: Place) -> None:
        """A learner joins as soon as there are so many versions, or all is healed."""
        if self.laws.num_versions_all >= version or self._is_calm:
            self._start_learner(place, False)
        else:
            self.timeline.plan(self.timeline.now + RESTART_SECONDS, self._await_version, version, place)

    def _start_learner(self, place: Place, is_restart: bool) -> None:
        self.num_losses += is_restart
        checkpoint = self.chance.choice(place.checkpoints) if is_restart and place.checkpoints else None
        if self.chance.random() < BARE_RESTART_CHANCE:
            checkpoint = None
        actor = LearnerActor(
            place.name,
            place.index,
            self._draw_token(),
            self.drawn.record.sync,
            self._increment,
            checkpoint,
            taken=self.laws.taken,
        )
        process = self._admit(place.name, place.region, actor, self.relays.first_way(place))
        process.region = self.relays.region_of(process, place)
        self.timeline.say(f"{place.name} starts {'with' if checkpoint else 'without'} a checkpoint")
        self.timeline.plan(self.timeline.now + place.step_seconds, self._step, process, place, Rhythm())

    def _admit(self, name: str, region: str, actor: LearnerActor | OuterActor, delivery: Delivery) -> Process[Any]:
        process: Process[Any] = Process(name, region, b"", self._draw_clock(), actor, delivery)
        delivery.adopt(process)
        actor.start(process.clock.at(self.timeline.now))
        delivery.flush(process)
        return process

    def _step(self, process: Process[LearnerActor], place: Place, rhythm: Rhythm) -> None:
        if not process.is_alive:
            return
        if process.frozen_until > self.timeline.now:
            self.timeline.plan(process.frozen_until, self._step, process, place, rhythm)
            return
        actor, now = process.actor, process.clock.at(self.timeline.now)
        if self.relays.consider_way(process, place):
            process.region = self.relays.region_of(process, place)
            actor.start(now)
        actor.tick(now)
        if self.timeline.now >= rhythm.look_at:
            rhythm.look_at = self.timeline.now + place.look_seconds
            actor.look(now)
        if self.timeline.now >= rhythm.refresh_at:
            rhythm.refresh_at = self.timeline.now + REFRESH_SECONDS
            actor.ask_versions(now)
        if self.timeline.now >= rhythm.beat_at:
            rhythm.beat_at = self.timeline.now + HEARTBEAT_SECONDS
            actor.beat(now)
        bases = [books.base for books in actor.session.books]
        if actor.session.is_draining:
            actor.boundary(now)
        else:
            actor.step(now)
        self.laws.check_bases(bases, actor.session.books)
        if actor.session.is_ready and self.chance.random() < CHECKPOINT_CHANCE and not process.is_zombie:
            place.checkpoints.append(actor.cut_checkpoint())
            del place.checkpoints[:-CHECKPOINTS_KEPT]
        process.delivery.flush(process)
        if actor.is_stopped:
            self._end_fenced(process)
            return
        if actor.has_left and not actor.client.is_asking(Leave):
            self._end_drained(process)
            return
        self.timeline.plan(self.timeline.now + place.step_seconds, self._step, process, place, rhythm)

    def _end_drained(self, process: Process[LearnerActor]) -> None:
        """A learner has left, and nothing of it is wanting in the model."""
        if not process.is_zombie:
            self.departed.append(process.actor)
        self._end(process)

    def _consider_leave(self) -> None:
        self.timeline.plan(self.timeline.now + LEAVE_TICK_SECONDS, self._consider_leave)
        if self._is_calm:
            let_next_go(self)
        else:
            thin_out(self)

    def _end_fenced(self, process: Process[Any]) -> None:
        """A process was told that another incarnation of it was heard for the first time after this one had been.

        Which of the two was started first nobody can know. That which has a supervisor is started again, and so it
        has the last word: the other one has said its first HELLO, and never becomes current again.
        """
        role = "outer" if isinstance(process.actor, OuterActor) else "worker"
        self.laws.check_fenced(role, process.name, process.actor.incarnation)
        if not process.is_zombie:
            self.replace(process, self.timeline.now + RESTART_SECONDS)
        self._end(process)

    def _end(self, process: Process[Any]) -> None:
        self.timeline.say(f"{process.name} ends")
        process.is_alive = False
        process.backlog.clear()
        del process.delivery.processes[process.connection]
        if isinstance(process.actor, LearnerActor):
            self.num_losses += process.actor.num_resets

    # --------------------------------------------------------------------------------------------------------- outers

    def outers(self) -> list[Process[OuterActor]]:
        """Those that nobody has replaced."""
        return [one for one in self.processes if isinstance(one.actor, OuterActor) and not one.is_zombie]

    def _start_outer(self, name: str, region: str) -> None:
        self.timeline.say(f"{name} starts")
        actor = OuterActor(
            name,
            self._draw_token(),
            self.drawn.outer,
            self._is_poisoned,
            self._draw_token,
            lambda: self.chance.random() < LATE_CHANCE,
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
        if actor.given_up:
            self._restore_store(process)
            return
        self.timeline.plan(self.timeline.now + OUTER_TICK_SECONDS, self._tick_outer, process)

    def _restore_store(self, process: Process[OuterActor]) -> None:
        """An outer cannot recompute a version and says of which blob that is; somebody puts the rotten ones back."""
        reason = process.actor.given_up
        self.laws.check_given_up(process.name, reason)
        self.timeline.say(f"{process.name} gives up: {reason}")
        self.num_restored += 1
        self.machine.put_copies_back()
        if not process.is_zombie:
            self.replace(process, self.timeline.now + RESTART_SECONDS)
        self._end(process)

    # --------------------------------------------------------------------------------------------------------- faults

    def _plan_strike(self) -> None:
        """The next fault comes in a while, or after a few versions, so that all runs have as many faults."""
        self._strike_at = self.timeline.now + self.chance.expovariate(1 / GAP_SECONDS)
        gap_versions = self._num_faulty / self.drawn.faults.num_faults
        self._strike_version = self.laws.num_versions_all + self.chance.expovariate(1 / gap_versions)

    def _consider_strike(self) -> None:
        if self._is_calm or self.num_faults >= self.drawn.faults.num_faults:
            return
        self.timeline.plan(self.timeline.now + STRIKE_TICK_SECONDS, self._consider_strike)
        if self.timeline.now >= self._strike_at or self.laws.num_versions_all >= self._strike_version:
            self._plan_strike()
            self._strike()

    def _strike(self) -> None:
        """Something happens."""
        kind = self.drawn.faults.next_kind(self.chance)
        self.num_faults += 1
        if kind in BLOWS:
            BLOWS[kind](self)
        elif kind in RELAY_BLOWS:
            RELAY_BLOWS[kind](self)
        else:
            worsen(self, cast(Weather, kind))

    def kill(self, process: Process[Any], restart_at: float) -> None:
        """A process ends; another one starts in its place."""
        self.replace(process, restart_at)
        self._end(process)

    def replace(self, process: Process[Any], time: float) -> None:
        """Another process of this name starts."""
        if isinstance(process.actor, OuterActor):
            self.timeline.plan(time, self._start_outer, process.name, process.region)
        else:
            self.timeline.plan(time, self._start_learner, self.places[process.actor.index], True)

    def freeze(self, process: Process[Any], until: float) -> None:
        """A process stands still."""
        if process.frozen_until <= self.timeline.now:
            process.frozen_until = until
            self.timeline.plan(until, process.thaw)

    # ------------------------------------------------------------------------------------------------------ the end

    def _heal(self) -> None:
        """Every fault ends: zombies die, and nothing is lost from here on."""
        self.timeline.say("CALM")
        self._is_calm = True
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


def _fault_words(error: Exception) -> str:
    """What went wrong; of an exception that no law raised, also where."""
    if isinstance(error, AssertionError) and str(error):
        return str(error)
    frames = traceback.extract_tb(error.__traceback__)
    return f"{type(error).__name__}: {error} ({frames[-1].name}, line {frames[-1].lineno} of {frames[-1].filename})"
