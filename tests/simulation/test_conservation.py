"""Test that the small simulator conserves work under faults and detects mutations.

A failure names its seed; `make_simulator(seed).run()` replays it exactly.
"""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from isles.ops.simulation.mutations import FULL_SIMULATOR_MUTATIONS, MUTATIONS, without, without_leases
from isles.proto.run_record import ApplyRule
from support.small_simulator import InvariantError, SmallSimulator

RULES: tuple[ApplyRule, ...] = ("rebase", "overwrite", "blend", "hybrid")
SEEDS_PER_BLOCK = 10
BLOCKS = 8
LONG_BLOCKS = 12
SOME_SEEDS = 25
SEEDS_PER_MUTATION = 400
"""Every mutation is detected within this many seeds, most within ten."""
LATE_SEEDS = {"permanent-row": 34}
"""Mutation -> first seed that detects it, which is tried first."""


def make_simulator(seed: int) -> SmallSimulator:
    return SmallSimulator(seed, RULES[seed % 4], num_learners=2 + seed % 2, num_fragments=1 + seed // 4 % 2)


@pytest.mark.parametrize("block", range(BLOCKS))
def test_every_piece_of_accepted_work_counts_exactly_once(block: int) -> None:
    for seed in range(block * SEEDS_PER_BLOCK, (block + 1) * SEEDS_PER_BLOCK):
        make_simulator(seed).run()


@pytest.mark.long
@pytest.mark.parametrize("block", range(BLOCKS, BLOCKS + LONG_BLOCKS))
def test_it_does_under_hundreds_of_schedules(block: int) -> None:
    for seed in range(block * SEEDS_PER_BLOCK, (block + 1) * SEEDS_PER_BLOCK):
        make_simulator(seed).run()


def test_a_seed_replays_exactly() -> None:
    first, second = make_simulator(7), make_simulator(7)
    first.run()
    second.run()
    assert first.invariants.heads == second.invariants.heads
    assert first.invariants.merged == second.invariants.merged
    assert first.now == second.now


@pytest.mark.long
def test_outers_that_crash_recover_from_checkpoints_and_recipes() -> None:
    simulators = [make_simulator(seed) for seed in range(SOME_SEEDS)]
    for each in simulators:
        each.run()
    assert sum(each.invariants.num_checkpoints for each in simulators) > 5
    assert sum(each.num_recomputed for each in simulators) > 5


def run_seeds(seeds: Iterable[int]) -> None:
    for seed in seeds:
        make_simulator(seed).run()


@pytest.mark.long
def test_commits_are_safe_without_leases_which_only_save_work(monkeypatch: pytest.MonkeyPatch) -> None:
    without_leases(monkeypatch.setattr)
    run_seeds(range(SOME_SEEDS))


@pytest.mark.timeout(400)  # some rules matter in only one seed out of a hundred
@pytest.mark.parametrize("rule", sorted(MUTATIONS.keys() - FULL_SIMULATOR_MUTATIONS))
def test_the_law_breaks_without_a_rule(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("support.small_simulator.TURNS_FAULT_FREE_MAX", 200)
    with without(rule), pytest.raises((InvariantError, AssertionError, KeyError)):
        run_seeds((LATE_SEEDS.get(rule, 0), *range(SEEDS_PER_MUTATION)))
