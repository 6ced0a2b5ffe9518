"""The merge rules under `sync.bounded_influence`."""

import numpy as np
import pytest

from isles.outer.merge.backends import open_backend
from isles.outer.merge.nesterov import FragmentState
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.merge.rules import start_merge
from isles.proto.codec import encode
from isles.proto.run.record import SyncSettings
from tests.support.kernels import KINDS, compiled, draw, merge_record_of, merged, slices_of

SLICES = slices_of(7, 2000, 1, 960)
SIZE = SLICES[-1].stop
SPANS = [slice(one.start, one.stop) for one in SLICES]
RULES = pytest.mark.parametrize("rule", ["mean", "rda"])


def merge(deltas, rule, slices=SLICES):
    sync = SyncSettings(merge_rule=rule, bounded_influence=True)
    record = merge_record_of(len(deltas), sync)
    equal = tuple(one.changed(weight=1.0, clip=1.0) for one in record.ingredients)
    accumulator = start_merge(record.changed(ingredients=equal), slices, sync)
    accumulator.add(*(np.asarray(delta, np.float32) for delta in deltas))
    return accumulator.result()


def test_each_delta_counts_with_the_median_norm_of_its_tensor():
    deltas = [[1, 0, 0, 5], [0, 2, 0, 4], [0, 900, 900, 0]]
    assert merge(deltas, "mean", slices_of(2, 2)) == pytest.approx([2 / 3, 4 / 3, 5 / 3, 10 / 3])
    assert merge(deltas, "rda", slices_of(2, 2)) == pytest.approx(np.array([2, 4, 5, 10]) / 5**0.5)


@RULES
@pytest.mark.parametrize("num_honest", [1, 2, 7])
@pytest.mark.parametrize("span", SPANS)
def test_no_tensor_moves_further_than_an_honest_delta(rule, num_honest, span):
    honest, hostile = [draw("gaussian", SIZE, seed) for seed in range(num_honest)], np.zeros(SIZE)
    hostile[span] = 1e6
    result = merge([*honest, hostile], rule)
    assert merge([*honest, hostile * 2.0**20], rule).tobytes() == result.tobytes()
    for one in SPANS:
        assert np.linalg.norm(result[one]) <= 1.00001 * max(np.linalg.norm(delta[one]) for delta in honest)


@RULES
def test_a_tensor_unchanged_by_the_majority_does_not_move(rule):
    assert not merge([np.zeros(SIZE), np.zeros(SIZE), np.ones(SIZE)], rule).any()


@pytest.mark.long
@RULES
@pytest.mark.parametrize("kind", KINDS)
def test_both_backends_give_the_same_version(rule, kind):
    sync, state = SyncSettings(merge_rule=rule, bounded_influence=True), FragmentState(draw("gaussian", SIZE))
    payloads = [encode("step1.5", draw(kind, SIZE, seed)) for seed in range(4)]
    expected = merged(NumpyBackend(SLICES, sync), sync, state, payloads)
    assert isinstance(expected, tuple)
    with compiled():
        assert merged(open_backend(SLICES, sync), sync, state, payloads) == expected
