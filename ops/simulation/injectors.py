"""Inject faults into a simulated run."""

import random
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, cast

from isles.brokers.core.rollback_points import all_points
from isles.ops.simulation.ending_scenario import EndingChecker
from isles.ops.simulation.event_queue import Timeline
from isles.ops.simulation.faults import Kind, NetworkFault, ProcessFault, RelayFault
from isles.ops.simulation.invariants import InvariantChecker
from isles.ops.simulation.mixed_scenario import draw_block, is_mixed_seed
from isles.ops.simulation.network import REGIONS, Direction, FaultWindow, Network
from isles.ops.simulation.nodes.broker import Crash
from isles.ops.simulation.nodes.broker_host import BrokerMachine
from isles.ops.simulation.nodes.learner import LearnerActor
from isles.ops.simulation.nodes.outer import OuterActor
from isles.ops.simulation.nodes.process import LearnerSlot, Process
from isles.ops.simulation.nodes.relay_routes import Relays
from isles.ops.simulation.scenario import Scenario
from isles.ops.simulation.waiting_scenario import DISK_FULL_SECONDS, OUTERS_AWAY_SECONDS, is_waiting_seed

FAULT_WINDOW_SECONDS: Final = (1.0, 8.0)
"""Range of durations of a network or disk fault: up to a few lease periods."""
CUT_SECONDS: Final = (2.0, 60.0)
"""Range of durations of a relay partition: up to half of a typical run."""
FREEZE_SECONDS: Final = (1.0, 10.0)
DEATH_SECONDS: Final = (0.0, 5.0)
"""Range of delays before a killed process restarts."""
SLOW_DISK_SECONDS: Final = 0.3
"""Maximum duration of one operation on a slow disk."""
CRASHES: Final[tuple[Crash | None, ...]] = (None, "before commit", "before answers")
TORN_CHANCE: Final = 0.7
"""Probability that a power failure is timed to interrupt disk operations."""
REGION_CHANCE: Final = 0.4
"""Probability that a network fault affects a whole region instead of one process."""
BLOBS_CORRUPTED: Final = (1, 3)
"""Range of the number of blobs corrupted by one bit rot fault."""


class Target(Protocol):
    """The parts of the simulator that a fault can reach."""

    rng: random.Random
    scenario: Scenario
    timeline: Timeline
    network: Network
    machine: BrokerMachine
    relays: Relays
    slots: list[LearnerSlot]
    invariants: InvariantChecker
    ending: EndingChecker
    num_faults: int
    num_losses: int

    def learners(self) -> list[Process[LearnerActor]]: ...
    def training(self) -> list[Process[LearnerActor]]: ...
    def outers(self) -> list[Process[OuterActor]]: ...
    def kill(self, process: Process[Any], restart_at: float) -> None: ...
    def replace(self, process: Process[Any], time: float) -> None: ...
    def freeze(self, process: Process[Any], until: float) -> None: ...


def inject_network_fault(simulator: Target, kind: NetworkFault) -> None:
    """Start a network fault at a random region or process."""
    rng = simulator.rng
    names = [slot.name for slot in simulator.slots] + ["outer-a", "outer-b"]
    target = rng.choice(REGIONS) if rng.random() < REGION_CHANCE else rng.choice(names)
    directions: tuple[Direction, ...] = ("up", "down")
    direction = rng.choice(directions) if kind == "one-way partition" else None
    window = FaultWindow(kind, target, simulator.timeline.now + rng.uniform(*FAULT_WINDOW_SECONDS), direction)
    simulator.network.begin(window)
    simulator.timeline.trace(f"FAULT {window}")


def kill_one(simulator: Target, processes: Sequence[Process[Any]]) -> None:
    """Kill a random one of these. It restarts soon; a learner does so from a checkpoint of any age, or from none."""
    if processes:
        process = simulator.rng.choice(processes)
        simulator.timeline.trace(f"FAULT kill {process.name}")
        simulator.kill(process, simulator.timeline.now + simulator.rng.uniform(*DEATH_SECONDS))


def kill_broker(simulator: Target) -> None:
    """Kill the broker between events, inside a transaction, or between a commit and its replies."""
    if simulator.machine.broker.is_up:
        crash = simulator.rng.choice(CRASHES)
        simulator.timeline.trace(f"FAULT kill broker {crash or ''}")
        simulator.machine.kill(crash)


def fail_power(simulator: Target) -> None:
    """Cut power to the broker's host, often during disk operations."""
    after = None
    if simulator.machine.broker.is_up and simulator.rng.random() < TORN_CHANCE:
        after = simulator.rng.randint(0, 6)
    simulator.timeline.trace(
        "FAULT power failure" + ("" if after is None else f" after {after} operations of the disk")
    )
    simulator.machine.fail_power(after)


def black_out(simulator: Target) -> None:
    """Stop all processes and hosts at once."""
    simulator.timeline.trace("FAULT blackout")
    processes: list[Process[Any]] = [*simulator.learners(), *simulator.outers()]
    for process in processes:
        simulator.kill(process, simulator.timeline.now + simulator.rng.uniform(*DEATH_SECONDS))
    for relay in simulator.relays.machines:
        relay.lose_power()
    simulator.machine.fail_power(None)


def freeze(simulator: Target) -> None:
    """Suspend a random process, possibly until long after its lease expires."""
    rng = simulator.rng
    until = simulator.timeline.now + rng.uniform(*FREEZE_SECONDS)
    candidates: list[Process[Any] | None] = [*simulator.learners(), *simulator.outers(), None]
    process = rng.choice(candidates)
    simulator.timeline.trace(f"FAULT freeze {process.name if process else 'broker'} until {until:.1f}")
    if process is None:
        simulator.machine.freeze(until)
    else:
        simulator.freeze(process, until)


def leave_zombie(simulator: Target) -> None:
    """Suspend a random process and start a replacement. The original later resumes as a zombie."""
    rng = simulator.rng
    candidates: list[Process[Any]] = [*simulator.learners(), *simulator.outers()]
    if candidates:
        process = rng.choice(candidates)
        until = simulator.timeline.now + rng.uniform(*FREEZE_SECONDS)
        simulator.timeline.trace(f"FAULT {process.name} becomes a zombie that wakes at {until:.1f}")
        simulator.freeze(process, until)
        process.is_zombie = True
        simulator.replace(process, simulator.timeline.now + rng.uniform(0.0, 3.0))


def slow_disk(simulator: Target) -> None:
    """Temporarily slow down the broker's disk."""
    until = simulator.timeline.now + simulator.rng.uniform(*FAULT_WINDOW_SECONDS)
    simulator.timeline.trace(f"FAULT slow disk until {until:.1f}")
    simulator.machine.slow_disk(SLOW_DISK_SECONDS * simulator.rng.random(), until)


def fill_disk(simulator: Target) -> None:
    """Temporarily leave the broker's disk without free space."""
    until = simulator.timeline.now + simulator.rng.uniform(*FAULT_WINDOW_SECONDS)
    simulator.timeline.trace(f"FAULT full disk until {until:.1f}")
    simulator.machine.fill_disk(until)


def corrupt(simulator: Target) -> None:
    """Corrupt a few blobs on the broker's disk, whether or not the broker is running."""
    for _ in range(simulator.rng.randint(*BLOBS_CORRUPTED)):
        found = simulator.machine.corrupt()
        if found:
            simulator.timeline.trace(f"FAULT bit rot: {found}")


def roll_back_run(simulator: Target) -> None:
    """Stop the broker and return to a random intact point, which may undo an earlier rollback."""
    machine, rollbacks = simulator.machine, simulator.invariants.rollbacks
    points = all_points(machine.broker.index, rollbacks.record)
    stored, damaged = machine.broker.index.digests(), set(machine.corrupt_digests())
    assert all(blob.digest in stored for point in points for blob in point.blobs), "a rollback point was deleted"
    if intact := [point for point in points if damaged.isdisjoint(blob.digest for blob in point.blobs)]:
        point = simulator.rng.choice(intact)
        simulator.timeline.trace(f"FAULT rollback to round {point.round}")
        if machine.broker.is_up:
            machine.kill(None)
        rollbacks.roll_back(point, simulator.rng)
        simulator.invariants.follow_rollback()
        simulator.ending.follow_rollback(rollbacks.net_rounds)
        simulator.num_losses += len(simulator.slots)  # every learner's rounding error at that point


def kill_relay(simulator: Target) -> None:
    """Kill a random relay, or cut its power immediately or during disk operations."""
    relay = simulator.rng.choice(simulator.relays.machines)
    simulator.timeline.trace(f"FAULT kill {relay.name}")
    how = simulator.rng.choice(("process", "power", "torn"))
    match how:
        case "process":
            relay.die()
        case "power":
            relay.lose_power()
        case _:
            relay.fail_power(simulator.rng.randint(0, 6))


def freeze_relay(simulator: Target) -> None:
    """Suspend a random relay."""
    relay = simulator.rng.choice(simulator.relays.machines)
    until = simulator.timeline.now + simulator.rng.uniform(*FREEZE_SECONDS)
    simulator.timeline.trace(f"FAULT freeze {relay.name} until {until:.1f}")
    relay.freeze(until)


def cut_relay(simulator: Target) -> None:
    """Partition a random relay from the home broker. Its learners can still reach it."""
    relay = simulator.rng.choice(simulator.relays.machines)
    window = FaultWindow("partition", relay.name, simulator.timeline.now + simulator.rng.uniform(*CUT_SECONDS))
    simulator.network.begin(window)
    simulator.timeline.trace(f"FAULT {window}")


def lose_relay_disk(simulator: Target) -> None:
    """Restart a random relay with an empty outbox and cache."""
    relay = simulator.rng.choice(simulator.relays.machines)
    simulator.timeline.trace(f"FAULT {relay.name} loses its disk")
    relay.lose_disk()


def roll_back_relay_disk(simulator: Target) -> None:
    """Restart a random relay from an old disk backup, with already answered offers and a stale cache."""
    relay = simulator.rng.choice(simulator.relays.machines)
    simulator.timeline.trace(f"FAULT {relay.name} has an old copy of its disk")
    relay.roll_back_disk()


def corrupt_relay_blob(simulator: Target) -> None:
    """Corrupt a blob on a random relay's disk."""
    found = simulator.rng.choice(simulator.relays.machines).corrupt()
    if found:
        simulator.timeline.trace(f"FAULT bit rot at a relay: {found}")


RELAY_INJECTORS: Final[dict[RelayFault, Callable[[Target], None]]] = {
    "kill relay": kill_relay,
    "freeze relay": freeze_relay,
    "cut relay": cut_relay,
    "lose relay's disk": lose_relay_disk,
    "old disk of relay": roll_back_relay_disk,
    "rot at relay": corrupt_relay_blob,
}
PROCESS_INJECTORS: Final[dict[ProcessFault, Callable[[Target], None]]] = {
    "kill learner": lambda simulator: kill_one(simulator, simulator.learners()),
    "kill outer": lambda simulator: kill_one(simulator, simulator.outers()),
    "kill broker": kill_broker,
    "power failure": fail_power,
    "blackout": black_out,
    "freeze": freeze,
    "zombie": leave_zombie,
    "slow disk": slow_disk,
    "full disk": fill_disk,
    "bit rot": corrupt,
    "rollback": roll_back_run,
}


def stop_rounds(simulator: Target) -> None:
    """Begin the long outages of a waiting seed: without outers, and later with a full disk."""
    now, num_faults = simulator.timeline.now, simulator.scenario.faults.num_faults
    if simulator.num_faults == num_faults // 2:
        simulator.timeline.trace("FAULT both outers are away")
        for process in simulator.outers():
            simulator.kill(process, now + OUTERS_AWAY_SECONDS)
    elif simulator.num_faults == num_faults:
        simulator.timeline.trace("FAULT the disk stays full")
        simulator.machine.fill_disk(now + DISK_FULL_SECONDS)


def block_learner(simulator: Target) -> None:
    """Sometimes leave a training learner half-connected."""
    names = [process.name for process in simulator.training()]
    if window := draw_block(simulator.rng, names, simulator.timeline.now):
        simulator.timeline.trace(f"FAULT {window}")
        simulator.network.begin(window)


def inject_fault(simulator: Target, kind: Kind) -> None:
    """Inject a fault of this kind, and those that the seed's scenario adds to it."""
    if kind in PROCESS_INJECTORS:
        PROCESS_INJECTORS[kind](simulator)
    elif kind in RELAY_INJECTORS:
        RELAY_INJECTORS[kind](simulator)
    else:
        inject_network_fault(simulator, cast(NetworkFault, kind))
    if is_waiting_seed(simulator.scenario.seed):
        stop_rounds(simulator)
    if is_mixed_seed(simulator.scenario.seed):
        block_learner(simulator)
