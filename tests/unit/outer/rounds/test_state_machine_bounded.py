"""Rounds under `sync.bounded_influence`."""

import pytest

from isles.outer.rounds.events import Merge, PayloadScreened
from isles.outer.weights import normalise_weights

NAMES = "abcdefgh"


@pytest.fixture
def harness(make_harness):
    return make_harness(bounded_influence=True)


@pytest.fixture
def learners(make_learner):
    return [make_learner(name) for name in NAMES]


@pytest.fixture
def rows(make_contribution):
    return [make_contribution(name) for name in NAMES]


@pytest.fixture
def record_of(make_harness):
    def run(rows, learners, norm=1.0, previous=None):
        harness = make_harness(bounded_influence=True)
        head = {}
        if previous is not None:  # as the broker sends it
            stored, count = previous.changed(ingredients=()), len(previous.ingredients)
            head = {"version": 1, "recipe": stored, "num_participants": count, "tokens_total": 2000}
        harness.deliver_listing(rows, learners, **head)
        for row in rows:
            harness.handle(PayloadScreened(row.id, norm=norm))
        if not harness.has(Merge):
            harness.wait(harness.grace_seconds)
        return harness.one(Merge).plan.recipe

    return run


def test_a_round_waits_for_a_majority(harness, rows, learners):
    harness.deliver_listing(rows[:4], learners)
    harness.pass_screen(*rows[:4])
    harness.wait(3600)
    assert not harness.has(Merge)
    harness.deliver_listing(rows[:5], learners)
    harness.pass_screen(rows[4])
    harness.wait(harness.grace_seconds)
    assert harness.one(Merge).plan.recipe.fraction == 5 / 8


def test_a_majority_that_is_lost_during_the_grace_window_makes_no_version(harness, rows, learners):
    harness.deliver_listing(rows[:5], learners)
    harness.pass_screen(*rows[:5])
    harness.notify(rows[:1], learners)
    harness.wait(harness.grace_seconds)
    assert not harness.has(Merge)


def test_merging_pauses_below_three_learners_and_names_the_setting(harness, rows, learners):
    harness.deliver_listing(rows[:2], learners[:2])
    harness.pass_screen(*rows[:2])
    assert not harness.has(Merge)
    [missing] = [one for one in harness.logged if one.event == "learners.missing"]
    assert "2 of 3 required workers are live (sync.bounded_influence)" in missing.fields["text"]


@pytest.mark.parametrize(("num_merged", "num_live"), [(2, 3), (5, 8), (8, 8)])
def test_false_tokens_gain_no_weight_and_little_budget(record_of, rows, learners, num_merged, num_live):
    rows[0], learners[0] = rows[0].changed(tokens=100_000), learners[0].changed(tokens_per_second=1e5)
    record = record_of(rows[:num_merged], learners[:num_live])
    assert normalise_weights([one.weight for one in record.ingredients]) == (1 / num_merged,) * num_merged
    assert [one.tokens for one in record.ingredients] == [1250] + [1000] * (num_merged - 1)
    assert record.fraction == num_merged / num_live


def test_a_false_rate_does_not_shrink_the_steps_of_the_others(record_of, rows, learners):
    learners[7] = learners[7].changed(tokens_per_second=1e9)
    assert record_of(rows[:7], learners).fraction == 7 / 8


def test_a_learner_that_stays_behind_alone_gets_less_than_two_shares_in_all(record_of, rows, learners):
    record = record_of(rows, learners)
    leaving = [one.changed(is_draining=True, is_live=one.learner == "a") for one in learners]
    fractions = []
    for _ in range(20):
        record = record_of([rows[0].changed(tokens=3000)], leaving, norm=8.0, previous=record)
        assert (record.ingredients[0].clip, record.ingredients[0].tokens) == (1 / 8, 2000)
        fractions.append(record.fraction)
    assert fractions[0] == 1 / 8
    assert sum(fractions) < 2 / 8
