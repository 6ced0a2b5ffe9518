"""Which rollback points are kept."""

import math
from itertools import pairwise

import pytest

from isles.brokers.core.rollback_points import NUM_POINTS, Point, thinned
from isles.proto.messages import VersionInfo
from isles.proto.run_record import Rollback, RunRecord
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


@pytest.mark.parametrize("num_points", [3, NUM_POINTS, 10])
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


def test_an_undo_revives_the_rounds_that_were_abandoned():
    assert [number for number in range(12) if record((6, 2)).is_undone(number)] == [3, 4, 5]
    assert [number for number in range(12) if record((6, 2), (9, 5)).is_undone(number)] == [6, 7, 8]
