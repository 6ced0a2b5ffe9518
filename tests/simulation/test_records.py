"""Most seeds follow the rules of a new run, and the others cover fixed settings."""

import random

import pytest

from isles.ops.simulation.scenario import RULES, Scenario
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun


@pytest.fixture(scope="module")
def records():
    return [Scenario.draw(seed, random.Random(seed)).record for seed in range(200)]


def test_most_seeds_have_the_features_of_a_new_run(records):
    manifest = Manifest.build([TensorSpec("t", (1,), "float32", "parameter")], {}, 1)
    default = NewRun("main", SyncSettings(), Budget(tokens=1)).record(manifest)
    assert sum(set(one.features) >= set(default.features) for one in records) > len(records) / 2


@pytest.mark.parametrize("is_fixed", [False, True])
def test_fixed_and_automatic_seeds_cover_every_apply_rule(records, is_fixed):
    chosen = [one for one in records if set(one.features).isdisjoint(AUTOMATIC) == is_fixed]
    assert {one.sync.apply_rule for one in chosen} == set(RULES)
