"""The gain, as the rounds of one fragment record them. The usual step has rate 0.6 and momentum 0.7."""

from itertools import pairwise

import numpy as np
import pytest

from isles.outer.merge.nesterov import residual_share
from isles.outer.rounds.events import LeaseGranted, Merge, Merged, NewBlobs, PayloadScreened
from isles.outer.rounds.gain import Evidence, next_gain
from isles.outer.rounds.momentum_history import Cosines
from isles.outer.rounds.state_machine import RoundStateMachine
from isles.outer.screening.sketch import MOMENTUM_SKETCH_VALUES, momentum_sketch
from isles.proto.messages import Committed
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import AUTO_INTERVAL, merge_features
from isles.proto.run.record import Budget, SyncSettings

TOKENS = 10**9
SIZE = 40_000
DIRECTION = np.random.default_rng(0).standard_normal(SIZE, np.float32)


def persistent(version):
    return DIRECTION


def oscillating(version):
    return DIRECTION * (1, 1, -1, -1)[version % 4]


def noise(version):
    return np.random.default_rng(1 + version).standard_normal(SIZE, np.float32)


class Fragment:
    """Commits versions through a state machine, and keeps their head and momentum as a store does."""

    def __init__(self, harness, learners, rows, sync, features):
        self.harness, self.learners, self.rows, self.sync, self.features = harness, learners, rows, sync, features
        self.version, self.recipe, self.momentum = 0, None, np.zeros(SIZE, np.float32)
        self.norms = {}
        self.restart()

    def restart(self):
        self.harness.rounds = RoundStateMachine(
            0, self.sync, Budget(tokens=TOKENS), features=merge_features(self.features), list_seconds=1e6
        )
        self.harness.handle(LeaseGranted(1))

    def plan(self, progress=0.3, rows=None):
        rows = rows or self.rows
        head = {"recipe": self.recipe, "tokens_total": round(progress * TOKENS), "parameters_digest": self.digest}
        self.harness.deliver_listing(rows, self.learners, self.version, **head)
        for row in rows:
            self.harness.handle(PayloadScreened(row.id, norm=self.norms.get(row.id.learner, 1.0)))
        if not self.harness.has(Merge):
            self.harness.wait(100)
        return self.harness.one(Merge).plan

    @property
    def digest(self):
        return f"{self.version:064x}"

    def commit(self, gradient, progress=0.3, rows=None):
        plan = self.plan(progress, [one.changed(base_version=self.version) for one in rows or self.rows])
        self.version, self.recipe = self.version + 1, plan.recipe
        self.momentum = (plan.recipe.momentum or 0) ** plan.recipe.fraction * self.momentum
        self.momentum += plan.recipe.fraction * gradient
        blobs = NewBlobs(self.digest, self.digest, self.harness.blobs.update)
        self.harness.handle(Merged(plan, blobs, momentum_sketch(self.momentum)))
        self.harness.handle(Committed(fragment=0, version=self.version))
        return self.recipe

    def lengthen_rounds(self, steps=120):
        """Leave the run fewer than ten rounds."""
        self.rows = [one.changed(steps=steps, tokens=TOKENS) for one in self.rows]

    def run(self, gradient_at, num_rounds, progress=0.3):
        return [self.commit(gradient_at(self.version), progress) for _ in range(num_rounds)]


@pytest.fixture
def start(make_harness, make_learner, make_contribution):
    def make(count=4, scale_max=1.0, features=AUTOMATIC, **settings):
        names = [f"l{number}" for number in range(count)]
        learners = [make_learner(name, steps=1, tokens=100, scale_max=scale_max) for name in names]
        rows = list(map(make_contribution, names))
        return Fragment(make_harness(has_lease=False), learners, rows, SyncSettings(**settings), features)

    return make


def factors(recipe):
    return recipe.brake, recipe.boost


def gain_of(recipe):
    return pytest.approx(recipe.learning_rate / (1 - recipe.momentum), abs=0.01)


def test_unrelated_gradients_keep_the_usual_rate(start):
    assert {(one.learning_rate, *factors(one)) for one in start().run(noise, 30)} == {(0.6, 1, 1)}


def test_an_oscillation_is_braked_at_once_and_released_slowly(start):
    fragment = start()
    braked = fragment.run(oscillating, 5)[-1]
    assert (braked.learning_rate, *factors(braked)) == (0.24, 0.4, 1)
    brakes = [one.brake for one in fragment.run(noise, 40)]
    assert max(after / before for before, after in pairwise(brakes)) < 1.05
    assert brakes[-1] == 1


def test_two_learners_are_braked_to_the_same_gain(start):
    assert gain_of(start(count=2).run(oscillating, 8)[-1]) == 0.8


def test_a_run_of_few_rounds_is_braked_only_to_the_inverse_of_its_first_gain(start):
    fragment = start()
    fragment.lengthen_rounds()
    assert gain_of(fragment.run(oscillating, 8)[-1]) == 0.95


def test_a_persistent_direction_is_boosted_until_it_ends(start):
    fragment = start()
    recipes = fragment.run(persistent, 11)
    assert [one.boost for one in recipes] == [1] * 6 + [1.162, 1.35, 1.569, 1.823, 2]
    assert (recipes[-1].learning_rate, recipes[-1].momentum) == (1.2, 0.7)
    assert factors(fragment.run(noise, 12)[-1]) == (1, 1)


@pytest.mark.parametrize(("steps", "rises"), [(48, False), (60, True)])
@pytest.mark.parametrize("far", [None, 0.02])
def test_long_rounds_need_to_keep_their_direction_only_for_two(steps, rises, far):
    seen = Evidence(Cosines(0.3, far), steps, progress=0.3, first_gain=2, is_dominated=False)
    assert (next_gain(2, seen) > 2) == rises


@pytest.mark.parametrize(("steps", "share", "boost"), [(3, 0.3, 1), (10, 0.3, 2), (3, 3, 2)])
def test_short_rounds_need_more_persistence_than_the_inner_momentum_gives(start, steps, share, boost):
    fragment = start()
    fragment.rows = [one.changed(steps=steps) for one in fragment.rows]
    assert fragment.run(lambda version: noise(version) + share * DIRECTION, 20)[-1].boost == boost


def test_one_short_round_leaves_the_boost_as_it_is(start):
    fragment = start()
    fragment.run(lambda version: noise(version) + 0.3 * DIRECTION, 20)
    fragment.rows = [one.changed(steps=1) for one in fragment.rows]
    assert fragment.commit(DIRECTION, progress=0.6).boost == 2


def test_a_run_with_few_rounds_is_boosted_sooner_and_through_its_momentum(start):
    fragment = start()
    fragment.lengthen_rounds()
    recipes = fragment.run(persistent, 6)
    assert list(map(gain_of, recipes)) == [1.05] * 3 + [2, 3.64, 4]
    assert [one.learning_rate for one in recipes] == [1] * 4 + [1.3485, 1.4142]
    last = fragment.run(noise, 12)[-1]
    assert (last.learning_rate, last.momentum) == (1, 0.5)


@pytest.mark.parametrize(("gradient_at", "gain"), [(noise, 2), (persistent, 4)])
def test_a_longer_interval_leaves_the_gain_as_it_is(start, gradient_at, gain):
    fragment = start()
    assert gain_of(fragment.run(gradient_at, 11)[-1]) == gain
    fragment.lengthen_rounds()
    assert [gain_of(one) for one in fragment.run(gradient_at, 5, progress=0.6)] == [gain] * 5


@pytest.mark.parametrize(("steps", "first_gain", "rises"), [(20, 1.5, True), (10, 1.5, False), (20, 2, False)])
def test_only_few_rounds_that_are_not_short_are_boosted_on_weak_evidence(steps, first_gain, rises):
    seen = Evidence(Cosines(0.06, 0.06), steps, progress=0.3, first_gain=first_gain, is_dominated=False)
    assert (next_gain(2, seen) > 2) == rises


@pytest.mark.parametrize("steps", [20, 100])
@pytest.mark.parametrize("first_gain", [1.5, 2])
def test_a_slow_oscillation_ends_the_boost_although_neighbouring_rounds_agree(steps, first_gain):
    """As in a recommender whose versions arrive a round late."""
    seen = Evidence(Cosines(0.45, -0.2), steps, progress=0.3, first_gain=first_gain, is_dominated=False)
    assert next_gain(4, seen) == 2


def test_a_step_that_is_too_short_keeps_the_whole_residual(start):
    fragment = start(scale_max=4)  # step scaling leaves no room for a boost
    assert residual_share(fragment.run(noise, 8)[-1]) == 0.5
    assert residual_share(fragment.run(persistent, 10)[-1]) == 1
    assert residual_share(start().run(persistent, 10)[-1]) == 0.5  # the boost can do it


@pytest.mark.parametrize("progress", [0.05, 0.6])
def test_the_boost_does_not_rise_early_or_late_in_a_run(start, progress):
    assert start().run(persistent, 12, progress)[-1].boost == 1


@pytest.mark.parametrize(
    ("fleet", "boost"),
    [
        ({"count": 16}, 2),
        ({"count": 2}, 1.414),  # a gain of 2, as for the sum of both deltas
        ({"count": 4, "scale_max": 1.6}, 1.25),
        ({"count": 4, "scale_max": 4}, 1),
        ({"count": 8, "scale_max": 2000}, 1),  # the rate of DPO
        ({"count": 4, "scale_max": 0}, 1),  # not reported yet
        ({"count": 8, "bounded_influence": True}, 1),
    ],
)
def test_the_boost_moves_no_further_than_one_machine(start, fleet, boost):
    assert start(**fleet).run(persistent, 12)[-1].boost == boost


@pytest.mark.parametrize("is_bounded", [False, True])
def test_a_mean_that_persists_is_added_without_a_boost_or_bounded_influence(start, is_bounded):
    first, *_, boosted = start(count=8, bounded_influence=is_bounded).run(persistent, 12)
    assert (first.alignment_min > 0) != is_bounded
    assert boosted.alignment_min == 0


@pytest.mark.parametrize(("steps", "least"), [(2, 0.7), (5, 0.7), (10, 0.525), (100, 0.368)])
def test_the_mean_of_longer_deltas_persists_at_a_lower_alignment(start, steps, least):
    fragment = start()
    fragment.rows = [one.changed(steps=steps) for one in fragment.rows]
    assert fragment.commit(DIRECTION).alignment_min == pytest.approx(least, abs=0.002)


@pytest.mark.parametrize(("steps", "cosine"), [(5, 0), (30, 0), (45, 0.4), (60, 0.8), (500, 0.8)])
def test_whitening_may_turn_longer_deltas_less_far(start, steps, cosine):
    fragment = start()
    fragment.rows = [one.changed(steps=steps) for one in fragment.rows]
    assert fragment.commit(DIRECTION).cosine_min == cosine


@pytest.mark.parametrize("first_norm", [1.0, 1e-6], ids=["whitened", "barely moved"])
def test_early_rounds_add_the_mean_only_if_all_were_whitened(start, first_norm):
    fragment = start()
    fragment.norms = {one.learner: first_norm for one in fragment.learners}
    first = fragment.commit(DIRECTION, progress=0.01)
    fragment.norms = {}
    early, later = (fragment.commit(DIRECTION, progress) for progress in (0.05, 0.15))
    assert (early.merge_rule, early.alignment_min > 0) == ("whitened", first_norm == 1)
    assert (first.merge_rule == "whitened") == (first_norm == 1)
    assert later.alignment_min > 0


@pytest.mark.parametrize(("norm", "boost"), [(1.9, 1.732), (2.1, 1)])
def test_a_delta_that_outweighs_all_others_gets_no_boost(start, norm, boost):
    fragment = start(count=3)
    fragment.norms["l0"] = norm
    assert fragment.run(persistent, 12)[-1].boost == boost


def test_the_boost_falls_in_the_round_in_which_learners_have_left(start):
    fragment = start()
    fragment.run(persistent, 11)
    del fragment.learners[3], fragment.rows[3]
    recipe = fragment.commit(DIRECTION)
    assert recipe.learning_rate / (1 - recipe.momentum) == pytest.approx(3, rel=0.01)
    del fragment.learners[1:], fragment.rows[1:]
    recipe = fragment.commit(DIRECTION)
    assert (recipe.learning_rate, *factors(recipe)) == (1, 1, 1)


@pytest.mark.parametrize("num_left", [1, 2])
@pytest.mark.parametrize(("gradient_at", "gain"), [(persistent, 4), (oscillating, 0.8)])
def test_late_rounds_with_fewer_learners_leave_the_gain_as_it_is(start, num_left, gradient_at, gain):
    fragment = start()
    fragment.run(gradient_at, 11)
    learners, rows = fragment.learners, fragment.rows
    fragment.learners, fragment.rows = learners[:num_left], rows[:num_left]
    assert gain_of(fragment.run(gradient_at, 2, progress=0.56)[-1]) == (min(gain, 2) if num_left == 2 else 1)
    fragment.learners, fragment.rows = learners, rows
    assert gain_of(fragment.commit(gradient_at(fragment.version), progress=0.6)) == gain


def test_a_stored_run_continues_from_its_two_factors(start):
    fragment = start()
    fragment.recipe = fragment.commit(DIRECTION).changed(boost=1.5)
    fragment.restart()
    assert [gain_of(one) for one in fragment.run(noise, 2, progress=0.6)] == [3, 3]


def test_the_last_work_of_learners_that_have_left_keeps_the_step_of_a_low_rate(start):
    fragment = start(scale_max=100)
    fragment.learners = [one.changed(is_live=False) for one in fragment.learners]
    recipe = fragment.commit(DIRECTION)
    assert (recipe.merge_rule, gain_of(recipe)) == ("mean", 1.2)


@pytest.mark.parametrize("gradient_at", [persistent, oscillating])
@pytest.mark.parametrize("fleet", [{"count": 1}, {"features": (AUTO_INTERVAL,)}])
def test_one_learner_and_a_fixed_step_get_no_factor(start, fleet, gradient_at):
    assert {factors(one) for one in start(**fleet).run(gradient_at, 12)} == {(1, 1)}


@pytest.mark.parametrize(("gradient_at", "num_rounds"), [(persistent, 7), (oscillating, 4)])
def test_a_new_outer_continues_from_the_recorded_factors(start, gradient_at, num_rounds):
    fragment = start()
    last = factors(fragment.run(gradient_at, num_rounds)[-1])
    fragment.restart()
    recipes = fragment.run(gradient_at, 7)
    assert {factors(one) for one in recipes[:3]} == {last} != {(1, 1)}
    assert factors(recipes[-1]) in ((1, pytest.approx(1.35)), (0.4, 1))


def test_a_rollback_forgets_the_factors_and_the_momenta(start):
    fragment = start()
    fragment.run(persistent, 10)
    fragment.version, fragment.recipe = fragment.version + 1, None
    assert [one.boost for one in fragment.run(persistent, 7)] == [1] * 6 + [1.162]


def test_a_version_that_was_not_committed_changes_no_factor(start):
    fragment = start()
    last = fragment.run(persistent, 7)[-1]
    fragment.harness.handle(Merged(fragment.plan(), fragment.harness.blobs, momentum_sketch(-fragment.momentum)))
    fragment.harness.handle(LeaseGranted(2))
    assert factors(fragment.plan().recipe) == factors(last)


def test_rounds_that_lack_learners_count_by_their_fraction(start):
    """Each half of the fleet has a gradient of its own, which would look persistent from round to round."""
    fragment = start()
    for number in range(40):
        half = fragment.rows[:2] if number % 2 else fragment.rows[2:]
        recipe = fragment.commit(noise(number) + (-1) ** number * DIRECTION / 2, rows=half)
        assert (recipe.fraction, *factors(recipe)) == (0.5, 1, 1)


@pytest.mark.parametrize("size", [10, MOMENTUM_SKETCH_VALUES + 1, 300_000])
def test_sketches_of_the_momentum_keep_inner_products(size):
    first, other = np.random.default_rng(0).standard_normal((2, size), np.float32)
    second = first + 3 * other
    sketches = [np.frombuffer(momentum_sketch(one), "<f4") for one in (first, second)]
    assert len(sketches[0]) == min(size, MOMENTUM_SKETCH_VALUES)
    assert sketches[0] @ sketches[1] == pytest.approx(first @ second, rel=0.1)


def test_a_momentum_that_overflows_has_no_sketch():
    assert momentum_sketch(np.full(10**6, 3e38, np.float32)) == momentum_sketch(None) == b""
