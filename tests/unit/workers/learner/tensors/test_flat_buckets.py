"""Splitting a fragment into buckets."""

import pytest
import torch
from torch import nn

from isles.proto.run.manifest import Manifest
from isles.proto.run.record import ApplyRule
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe

RULES: tuple[ApplyRule, ...] = ("rebase", "overwrite", "blend", "hybrid")


def make_model(dtype: torch.dtype) -> nn.Module:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3), nn.BatchNorm1d(3), nn.Linear(3, 2)).to(dtype)
    model.register_parameter("empty", nn.Parameter(torch.empty(0, dtype=dtype)))
    return model


def make_flat(model: nn.Module) -> FlatModel:
    tensors = describe(model)
    return FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 1))


@pytest.mark.parametrize("bucket_values", [1, 8, 30])
def test_buckets_hold_whole_tensors_and_cover_a_fragment(bucket_values: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("isles.workers.learner.tensors.flat.BUCKET_VALUES", bucket_values)
    model = make_model(torch.float32)
    flat, tensors = make_flat(model), describe(model)
    manifest = Manifest.build(tensors.specs, tensors.aliases, 1)
    for fragment, count in enumerate(flat.num_values):
        buckets = flat.buckets(fragment)
        ends = [0, *(bucket.values.stop for bucket in buckets)]
        assert [bucket.values.start for bucket in buckets] == ends[:-1]
        assert ends[-1] == count
        assert set(ends[1:]) <= {one.stop for one in manifest.slices(fragment)}
        assert all(bucket.values.stop - bucket.values.start >= bucket_values for bucket in buckets[:-1])
        found = torch.cat([flat.gather_bucket(bucket) for bucket in buckets])
        assert torch.equal(found, flat.gather(fragment))
