"""Deltas count for their tokens, although step scaling's factor falls when four of six learners begin to straggle."""

import pytest

from isles.outer.rounds.load import OuterLoad
from isles.outer.rounds.recorder import ClosedRound, RoundRecorder
from isles.outer.screening.outliers import OutlierDecision
from isles.outer.weights import normalise_weights
from isles.proto.messages import Averages
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.run.features import merge_features
from isles.proto.run.record import Budget, SyncSettings

NEAR, FAR = ("a", "b"), ("c", "d", "e", "f")


@pytest.fixture
def merge(make_learner, make_contribution, make_head):
    sizes = {"load": OuterLoad([1]), "num_values": 1, "num_model_values": 1}
    recorder = RoundRecorder(sync=SyncSettings(), features=merge_features(AUTOMATIC), **sizes)

    def parts(version, bases, stragglers=FAR, scale_max=100, clips=()):
        """Return the part of each learner's delta in the outer gradient."""
        fields = {"steps": 1, "tokens": 100, "scale_max": scale_max}
        rows = {name: make_contribution(name).changed(base_version=base) for name, base in bases.items()}
        closed = ClosedRound(
            head=make_head(version),
            contributions=list(rows.values()),
            norms={one.id: 1.0 for one in rows.values()},
            decision=OutlierDecision(clips={rows[name].id: clip for name, clip in clips}),
            learners=[make_learner(name, is_straggler=name in stragglers, **fields) for name in NEAR + FAR],
            budget=Budget(tokens=10**9),
            rounds_wanted=0,
            waits_first=False,
            averages=Averages(),
        )
        inputs = recorder.record(closed).ingredients
        shares = normalise_weights([one.weight for one in inputs])
        return pytest.approx([share * one.factor for share, one in zip(shares, inputs, strict=True)])

    return parts


def test_each_delta_is_divided_by_the_factor_that_it_was_trained_with(merge):
    assert merge(0, dict.fromkeys(NEAR + FAR, 0), stragglers=()) == 6 * [1 / 6]
    assert merge(1, {"a": 1, "b": 1}) == [1 / 6, 1 / 6]
    assert merge(2, {"a": 2, "b": 2, "c": 1}) == [1 / 2, 1 / 2, 1 / 6]
    assert merge(3, {"a": 3, "b": 3, "c": 3}) == [1 / 2, 1 / 2, 1 / 2]


@pytest.mark.parametrize(("scale_max", "part"), [(20, 1 / 6), (19, 1 / 2), (1, 1 / 2)])
def test_a_first_round_is_shortened_too_but_only_at_a_low_rate(merge, scale_max, part):
    assert merge(0, {"a": 0, "b": 0}, scale_max=scale_max) == [part, part]


def test_a_clipped_delta_is_not_shortened_twice(merge):
    assert merge(0, {"a": 0, "b": 0}, clips=[("a", 0.5), ("b", 0.1)]) == [1 / 6, 0.05]


def test_a_new_outer_changes_no_delta(merge):
    assert merge(7, {"a": 7, "b": 7}) == [1 / 2, 1 / 2]
