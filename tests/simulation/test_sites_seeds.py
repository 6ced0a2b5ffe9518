"""The invariants hold for sites of unequal size, and catch a broker or an outer that ignores them."""

import pytest

from isles.brokers.core.sites import Sites
from isles.ops.simulation.nodes.learner import LearnerActor
from isles.ops.simulation.simulator import Simulator
from isles.ops.simulation.sites_scenario import is_sites_seed
from isles.outer.rounds import site_weights

SEED = 27


@pytest.mark.long
def test_learners_wait_for_the_sites_and_count_by_their_sizes(monkeypatch):
    tick, waited = LearnerActor.tick, set()

    def watch(self, now):
        waited.update([self.learner] * self.awaits_sites)
        tick(self, now)

    monkeypatch.setattr(LearnerActor, "tick", watch)
    simulator = Simulator(SEED)
    assert "three sites" in str(simulator.scenario)
    assert not simulator.run().fault
    assert waited
    assert simulator.invariants.sites.has_seen_retirement


@pytest.mark.long
def test_a_site_that_left_for_good_and_still_counts_is_caught(monkeypatch):
    monkeypatch.setattr(Sites, "retired", {})
    assert "has left still counts" in Simulator(SEED).run().fault


def test_a_start_without_the_sites_is_caught(monkeypatch):
    monkeypatch.setattr(Sites, "num_awaited", 0)
    assert "before enough sites had joined" in Simulator(SEED).run().fault


@pytest.mark.long
def test_a_weight_for_each_worker_of_a_site_is_caught(monkeypatch):
    def undivided(present, contributions):
        return {info.learner: info.site_weight for info in present}

    monkeypatch.setattr(site_weights, "_divide_within_sites", undivided)
    seeds = filter(is_sites_seed, range(200))  # not every history merges two workers of one site together
    assert any("counts for more than its size" in Simulator(seed).run().fault for seed in seeds)
