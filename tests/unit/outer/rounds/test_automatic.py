"""The automatic interval, outer step and grace window, as a round records them. Steps take 0.1 s and 100 tokens."""

import pytest

from isles.brokers.core.status import make_sync_info
from isles.outer.merge.nesterov import residual_share
from isles.outer.rounds.events import LeaseGranted, Listed, Merge, Merged, PayloadScreened
from isles.outer.rounds.merge_record import merge_record_error
from isles.outer.rounds.state_machine import RoundStateMachine
from isles.proto.messages import Committed, SyncCosts
from isles.proto.rules.automatic import AUTOMATIC, FIXED_BY
from isles.proto.rules.sizing import bits_of
from isles.proto.run.features import AUTO_CODEC, AUTO_OUTER_STEP, STEP_SCALING, merge_features
from isles.proto.run.record import Budget, RunRecord, SyncSettings

SYNC = SyncSettings()


def measured(upload, download=0.0, round_trip=0.0):
    """Return the costs that a worker reports for these transfer times of each of four small fragments."""
    up, down = max(0.0, upload - round_trip), download
    return SyncCosts(
        round_trip_seconds=round_trip,
        upload_seconds=upload,
        download_seconds=download,
        link_seconds=4 * max(up, down),
        payload_seconds=2 * up + down,
    )


FAR = measured(0.75, round_trip=0.75)
LARGE = {"round_trip_seconds": 0.75, "round_trips": 3, "link_seconds": 0.0, "payload_seconds": 0.0}
"""Payloads that wait for a grant and a fetch, on a fast link."""
SLOW_STEPS = {"step_seconds": 2, "costs": FAR}


@pytest.fixture
def start(make_harness):
    def make(tokens=10**9, sync=SYNC, features=tuple(FIXED_BY), **options):
        harness = make_harness(has_lease=False)
        harness.rounds = RoundStateMachine(
            0, sync, Budget(tokens=tokens), features=merge_features(features), list_seconds=1e6, **options
        )
        harness.handle(LeaseGranted(1))
        return harness

    return make


@pytest.fixture
def choose(start, make_learner, make_contribution):
    def close_round(steps=10_000, progress=0.5, count=4, every=(), last=(), **options):
        names, tokens = [f"l{number}" for number in range(count)], 100 * steps * count
        learners = [make_learner(name, steps=1, **dict(every)) for name in names]
        learners[-1] = learners[-1].changed(**dict(last))
        harness, rows = start(tokens, **options), list(map(make_contribution, names))
        harness.deliver_listing(rows, learners, tokens_total=round(progress * tokens))
        harness.pass_screen(*rows)
        record = harness.one(Merge).plan.recipe
        assert merge_record_error(record, harness.rounds.sync) is None
        return record

    return close_round


def commit(harness, rows, learners, seconds=0.0):
    harness.handle(Merged(harness.merge_all(rows, learners), harness.blobs))
    harness.clock.advance(seconds)
    harness.handle(Committed(fragment=0, version=1))


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ({"progress": 0}, (5, "schedule")),
        ({"progress": 0.16}, (20, "schedule")),
        ({"steps": 10**6}, (48, "schedule")),
        ({"steps": 30}, (3, "budget")),
        ({"steps": 3}, (1, "budget")),
        ({"every": {"costs": SyncCosts(cycle_seconds=0.2)}}, (67, "overhead")),
        ({"every": {"costs": SyncCosts(cycle_seconds=0.2)}, "progress": 0}, (34, "overhead")),
        ({"every": {"costs": SyncCosts(cycle_seconds=0.2)}, "steps": 1200}, (30, "overhead")),
        ({"every": {"costs": SyncCosts(cycle_seconds=0.45)}, "steps": 1200}, (45, "overhead")),
        ({"last": {"costs": FAR}, "progress": 0}, (30, "link")),
        ({"last": {"costs": measured(0.75, 2, round_trip=0.75)}}, (100, "link")),
        ({"last": {"costs": measured(1.5, 0.75).changed(**LARGE)}, "progress": 0}, (60, "link")),
        ({"every": {"costs": FAR}, "last": {"step_seconds": 0.05}}, (60, "link")),
        ({"every": SLOW_STEPS, "last": {"costs": measured(99)}, "progress": 0}, (25, "link")),
        ({"every": SLOW_STEPS, "last": {"costs": measured(99)}, "count": 2}, (248, "link")),
        ({"steps": 1, "progress": 1600}, (20, "schedule")),
        ({"every": {"costs": measured(99)}}, (500, "link")),
        ({"every": {"costs": SyncCosts(cycle_bytes=10**7)}, "bandwidth_mbit": 0.7}, (1258, "cap")),
        ({"every": {"costs": FAR, "step_seconds": 1e-320}}, (500, "link")),
    ],
)
def test_the_interval_follows_its_tightest_limit(choose, situation, expected):
    record = choose(**situation)
    assert (record.interval_steps, record.interval_limit) == expected


@pytest.mark.parametrize("count", [2, 3, 8])
def test_a_slower_link_never_shortens_the_interval(choose, count):
    slower = [{"costs": measured(one, one)} for one in (1, 4, 9.9, 10.1, 30, 600)]
    intervals = [choose(count=count, every=SLOW_STEPS, last=one, progress=0).interval_steps for one in slower]
    assert intervals == sorted(intervals)
    assert intervals[-1] >= 25


def link(mbit, bits=1.35, round_trip=0.0):
    """Return the situation of a model of a million values in four fragments, measured with payloads of `bits`."""
    seconds = bits / 4 / mbit
    costs = measured(round_trip + seconds, seconds, round_trip)
    return {"every": {"costs": costs.changed(cycle_bytes=round(bits * 10**6 / 8))}, "num_model_values": 10**6}


@pytest.mark.parametrize("bits", [1.35, 3.07])
@pytest.mark.parametrize(
    ("mbit", "round_trip", "situation", "codec"),
    [
        (1000, 0, {}, "step0.5"),
        (1000, 0, {"steps": 600, "progress": 0}, "step0.9"),
        (1000, 0, {"steps": 60}, "step1.5"),
        (1000, 3, {"steps": 600}, "step0.5"),
        (0.9, 0, {}, "step1"),
        (0.1, 0, {}, "step1.5"),
        (1000, 0, {"bandwidth_mbit": 0.1}, "step1.5"),
        (1000, 0, {"bandwidth_mbit": 100}, "step0.5"),
        (1000, 0, {"is_buffers": True}, ""),
        (1000, 0, {"features": tuple(one for one in FIXED_BY if one != AUTO_CODEC)}, ""),
    ],
)
def test_the_codec_follows_the_run_and_the_link(choose, bits, mbit, round_trip, situation, codec):
    assert choose(**{"progress": 0.9} | link(mbit, bits, round_trip) | situation).codec == codec


def test_an_unmeasured_link_gets_the_fewest_bits(choose):
    assert choose().codec == "step1.5"


@pytest.mark.long
@pytest.mark.parametrize("steps", [50, 150, 300, 600, 1000, 3000])
def test_a_run_stays_within_a_hundredth_of_the_bytes_of_data_parallel(choose, steps):
    done = bits = 0
    while done < steps:
        record = choose(steps=steps, progress=done / steps, **link(1000))
        done, bits = done + record.interval_steps, bits + bits_of(record.codec)
    assert 32 / 200 < bits / done < 32 / 100


def test_a_record_with_a_codec_that_the_run_cannot_choose_is_refused(choose):
    assert "codec 'int4'" in merge_record_error(choose().changed(codec="int4"), SYNC)
    assert "codec 'step1'" in merge_record_error(choose(features=()).changed(codec="step1"), SYNC)


def test_a_slow_outer_lengthens_the_interval(start, rows, learners):
    harness = start()
    commit(harness, rows, learners, seconds=2)
    record = harness.merge_all(rows, learners, version=1).recipe
    assert (record.interval_steps, record.interval_limit) == (25, "outer")
    successor = start()
    successor.deliver_listing(rows, learners, 2, recipe=record)
    successor.pass_screen(*rows)
    assert successor.one(Merge).plan.recipe.interval_steps == 25


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ({}, ("whitened", 0.6, 0.7)),
        ({"count": 8}, ("whitened", 0.6, 0.7)),
        ({"count": 2}, ("whitened", 0.4243, 0.7)),
        ({"count": 1}, ("mean", 1.0, 0.0)),
        ({"steps": 80}, ("rda", 1.0, 0.25)),
        ({"sync": SyncSettings(interval_steps=400), "features": (AUTO_OUTER_STEP,)}, ("whitened", 1.0, 0.4)),
        ({"features": AUTOMATIC}, ("whitened", 0.6, 0.7)),
        ({"steps": 5, "features": AUTOMATIC}, ("rda", 1.0, 0.05)),
        ({"features": ()}, ("rda", None, None)),
        ({"is_buffers": True}, ("rda", 1.0, None)),
    ],
)
def test_the_outer_step_follows_the_rounds_and_the_learners(choose, situation, expected):
    record = choose(**situation)
    assert (record.merge_rule, record.learning_rate, record.momentum) == expected


@pytest.mark.parametrize(
    ("version", "last_rule", "norms", "rule"),
    [
        (0, None, (0.01, 0.03, 0.05), "rda"),
        (0, None, (0.03, 0.05, 0.06), "whitened"),
        (2, "rda", (0.01, 0.01, 0.01), "rda"),
        (4, "rda", (0.01, 0.01, 0.01), "whitened"),
        (5, "whitened", (1e-6, 1e-6, 1e-6), "whitened"),
        (49, "rda", (1e-6, 1e-6, 1e-6), "rda"),
        (50, "rda", (1e-6, 1e-6, 1e-6), "whitened"),
    ],
)
def test_whitening_begins_once_the_weights_have_moved(start, choose, rows, learners, version, last_rule, norms, rule):
    harness, last = start(num_values=100), last_rule and choose().changed(merge_rule=last_rule)
    harness.deliver_listing(rows, learners, version, recipe=last)
    for row, norm in zip(rows, norms, strict=True):
        harness.handle(PayloadScreened(row.id, norm=norm))
    record = harness.one(Merge).plan.recipe
    assert (record.merge_rule, record.momentum) == (rule, 0.7)
    assert merge_record_error(record, SYNC) is None


@pytest.mark.parametrize(
    ("situation", "share"),
    [
        ({}, 0.5),
        ({"steps": 180}, 0.5),
        ({"steps": 150}, 1),
        ({"count": 1}, 1),
        ({"is_buffers": True}, 1),
    ],
    ids=["long", "36 rounds", "30 rounds", "one worker", "buffers"],
)
def test_the_whole_residual_stays_where_learners_cannot_correct_the_error(choose, situation, share):
    assert residual_share(choose(features=AUTOMATIC, **situation)) == share


def test_the_status_shows_the_choices_of_a_round_that_keeps_the_whole_residual(choose, make_head):
    run = RunRecord.model_construct(sync=SYNC, features=AUTOMATIC)
    head = make_head(1, recipe=choose(steps=150, features=AUTOMATIC))
    assert make_sync_info(run, [head]).outer_momentum == 0.45


@pytest.mark.parametrize(("steps", "rule"), [(80, "whitened"), (79, "rda")])
def test_a_round_with_over_an_eighth_of_the_run_is_not_whitened(start, rows, learners, steps, rule):
    harness = start(100 * steps * len(learners), features=AUTOMATIC)  # each contribution has ten steps
    record = harness.merge_all(rows, learners, version=3).recipe
    assert (record.merge_rule, record.momentum) == (rule, 0.25 if rule == "whitened" else 0.05)


@pytest.mark.parametrize(
    ("last_rule", "seconds", "rule"),
    [
        ("whitened", 9.9, "whitened"),
        ("whitened", 10.1, "rda"),
        ("rda", 10.1 / 2.2, "rda"),
        ("rda", 9.9 / 3, "whitened"),
    ],
    ids=["quick", "slow", "quicker only without whitening", "quick again"],
)
def test_a_round_is_not_whitened_if_that_would_leave_no_time_for_ten_rounds(
    start, choose, rows, learners, last_rule, seconds, rule
):
    harness = start(100 * 1000 * len(learners), features=AUTOMATIC)  # the steps take 100 s
    commit(harness, rows, learners, seconds)
    harness.deliver_listing(rows, learners, 2, recipe=choose().changed(merge_rule=last_rule))
    harness.pass_screen(*rows)
    assert harness.one(Merge).plan.recipe.merge_rule == rule


def list_waiting_first(harness, rows, learners):
    harness.handle(Listed(harness.make_listing(rows, learners, 2).changed(rounds_wanted=10, waits_first=True)))
    harness.pass_screen(*rows)


@pytest.mark.parametrize(
    ("steps", "scale_max", "rule"), [(100, 1, "whitened"), (79, 1, "rda"), (100, 50, "mean")], ids=str
)
def test_a_slow_outer_whitens_for_learners_that_wait_first(start, rows, learners, steps, scale_max, rule):
    harness = start(100 * steps * len(learners), features=AUTOMATIC)
    commit(harness, rows, learners, seconds=60)
    list_waiting_first(harness, rows, [one.changed(scale_max=scale_max) for one in learners])
    record = harness.one(Merge).plan.recipe
    assert (record.merge_rule, record.interval_steps) == (rule, steps // 10)


@pytest.mark.parametrize(("steps", "seconds"), [(1, 0.5 + 20 * 0.1), (0, 0.5)], ids=["training", "still joining"])
def test_a_round_gives_learners_that_wait_first_the_time_for_an_interval(start, rows, learners, steps, seconds):
    harness = start(100 * 200 * len(learners))
    listed = [one.changed(tokens_per_second=1000, steps=steps, tokens=100 * steps) for one in learners]
    list_waiting_first(harness, rows[:1], listed)
    assert harness.timer_at - harness.clock.now() == pytest.approx(seconds)


def test_that_window_covers_the_merges_and_is_recorded(start, rows, learners):
    harness = start(100 * 200 * len(learners))
    commit(harness, rows, learners, seconds=3)
    list_waiting_first(harness, rows, [one.changed(tokens_per_second=1000) for one in learners])
    assert harness.one(Merge).plan.recipe.grace_seconds == pytest.approx(0.5 + 20 * 0.1 + 3)


def test_a_run_divides_its_budget_by_speed(choose):
    fleet = {"count": 2, "every": {"costs": measured(99)}, "last": {"step_seconds": 0.4}}
    assert choose(steps=500, **fleet).interval_steps == 80


def test_a_fixed_run_records_no_choice_and_refuses_a_whitened_record(choose):
    record = choose(features=(), every={"costs": FAR})
    assert not {"momentum", "interval_steps", "interval_limit"} & record.model_dump(exclude_defaults=True).keys()
    assert "uses rule 'whitened'" in merge_record_error(record.changed(merge_rule="whitened"), SYNC)


@pytest.mark.parametrize(
    ("fields", "seconds"),
    [
        ({"step_seconds": 0.001}, 0.104),
        ({"step_seconds": 0.001, "costs": FAR}, 1.604),
        ({"step_seconds": 30.0, "costs": measured(40)}, 200.1),
        ({"step_seconds": 30.0, "is_draining": True}, 10.0),
    ],
)
def test_a_round_waits_for_a_step_and_an_upload(start, rows, learners, fields, seconds):
    harness = start()
    harness.deliver_listing(rows[:1], [one.changed(**fields) for one in learners])
    harness.pass_screen(rows[0])
    assert harness.timer_at - harness.clock.now() == pytest.approx(seconds)
    harness.wait(0.99 * seconds)
    assert not harness.has(Merge)
    harness.wait(0.02 * seconds)
    assert harness.has(Merge)


@pytest.mark.parametrize("count", [1, 3])
def test_the_cap_spaces_out_partial_and_full_rounds(start, rows, learners, count):
    harness, learners = start(bandwidth_mbit=1.0), [one.changed(costs=SyncCosts(cycle_bytes=10**6)) for one in learners]
    commit(harness, rows, learners)
    harness.deliver_listing(rows[:count], learners, version=1)
    harness.pass_screen(*rows[:count])
    assert not harness.has(Merge)
    assert harness.timer_at - harness.clock.now() == pytest.approx(8)
    harness.wait(8)
    assert harness.has(Merge)


def test_a_learner_that_leaves_does_not_wait_for_the_cap(start, rows, learners):
    harness, learners = start(bandwidth_mbit=1.0), [one.changed(costs=SyncCosts(cycle_bytes=10**6)) for one in learners]
    commit(harness, rows, learners)
    learners[0] = learners[0].changed(is_draining=True)
    assert len(harness.merge_all(rows, learners, version=1).contributions) == 3


@pytest.mark.parametrize(("count", "scale_max", "gain"), [(1, 100, 1), (2, 100, 1.2), (8, 20, 1.2), (30, 20, 1.8)])
def test_deltas_at_a_low_rate_are_not_lengthened_twice(choose, count, scale_max, gain):
    record = choose(count=count, every={"scale_max": scale_max}, features=AUTOMATIC)
    assert (record.merge_rule, record.learning_rate / (1 - record.momentum)) == ("mean", pytest.approx(gain))


@pytest.mark.parametrize(
    ("count", "scale_max", "is_scaled"), [(4, 1, True), (8, 13, True), (48, 20, True), (4, 100, False)]
)
def test_other_rates_and_unscaled_runs_keep_the_usual_outer_step(choose, count, scale_max, is_scaled):
    features = tuple(feature for feature in AUTOMATIC if is_scaled or feature != STEP_SCALING)
    record = choose(count=count, every={"scale_max": scale_max}, features=features)
    assert (record.merge_rule, record.learning_rate, record.momentum) == ("whitened", 0.6, 0.7)


@pytest.mark.parametrize(("site", "rate"), [({}, 0.3146), ({"site_weight": 1.0}, 0.6)])
def test_slow_learners_hardly_raise_the_outer_gain(choose, site, rate):
    fleet = {"every": {"tokens_per_second": 20, **site}, "last": {"tokens_per_second": 1000}}
    assert choose(**fleet).learning_rate == rate


def test_a_learner_that_does_nearly_all_the_work_follows_its_own_loop(choose):
    fleet = {"every": {"tokens_per_second": 1000}, "last": {"tokens_per_second": 50, "step_seconds": 2}}
    record = choose(count=2, **fleet)
    assert (record.merge_rule, record.learning_rate, record.momentum) == ("mean", 1.05, 0)
