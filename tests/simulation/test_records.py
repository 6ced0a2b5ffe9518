"""Most seeds follow the rules of a new run, and the others cover fixed settings and stored runs."""

import random

import pytest

from isles.ops.simulation.scenario import RULES, Scenario, is_stored_seed
from isles.proto.messages import PROTOCOL_MAJOR, PROTOCOL_MINOR
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import AUTO_OUTER_STEP
from isles.proto.run.manifest import Manifest, TensorSpec
from isles.proto.run.record import Budget, SyncSettings
from isles.workers.learner.comm.new_run import NewRun


@pytest.fixture(scope="module")
def records():
    return [Scenario.draw(seed, random.Random(seed)).record for seed in range(200)]


def switches(record):
    return frozenset(name for name, value in record if value is True)


def test_seeds_have_the_switches_of_a_new_run_and_most_have_its_features(records):
    manifest = Manifest.build([TensorSpec("t", (1,), "float32", "parameter")], {}, 1)
    protocol = PROTOCOL_MAJOR, PROTOCOL_MINOR
    default = NewRun("main", SyncSettings(), Budget(tokens=1), broker_protocol=protocol).record(manifest)
    new = {(switches(one), AUTO_OUTER_STEP in one.features) for one in records if not is_stored_seed(one.seed)}
    assert new == {(switches(default), True), (switches(default) - {"separates_decay"}, False)}
    assert sum(set(one.features) >= set(default.features) for one in records) > len(records) / 2


def test_some_seeds_have_the_switches_of_stored_runs(records):
    stored = [one for one in records if is_stored_seed(one.seed)]
    assert len(stored) < len(records) / 4
    assert set(map(switches, stored)) == {frozenset(), frozenset({"may_wait_first"})}


@pytest.mark.parametrize("is_fixed", [False, True])
def test_fixed_and_automatic_seeds_cover_every_apply_rule(records, is_fixed):
    chosen = [one for one in records if set(one.features).isdisjoint(AUTOMATIC) == is_fixed]
    assert {one.sync.apply_rule for one in chosen} == set(RULES)
