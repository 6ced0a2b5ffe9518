"""The books balance under every schedule of faults, and each rule that makes them balance is needed.

A failing seed prints itself; `World(seed, rule).run()` replays it exactly.
"""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from isles.ops.simulation.mutations import MUTATIONS, OF_DISK_AND_LINKS, without, without_leases
from isles.proto.run_record import ApplyRule
from support.small_simulator import LawBrokenError, World

RULES: tuple[ApplyRule, ...] = ("rebase", "overwrite", "blend", "hybrid")
SEEDS_PER_BLOCK = 10
BLOCKS = 8
LONG_BLOCKS = 22
SOME_SEEDS = 25
SEEDS_PER_MUTATION = 400
"""Within so many seeds every missing rule shows; most do within ten."""
LATE_SEEDS = {"permanent-row": 34}
"""Missing rule -> the first seed in which it shows, to be tried first."""


def world(seed: int) -> World:
    return World(seed, RULES[seed % 4], num_learners=2 + seed % 2, num_fragments=1 + seed // 4 % 2)


@pytest.mark.parametrize("block", range(BLOCKS))
def test_every_piece_of_accepted_work_counts_exactly_once(block: int) -> None:
    for seed in range(block * SEEDS_PER_BLOCK, (block + 1) * SEEDS_PER_BLOCK):
        world(seed).run()


@pytest.mark.long
@pytest.mark.parametrize("block", range(BLOCKS, BLOCKS + LONG_BLOCKS))
def test_it_does_under_hundreds_of_schedules(block: int) -> None:
    for seed in range(block * SEEDS_PER_BLOCK, (block + 1) * SEEDS_PER_BLOCK):
        world(seed).run()


def test_a_seed_replays_exactly() -> None:
    first, second = world(7), world(7)
    first.run()
    second.run()
    assert first.laws.heads == second.laws.heads
    assert first.laws.merged == second.laws.merged
    assert first.now == second.now


@pytest.mark.long
def test_outers_that_crash_recover_from_checkpoints_and_recipes() -> None:
    worlds = [world(seed) for seed in range(SOME_SEEDS)]
    for each in worlds:
        each.run()
    assert sum(each.laws.num_checkpoints for each in worlds) > 5
    assert sum(each.num_remade for each in worlds) > 5


def run_seeds(seeds: Iterable[int]) -> None:
    for seed in seeds:
        world(seed).run()


@pytest.mark.long
def test_commits_are_safe_without_leases_which_only_save_work(monkeypatch: pytest.MonkeyPatch) -> None:
    without_leases(monkeypatch.setattr)
    run_seeds(range(SOME_SEEDS))


@pytest.mark.timeout(400)  # what a rule is for may come up in one world of a hundred
@pytest.mark.parametrize("rule", sorted(MUTATIONS.keys() - OF_DISK_AND_LINKS))
def test_the_law_breaks_without_a_rule(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("support.small_simulator.TURNS_CALM_MAX", 200)
    with without(rule), pytest.raises((LawBrokenError, AssertionError, KeyError)):
        run_seeds((LATE_SEEDS.get(rule, 0), *range(SEEDS_PER_MUTATION)))
