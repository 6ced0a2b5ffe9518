"""Shard geometry and the combination of the ranks' reports, without any process group."""

from itertools import product

import pytest
import torch
from torch.distributed.tensor.placement_types import Partial, Replicate, Shard, _StridedShard

from isles.proto.errors import ManifestError
from isles.proto.run.manifest import TensorSpec
from isles.workers.learner.distributed.layout import Layout, RankReport
from isles.workers.learner.tensors.dtensors import cut, shard_box
from isles.workers.learner.tensors.inspection import values_digest


def chunk(tensor, count, index, dim=0):
    return [*tensor.chunk(count, dim), *[tensor.narrow(dim, 0, 0)] * count][index]


@pytest.mark.parametrize("rows", [1, 2, 5, 7, 10, 12])
def test_boxes_equal_the_chunks_of_torch(rows):
    whole = torch.arange(rows * 3).view(rows, 3)
    for first, second in product(range(3), range(2)):
        for placements, expected in [
            ((Replicate(), Shard(0)), chunk(whole, 2, second)),
            ((Shard(0), Shard(1)), chunk(chunk(whole, 3, first), 2, second, 1)),
            ((Shard(0), Shard(0)), chunk(chunk(whole, 3, first), 2, second)),
            ((_StridedShard(0, split_factor=2), Shard(0)), chunk(chunk(whole, 2, second), 3, first)),
        ]:
            found = cut(whole, shard_box(whole.shape, placements, (3, 2), (first, second)))
            assert torch.equal(found, expected)
            assert values_digest(found) == values_digest(expected.clone())


@pytest.mark.parametrize("placement", [Partial(), _StridedShard(0, split_factor=2)])
def test_a_part_that_is_no_box_is_refused(placement):
    assert shard_box((8,), [placement], (2,), (0,)) is None


def report(rank, name, box=(0, 4)):
    tensors = {"specs": [TensorSpec(name, (4,), "float32", "parameter")], "boxes": {name: [box]}}
    place = {"rank": rank, "linked": [rank], "data_index": 0, "num_data_ranks": 1}
    return RankReport(learner="", aliases={}, fingerprints={}, **tensors, **place)


def test_stages_count_a_batch_once_even_if_one_reports_nothing():
    layout = Layout([report(rank, name) for rank, name in enumerate("abab")])
    assert layout.data_ranks == [0, 0, 1, 1]
    assert layout.count_tokens([5, 5, 0, 7]) == 12


def test_stages_need_equal_numbers_of_replicas():
    with pytest.raises(ManifestError, match=r"\[2, 1\] data parallel ranks"):
        Layout([report(rank, name) for rank, name in enumerate("aba")])


@pytest.mark.parametrize("second", [(0, 2), (0, 4), (3, 4)])
def test_parts_must_cover_the_tensor_once(second):
    with pytest.raises(ManifestError, match="do not form one tensor"):
        Layout([report(0, "a", (0, 2)), report(1, "a", second)])
