"""H follows the summed work of all fragments, on a virtual clock. Steps take 0.1 s."""

import pytest

from isles.outer.rounds.events import LeaseGranted, LeaseLost, Merged
from isles.outer.rounds.load import OuterLoad
from isles.outer.rounds.state_machine import RoundStateMachine
from isles.proto.messages import Committed, SyncCosts
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import merge_features
from isles.proto.run.record import Budget, Rollback, SyncSettings
from isles.workers.learner.sync.costs import CostMeter

FEATURES = merge_features(AUTOMATIC)
EMBEDDING = [73] + [1] * 23
MODELS = [[24] * 4, [4] * 24, [1] * 96, EMBEDDING]
"""Each has 96 values, which take 12 s."""
SECONDS_PER_VALUE = 0.125


@pytest.fixture
def make_outer(make_harness):
    def make(sizes, num_outers=1, num_merges=1, **options):
        load, sync, harnesses = OuterLoad(sizes, num_merges), SyncSettings(num_fragments=len(sizes)), []
        for fragment in range(len(sizes)):
            harness = make_harness(has_lease=False)
            harness.rounds = RoundStateMachine(
                fragment, sync, Budget(tokens=10**9), features=FEATURES, load=load, **options
            )
            harness.handle(LeaseGranted(1))
            if fragment % num_outers:
                harness.handle(LeaseLost())
            else:
                harnesses.append(harness)
        return harnesses

    return make


@pytest.fixture
def choose_after_burst(make_outer, rows, learners):
    def choose(sizes, num_outers=1, num_merges=1, cold_seconds=0):
        """Close a round of every fragment at once, work off the queue, and return the next choice."""
        harnesses, lanes = make_outer(sizes, num_outers, num_merges), [cold_seconds] * num_merges
        for harness in harnesses:
            harness.handle(Merged(harness.merge_all(rows, learners), harness.blobs))
            lanes.sort()
            lanes[0] += SECONDS_PER_VALUE * sizes[harness.rounds.fragment]
            harness.clock.advance(lanes[0])
        for harness in sorted(harnesses, key=lambda harness: harness.clock.now()):
            harness.handle(Committed(fragment=harness.rounds.fragment, version=1))
        record = harnesses[0].merge_all(rows, learners, version=1).recipe
        assert record.interval_limit == "outer"
        return record.interval_steps

    return choose


@pytest.mark.parametrize("sizes", MODELS)
@pytest.mark.parametrize(("num_outers", "num_merges"), [(1, 1), (2, 1), (1, 4), (2, 2)])
def test_outers_and_merges_share_the_work_of_all_fragments(choose_after_burst, sizes, num_outers, num_merges):
    expected = {1: 150, 2: 75, 4: 38}[num_outers * num_merges]
    if sizes is EMBEDDING:  # whose own merge takes 91.25 steps
        expected = {(1, 1): 150, (2, 1): 132}.get((num_outers, num_merges), 115)
    assert choose_after_burst(sizes, num_outers, num_merges) == expected


def test_a_commit_that_waited_for_an_outage_is_no_work():
    load = OuterLoad([1])
    load.leased.add(0)
    load.outage_at = 179
    load.record(0, 0, 180)
    assert load.cycle_seconds is None
    load.record(0, 181, 183)
    assert load.cycle_seconds == 2


def test_a_cold_merge_and_the_queue_behind_it_barely_count(choose_after_burst):
    assert choose_after_burst([4] * 24, cold_seconds=600) == 169


@pytest.mark.parametrize("sizes", MODELS)
@pytest.mark.parametrize("num_learners", [1, 2, 16])
def test_a_link_carries_each_fragment_once(make_outer, make_learner, make_contribution, sizes, num_learners):
    meter, now = CostMeter(sizes, shares_cpu=False), 0
    for fragment, size in enumerate(sizes):
        now += SECONDS_PER_VALUE * size
        meter.start("download", 0, fragment, num_round_trips=0)
        meter.stop("download", now, fragment)
    names = [f"l{number}" for number in range(num_learners)]
    learners = [make_learner(name, costs=meter.report()) for name in names]
    record = make_outer(sizes)[0].merge_all(list(map(make_contribution, names)), learners).recipe
    assert (record.interval_steps, record.interval_limit) == (150, "link")


@pytest.mark.parametrize(
    ("step_seconds", "base_version", "interval"),
    [(0.1, 4, 150), (0, 5, 240), (0.1, 3, 240)],
    ids=["up to date", "loading", "behind"],
)
def test_a_joiner_lengthens_the_interval_but_an_embedding_does_not(
    make_outer, make_learner, make_contribution, step_seconds, base_version, interval
):
    costs = SyncCosts(upload_seconds=9, download_seconds=9, link_seconds=12, payload_seconds=27)
    learners = [make_learner("a", costs=costs), make_learner("b", step_seconds=step_seconds)]
    rows = [make_contribution("a", base_version=5), make_contribution("b", base_version=base_version)]
    assert make_outer(EMBEDDING)[0].merge_all(rows, learners, version=5).recipe.interval_steps == interval


@pytest.mark.parametrize(("count", "millions", "interval"), [(4, 100, 50), (16, 100, 50), (16, 1100, 200)])
def test_more_fragments_do_not_let_one_slow_link_lengthen_the_interval(
    make_outer, make_learner, make_contribution, count, millions, interval
):
    links = {"a": 1, "b": 1, "c": 999}
    learners = [make_learner(name, step_seconds=1, costs=SyncCosts(link_seconds=one)) for name, one in links.items()]
    outer = make_outer([1] * count, num_model_values=millions * 10**6)[0]
    assert outer.merge_all(list(map(make_contribution, links)), learners).recipe.interval_steps == interval


def test_a_learner_that_is_behind_is_noticed_after_a_rollback(make_outer, make_learner, make_contribution):
    rollback = Rollback(versions=(10,) * 4, at_round=40, to_round=0, tokens_undone=0, rounds_undone=40, unix=0)
    rows, learners = [make_contribution("a", base_version=13)], [make_learner("a", costs=SyncCosts(link_seconds=12))]
    outer = make_outer([24] * 4, rollback=rollback)[0]
    assert outer.merge_all(rows, learners, version=15).recipe.interval_steps == 240
