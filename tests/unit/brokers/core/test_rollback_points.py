"""Which rollback points are kept."""

import math
import statistics
from itertools import pairwise

import pytest

from isles.brokers.core.rollback_points import NUM_POINTS, Point, thinned
from isles.proto.messages import BestValidation, VersionInfo
from isles.proto.run.record import Rollback, RunRecord
from support.broker_harness import blob_of

POINT_BYTES = 10


def point(number):
    blob = blob_of(number.to_bytes(POINT_BYTES))
    info = VersionInfo(fragment=0, version=number, parameters_digest=blob.digest, parameters=blob)
    return Point(round=number, checkpoints=(info,))


def record(*jumps):
    rollbacks = [
        Rollback(versions=(at,), at_round=at, to_round=to, tokens_undone=0, rounds_undone=at - to, unix=0)
        for at, to in jumps
    ]
    return RunRecord.model_construct(rollbacks=tuple(rollbacks))


@pytest.mark.parametrize("num_points", [3, 5, NUM_POINTS])
@pytest.mark.parametrize("period", [1, 1600])
def test_points_cover_all_ages_of_a_long_run(num_points, period):
    points, run = [], record()
    for count in range(1, 500):
        points = thinned([*points, point(count * period)], run, num_points, math.inf)
        ages = [count + 1 - number / period for number in (0, *(kept.round for kept in points))]
        assert (len(points), ages[-1]) == (min(count, num_points), 1)
        assert max(older / newer for older, newer in pairwise(ages)) <= max(2, ages[0] ** (2 / num_points))


@pytest.mark.parametrize(
    ("num_max", "num_fitting", "kept"),
    [(3, 9, [10, 20, 40, 50]), (0, 9, [40]), (5, 3, [10, 20, 50]), (5, 1, [50]), (5, 0, [])],
)
def test_abandoned_points_go_first_and_only_space_displaces_the_undo_point(num_max, num_fitting, kept):
    points = [point(number) for number in (10, 20, 30, 40, 50)]
    assert [found.round for found in thinned(points, record((41, 20)), num_max, num_fitting * POINT_BYTES)] == kept


def best_at(number):
    return BestValidation(loss=1, round=number, tokens=0, versions={0: number})


@pytest.mark.long
@pytest.mark.parametrize("best", [None, best_at(100)])
def test_going_back_typically_loses_less_than_the_spike_went_unnoticed(best):
    hour, points, lost = 3, [], {1: [], 8: [], 60: []}
    for now in range(1, 336 * hour):
        points = thinned([*points, point(now)], record(), NUM_POINTS, math.inf, best)
        for delay in lost if now > 228 * hour else ():
            spike = now - delay * hour
            lost[delay].append(spike - max((kept.round for kept in points if kept.round < spike), default=0))
    assert all(statistics.median(losses) <= delay * hour for delay, losses in lost.items())


@pytest.mark.parametrize(
    ("num_max", "num_fitting", "kept"), [(1, 9, [30, 990]), (5, 2, [30, 990]), (5, 1, [990]), (0, 9, [])]
)
def test_the_point_before_the_best_loss_goes_only_if_no_older_point_fits(num_max, num_fitting, kept):
    points = []
    for number in range(10, 1000, 10):
        best = best_at(min(number - 5, 35))
        points = thinned([*points, point(number)], record(), num_max, num_fitting * POINT_BYTES, best)
    assert [found.round for found in points] == kept


def test_an_undo_revives_the_rounds_that_were_abandoned():
    assert [number for number in range(12) if record((6, 2)).is_undone(number)] == [3, 4, 5]
    assert [number for number in range(12) if record((6, 2), (9, 5)).is_undone(number)] == [6, 7, 8]
