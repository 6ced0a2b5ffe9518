"""The grace window and the weights of unequal learners. A batch has 100 tokens, and takes the fastest learner 0.1 s."""

import pytest

from isles.outer.rounds.automatic import JITTER_SECONDS, IntervalRule, RunMeasurements
from isles.outer.rounds.events import LeaseGranted, Listed, Merge, PayloadScreened
from isles.outer.rounds.state_machine import RoundStateMachine
from isles.outer.rounds.step_rule import OuterStepRule
from isles.proto.rules.automatic import AUTOMATIC, without_fixed
from isles.proto.run.features import PRIVATE_SITES, merge_features
from isles.proto.run.record import Budget, SyncSettings

FAST, SLOW, ACCUMULATING = (0.1, 1), (1.0, 1), (0.8, 8)
"""The seconds and the batches of a step."""
SLOW_MAJORITY = FAST, SLOW, SLOW


@pytest.fixture
def merge(make_harness, make_learner, make_contribution):
    def close_round(fleet, last=None, *, report=(), more_features=(), waits_first=False, **settings):
        """Return the record of 8 s of everyone's work. `report` changes the last learner's heartbeat."""
        rows, learners = [], []
        for number, (seconds, batches) in enumerate(fleet):
            steps = max(1, round(8 / seconds))
            work, rate = {"steps": steps, "tokens": 100 * batches * steps}, 100 * batches / seconds
            rows.append(make_contribution(f"l{number}", base_version=1, seconds=steps * seconds, **work))
            learners.append(make_learner(f"l{number}", step_seconds=seconds, tokens_per_second=rate, **work))
        learners[-1] = learners[-1].changed(**dict(report))
        harness, features = make_harness(has_lease=False), (*without_fixed(AUTOMATIC, settings), *more_features)
        harness.rounds = RoundStateMachine(
            0, SyncSettings(**settings), Budget(tokens=10**9), features=merge_features(features)
        )
        harness.handle(LeaseGranted(1))
        harness.handle(Listed(harness.make_listing(rows, learners, 1, recipe=last).changed(waits_first=waits_first)))
        harness.pass_screen(*rows)
        return harness.one(Merge).plan.recipe

    return close_round


def window(record):
    return pytest.approx(record.grace_seconds - JITTER_SECONDS)


def weights(record):
    return pytest.approx([one.weight for one in record.ingredients])


@pytest.mark.parametrize(
    ("fleet", "seconds"),
    [
        (SLOW_MAJORITY, 0.4),
        ((FAST, (0.11, 1), (0.12, 1)), 0.44),
        ((FAST, FAST, (0.3, 8)), 1.2),
        ((FAST, FAST, (1000, 10**5)), 1.6),
    ],
    ids=["slow majority", "similar", "long steps", "endless steps"],
)
def test_the_window_counts_the_steps_of_the_highest_throughput(merge, fleet, seconds):
    assert window(merge(fleet)) == seconds


@pytest.mark.parametrize("rate", [950, 1000, 1050])
def test_noise_does_not_decide_between_equal_throughputs(merge, rate):
    assert window(merge((FAST, ACCUMULATING), report={"tokens_per_second": rate})) == 4 * 0.45


@pytest.mark.parametrize(("interval", "seconds"), [(8, 0.4), (48, 1.2), (500, 4.0)])
def test_slower_learners_get_up_to_a_quarter_of_the_interval(merge, interval, seconds):
    assert window(merge(SLOW_MAJORITY, merge(SLOW_MAJORITY).changed(interval_steps=interval))) == seconds


@pytest.mark.parametrize("rate", [200, 10**8], ids=["measured rate", "derived rate"])
def test_a_false_report_of_a_quick_step_does_not_shorten_the_window(merge, rate):
    fleet = SLOW, SLOW, (0.5, 1)
    assert window(merge(fleet, merge(fleet), report={"step_seconds": 1e-6, "tokens_per_second": rate})) == 2.0


@pytest.mark.parametrize("report", [{"is_live": False}, {"is_draining": True}, {"is_straggler": True}], ids=str)
def test_a_fast_learner_that_rounds_do_not_await_sets_no_pace(merge, report):
    assert window(merge((SLOW, SLOW, FAST), report=report)) == 4.0


@pytest.mark.parametrize(
    "run",
    [
        {"waits_first": True},
        {"bounded_influence": True},
        {"more_features": (PRIVATE_SITES,)},
        {"has_dynamic_interval": True},
        {"sync_requests": False},
        {"outer_learning_rate": 0.7},
    ],
    ids=str,
)
def test_other_runs_count_the_steps_of_the_median(merge, run):
    assert window(merge(SLOW_MAJORITY, **run)) == 4.0


@pytest.mark.parametrize("features", [(), (PRIVATE_SITES,)], ids=["shared data", "sites without sizes"])
def test_equal_tokens_have_equal_weights_whatever_the_batch(merge, features):
    assert weights(merge((FAST, ACCUMULATING), more_features=features)) == [8000, 8000]


def test_screening_caps_the_tokens_of_a_site_without_a_size(merge):
    assert weights(merge((FAST, FAST, (0.1, 100)), more_features=(PRIVATE_SITES,))) == [8000, 8000, 4 * 8000]


@pytest.fixture
def run_steps(make_learner, make_head):
    def count(fleet, tokens, site_weight=0, **settings):
        """Return the outer's count of the quickest learner's steps, as the interval of a run with one round."""
        learners = [
            make_learner(f"l{number}", steps=1, tokens=100 * batches, step_seconds=seconds, site_weight=site_weight)
            for number, (seconds, batches) in enumerate(fleet)
        ]
        run = SyncSettings(**settings), Budget(tokens=tokens), make_head(0), (), learners
        return IntervalRule(RunMeasurements(*run, waits_first=True, rounds_wanted=1)).choose()[0]

    return count


@pytest.mark.parametrize("site_weight", [0, 0.2], ids=["shared data", "weighted sites"])
@pytest.mark.parametrize(
    "fleet",
    [[(1, 1)] * 5, [(1, 8)] * 2 + [(2, 1)] * 3, [(1, 1)] * 2 + [(8, 8)] * 3],
    ids=["equal", "quick large batches", "slow large batches"],
)
def test_the_length_of_a_run_counts_the_batch_of_each_learner(run_steps, fleet, site_weight):
    tokens = sum(400 // seconds * 100 * batches for seconds, batches in fleet)
    assert run_steps(fleet, tokens, site_weight) == 400


@pytest.mark.parametrize("fleet", [[FAST], [FAST, FAST], [FAST, ACCUMULATING]], ids=["one", "two", "unequal"])
def test_a_learner_without_a_step_time_counts_as_a_typical_one(run_steps, fleet):
    assert run_steps([*fleet, (0, 8)], (len(fleet) + 1) * 400 * 100) == 400


def test_a_dynamic_interval_does_not_count_a_slow_large_batch_at_full_speed(run_steps):
    assert run_steps([FAST] * 3 + [ACCUMULATING], 4 * 400 * 100, has_dynamic_interval=True) == 400


def test_the_false_batch_of_a_rejected_learner_does_not_shorten_the_run(make_harness, make_learner, make_contribution):
    def choices(tokens):
        rows = list(map(make_contribution, "abcd"))
        learners = [make_learner(name, steps=1, tokens=tokens if name == "d" else 100) for name in "abcd"]
        harness, budget = make_harness(has_lease=False), Budget(tokens=800_000)
        harness.rounds = RoundStateMachine(0, SyncSettings(), budget, features=merge_features(AUTOMATIC))
        harness.handle(LeaseGranted(1))
        harness.deliver_listing(rows, learners, tokens_total=400_000)
        for row, norm in zip(rows, (1, 1, 1, 1000), strict=True):
            harness.handle(PayloadScreened(row.id, norm=norm))
        harness.wait(1)
        record = harness.one(Merge).plan.recipe
        return len(record.ingredients), record.interval_steps, record.momentum

    assert choices(100_000) == choices(100) == (3, 16, 0.7)


def test_with_bounded_influence_a_false_batch_does_not_shorten_the_run(run_steps):
    assert run_steps([FAST, FAST, (0.001, 1000)], 3 * 400 * 100, bounded_influence=True) == 400


@pytest.mark.parametrize("run", [{"preset": "decoupled"}, {"merge_rule": "mean"}, {"bounded_influence": True}], ids=str)
def test_other_runs_keep_the_weights_of_the_paper(merge, run):
    assert weights(merge((FAST, ACCUMULATING, ACCUMULATING), **run)) == [8000 * 100, 8000 * 800, 8000 * 800]


@pytest.mark.parametrize("earlier", [{}, {"merge_rule": "mean"}], ids=["after tokens", "after the paper's weights"])
def test_the_cap_compares_weights_of_one_kind(merge, earlier):
    last, fleet = merge([FAST] * 5, **earlier), (FAST, (0.1, 100))
    assert weights(merge(fleet, last)) == [8000, 4 * 8000]
    assert weights(merge(fleet, last, merge_rule="mean")) == [8000 * 100, 4 * 8000 * 100]


@pytest.mark.parametrize(("batches", "tokens"), [(1, 100_000), (8, 280_000)])
def test_the_choices_are_the_same_in_a_round_that_the_slow_learners_miss(
    make_learner, make_contribution, make_head, batches, tokens
):
    rows = [make_contribution("fast", steps=40, tokens=4000)]
    learners = [make_learner("fast", steps=40, tokens=4000)]
    for name in "abcdefg":
        work = {"steps": 2, "tokens": 200 * batches}
        rows.append(make_contribution(name, **work))
        learners.append(make_learner(name, step_seconds=2.0, tokens_per_second=50 * batches, **work))
    run = SyncSettings(), Budget(tokens=tokens), make_head(9, tokens_total=tokens // 2)
    full, partial = (RunMeasurements(*run, merged, learners) for merged in (rows, rows[:1]))
    assert IntervalRule(full).choose() == IntervalRule(partial).choose() == (10, "schedule")
    facts = [OuterStepRule(one).facts(40, merge_features(AUTOMATIC)) for one in (full, partial)]
    assert facts[0] == facts[1]
    assert facts[1].merge_rule == "whitened"


def test_a_last_round_does_not_wait_for_a_drained_learner_and_merges_the_same(make_harness, rows, learners):
    waiting, prompt = make_harness(), make_harness()
    for harness in (waiting, prompt):
        last = learners[2].changed(is_draining=True, is_drained=harness is prompt)
        harness.deliver_listing(rows[:2], [*learners[:2], last])
        harness.pass_screen(*rows[:2])
    assert (waiting.state, prompt.state) == ("grace", "merging")
    waiting.wait(waiting.grace_seconds)
    assert prompt.one(Merge).plan.recipe == waiting.one(Merge).plan.recipe.changed(waited_seconds=0.0)
