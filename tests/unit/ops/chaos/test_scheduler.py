"""The scheduler injects faults at the planned times and targets, and undoes them."""

import random
from typing import Any

import pytest

from isles.ops.chaos.plan import Fault, Plan
from isles.ops.chaos.scheduler import (
    CLEAR,
    GONE,
    Begun,
    Corrupt,
    Event,
    Failed,
    FaultScheduler,
    FillDisk,
    Finish,
    FreeDisk,
    Freeze,
    Instruction,
    Kill,
    LinkShape,
    LoseDisk,
    Process,
    Reset,
    Seen,
    Shape,
    Stopped,
    Thaw,
    Tick,
    link_to_relay,
)
from isles.proto.runtime.clock import ManualClock

BROKER = Process("broker", "broker", "", 1)
OUTER = Process("outer", "outer", "", 2)
US_0 = Process("us-0", "worker", "us", 3)
US_1 = Process("us-1", "worker", "us", 4)
EU_0 = Process("eu-0", "worker", "eu", 5)
PROCESSES = (BROKER, OUTER, US_0, US_1, EU_0)
RELAY = Process("relay-us", "relay", "us", 6)
BEHIND = Process("us-0", "worker", "us", 3, has_relay=True)


class Harness:
    """A fault scheduler with a manual clock."""

    def __init__(self, *faults: dict[str, Any], seed: int = 0) -> None:
        plan = Plan(fault=tuple(Fault(**fault) for fault in faults))
        self.scheduler = FaultScheduler(plan, random.Random(seed))
        self.clock = ManualClock(100.0)
        self.handle(Seen(PROCESSES))

    def handle(self, event: Event) -> list[Instruction]:
        return self.scheduler.handle(event, self.clock.now())

    def after(self, seconds: float) -> list[Instruction]:
        self.clock.advance(seconds)
        return self.handle(Tick())


def test_nothing_happens_before_the_beginning() -> None:
    harness = Harness({"at": 0.0, "kind": "kill", "process": "us-0"})
    assert harness.after(1000.0) == []
    assert harness.handle(Begun()) == [Kill(1, (US_0,)), Finish()]


def test_faults_happen_in_the_order_of_their_times_whatever_their_order_in_the_plan() -> None:
    harness = Harness({"at": 9.0, "kind": "kill", "process": "us-0"}, {"at": 4.0, "kind": "kill", "role": "outer"})
    assert harness.handle(Begun()) == []
    assert harness.after(3.9) == []
    assert harness.after(0.2) == [Kill(1, (OUTER,))]
    assert harness.after(5.0) == [Kill(2, (US_0,)), Finish()]


def test_a_frozen_process_thaws_when_its_time_is_over() -> None:
    harness = Harness({"at": 0.0, "kind": "freeze", "process": "eu-0", "seconds": 12.0})
    assert harness.handle(Begun()) == [Freeze(1, EU_0)]
    assert harness.after(11.9) == []
    assert harness.after(0.2) == [Thaw(1, EU_0), Finish()]
    injection = harness.scheduler.injections[1]
    assert (injection.began_at, injection.targets) == (100.0, ("eu-0",))
    assert injection.ended_at == pytest.approx(112.1)


def test_a_process_that_was_frozen_twice_thaws_once_when_both_are_over() -> None:
    harness = Harness(
        {"at": 0.0, "kind": "freeze", "process": "eu-0", "seconds": 10.0},
        {"at": 5.0, "kind": "freeze", "process": "eu-0", "seconds": 10.0},
    )
    harness.handle(Begun())
    assert harness.after(5.0) == [Freeze(2, EU_0)]
    assert harness.after(5.0) == []
    assert harness.after(5.0) == [Thaw(2, EU_0), Finish()]


def test_a_region_that_is_cut_off_is_healed_whole() -> None:
    harness = Harness({"at": 0.0, "kind": "cut", "region": "us", "seconds": 3.0})
    hole = LinkShape(is_blackhole=True)
    assert harness.handle(Begun()) == [Shape(1, "us-0", hole), Shape(1, "us-1", hole)]
    assert harness.after(3.0) == [Shape(1, "us-0", CLEAR), Shape(1, "us-1", CLEAR), Finish()]


def test_newest_link_fault_wins_and_the_previous_one_returns() -> None:
    harness = Harness(
        {"at": 0.0, "kind": "delay", "process": "us-0", "seconds": 9.0, "delay_seconds": 0.5},
        {"at": 2.0, "kind": "rate", "process": "us-0", "seconds": 3.0, "bytes_per_second": 1000},
    )
    slow, thin = LinkShape(delay_seconds=0.5), LinkShape(bytes_per_second=1000)
    assert harness.handle(Begun()) == [Shape(1, "us-0", slow)]
    assert harness.after(2.0) == [Shape(2, "us-0", thin)]
    assert harness.after(3.0) == [Shape(2, "us-0", slow)]
    assert harness.after(4.0) == [Shape(1, "us-0", CLEAR), Finish()]


def test_all_processes_are_killed_at_once() -> None:
    harness = Harness({"at": 0.0, "kind": "kill-all"})
    assert harness.handle(Begun()) == [Kill(1, PROCESSES), Finish()]


def test_a_network_fault_without_a_name_hits_a_worker() -> None:
    for seed in range(20):
        instructions = Harness({"at": 0.0, "kind": "reset"}, seed=seed).handle(Begun())
        assert isinstance(instructions[0], Reset)
        assert instructions[0].link in ("us-0", "us-1", "eu-0")


def test_outer_fault_targets_the_lease_holder() -> None:
    merging = Process("outer-2", "outer", "", 6, is_merging=True)
    for seed in range(9):
        harness = Harness({"at": 0.0, "kind": "kill", "role": "outer"}, seed=seed)
        harness.handle(Seen((*PROCESSES, merging)))
        assert harness.handle(Begun()) == [Kill(1, (merging,)), Finish()]


def test_a_fault_whose_process_is_not_there_is_skipped_and_recorded() -> None:
    harness = Harness({"at": 0.0, "kind": "freeze", "process": "asia-7", "seconds": 5.0})
    assert harness.handle(Begun()) == [Finish()]
    assert harness.scheduler.injections[1].failure == GONE


def test_a_fault_that_failed_halfway_is_undone_and_says_why() -> None:
    harness = Harness({"at": 0.0, "kind": "cut", "region": "us", "seconds": 30.0})
    harness.handle(Begun())
    instructions = harness.handle(Failed(1, "no link"))
    assert instructions == [Shape(1, "us-0", CLEAR), Shape(1, "us-1", CLEAR), Finish()]
    assert harness.scheduler.injections[1].failure == "no link"


def test_the_disk_is_freed_when_the_last_fault_that_filled_it_is_over() -> None:
    harness = Harness(
        {"at": 0.0, "kind": "disk-full", "seconds": 4.0},
        {"at": 1.0, "kind": "disk-full", "seconds": 4.0},
        {"at": 2.0, "kind": "corrupt"},
    )
    assert harness.handle(Begun()) == [FillDisk(1)]
    assert harness.after(1.0) == [FillDisk(2)]
    assert harness.after(1.0) == [Corrupt(3)]
    assert harness.after(2.0) == []
    assert harness.after(1.0) == [FreeDisk(2), Finish()]


def test_everything_is_undone_when_the_run_ends_early_and_nothing_more_happens() -> None:
    harness = Harness(
        {"at": 0.0, "kind": "freeze", "process": "us-0", "seconds": 600.0},
        {"at": 0.0, "kind": "refuse", "process": "eu-0", "seconds": 600.0},
        {"at": 50.0, "kind": "kill-all"},
    )
    harness.handle(Begun())
    harness.clock.advance(1.0)
    assert harness.handle(Stopped()) == [Thaw(1, US_0), Shape(2, "eu-0", CLEAR), Finish()]
    assert harness.after(100.0) == []
    assert set(harness.scheduler.injections) == {1, 2}


def test_the_same_seed_hits_the_same_processes() -> None:
    faults = [{"at": float(n), "kind": "kill", "role": "worker"} for n in range(12)]
    hit = []
    for seed in (5, 5, 6):
        harness = Harness(*faults, seed=seed)
        harness.handle(Begun())
        harness.after(20.0)
        hit.append([one.targets for one in harness.scheduler.injections.values()])
    assert hit[0] == hit[1] != hit[2]


def test_a_region_behind_a_relay_is_cut_off_from_the_broker_and_not_from_its_relay() -> None:
    harness = Harness({"at": 0.0, "kind": "cut", "region": "us", "seconds": 3.0})
    harness.handle(Seen((BROKER, RELAY, BEHIND, EU_0)))
    hole = LinkShape(is_blackhole=True)
    assert harness.handle(Begun()) == [Shape(1, "relay-us", hole), Shape(1, "us-0", hole)]
    assert harness.scheduler.injections[1].targets == ("relay-us",), "its worker goes on"
    assert harness.after(3.0) == [Shape(1, "relay-us", CLEAR), Shape(1, "us-0", CLEAR), Finish()]


def test_region_with_a_dead_relay_loses_its_direct_links() -> None:
    harness = Harness({"at": 0.0, "kind": "cut", "region": "us", "seconds": 3.0})
    harness.handle(Seen((BROKER, BEHIND)))
    assert harness.handle(Begun()) == [Shape(1, "us-0", LinkShape(is_blackhole=True))]
    assert harness.scheduler.injections[1].targets == ("us-0",)


def test_a_worker_that_is_cut_off_reaches_neither_its_relay_nor_the_broker() -> None:
    harness = Harness({"at": 0.0, "kind": "refuse", "process": "us-0", "seconds": 3.0}, {"at": 1.0, "kind": "reset"})
    harness.handle(Seen((BEHIND,)))
    shut = LinkShape(is_refusing=True)
    assert harness.handle(Begun()) == [Shape(1, "us-0", shut), Shape(1, link_to_relay("us-0"), shut)]
    assert harness.after(1.0) == [Reset(2, "us-0"), Reset(2, link_to_relay("us-0"))]
    assert harness.after(2.0) == [Shape(1, "us-0", CLEAR), Shape(1, link_to_relay("us-0"), CLEAR), Finish()]


def test_only_a_relay_loses_its_disk() -> None:
    harness = Harness({"at": 0.0, "kind": "disk-lost"}, {"at": 1.0, "kind": "disk-lost"})
    harness.handle(Seen((*PROCESSES, RELAY)))
    assert harness.handle(Begun()) == [LoseDisk(1, RELAY)]
    harness.handle(Seen(PROCESSES))
    harness.after(1.0)
    assert harness.scheduler.injections[2].failure == GONE
