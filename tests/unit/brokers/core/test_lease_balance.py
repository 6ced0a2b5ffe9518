"""Outers divide the fragments by size, and the division settles."""

import random

import pytest

from isles.brokers.core.lease_balance import IMBALANCE_MIN
from isles.brokers.core.leases import Leases
from isles.brokers.store.store import Store


class Fleet:
    def __init__(self, sizes):
        self.sizes = dict(enumerate(sizes))
        self.store = Store.in_memory()
        self.leases = Leases(self.store.index, lease_seconds=3.0, now=0.0)
        self.now = 0.0
        self.surplus = {}
        self.num_moves = 0

    def run(self, names, seconds):
        """Let each outer renew once a second, and return the fragments of each."""
        held = {}
        for _ in range(seconds):
            self.now += 1
            for name in names:
                wanted = tuple(one for one in self.sizes if one != self.surplus.get(name))
                self.num_moves += len(self.sizes) - len(wanted)
                with self.store.index.transaction():
                    wanted, self.surplus[name] = self.leases.share(wanted, (name, "1"), self.sizes, self.now)
                    held[name] = set(self.leases.grant(wanted, name, "1", self.now)[0])
        return held


def test_a_new_outer_gets_an_equal_share_with_the_fewest_moves():
    fleet = Fleet([100] * 12)
    assert len(fleet.run("a", 1)["a"]) == 12
    assert [len(one) for one in fleet.run("abc", 12).values()] == [4, 4, 4]
    assert fleet.num_moves == 8


def test_survivors_keep_their_fragments_and_divide_those_of_a_dead_outer():
    fleet = Fleet([100] * 12)
    before = fleet.run("abc", 12)
    after = fleet.run("ab", 3)
    assert [len(one) for one in after.values()] == [6, 6]
    assert all(before[name] < after[name] for name in "ab")


def test_a_large_fragment_counts_for_its_size():
    assert sorted(map(sorted, Fleet([300, 100, 100, 100]).run("ab", 8).values())) == [[0], [1, 2, 3]]


def test_a_broker_restart_moves_nothing():
    fleet = Fleet([100] * 6)
    before = fleet.run("abc", 8)
    fleet.leases = Leases(fleet.store.index, lease_seconds=3.0, now=fleet.now)
    assert fleet.run("cba", 8) == before


def test_an_outer_that_cannot_share_keeps_its_fragments_until_it_dies():
    fleet = Fleet([100] * 4)
    for _ in range(5):
        with fleet.store.index.transaction():
            assert len(fleet.leases.grant((0, 1, 2, 3), "old", "1", fleet.now)[0]) == 4
        assert fleet.run("a", 1) == {"a": set()}
    assert fleet.run("a", 2) == {"a": {0, 1, 2, 3}}


@pytest.mark.parametrize("seed", range(30))
def test_any_division_settles_with_one_holder_per_fragment(seed):
    rng = random.Random(seed)
    sizes = [rng.choice((1, 90, 100, 110, 400)) for _ in range(rng.randint(1, 12))]
    fleet = Fleet(sizes)
    for _ in range(3):
        names = rng.sample("abcde", rng.randint(1, 5))
        held = fleet.run(names, 20)
        num_moves = fleet.num_moves
        assert (fleet.run(names, 3), fleet.num_moves) == (held, num_moves)
        assert sorted(one for name in names for one in held[name]) == list(range(len(sizes)))
        loads = [sum(sizes[one] for one in held[name]) for name in names]
        assert max(loads) - min(loads) < IMBALANCE_MIN * max(sizes)
