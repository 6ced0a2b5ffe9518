"""Buffers of every type pass between a GPU and the vectors bit for bit."""

import math

import torch
from torch import nn

from isles.proto.run.manifest import Manifest
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe


def flatten(device):
    model = nn.Linear(2, 2)
    model.register_buffer("seeds", torch.randint(2**62, (5,)))
    model.register_buffer("kept", torch.rand(8, 8) < 0.5)
    model.register_buffer("mask", torch.randint(2, (8, 8)).bfloat16().log().t())
    model.register_buffer("limit", torch.tensor([-math.inf, torch.rand(())]))
    model.register_buffer("mean", torch.rand(3))
    tensors = describe(model.to(device))
    return model, FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 1))


def test_buffers_are_written_and_read_exactly():
    (host, host_flat), (model, flat) = flatten("cpu"), flatten("cuda")
    flat.scatter(1, host_flat.gather(1))
    assert torch.equal(flat.gather(1), host_flat.gather(1))
    for name, values in host.named_buffers():
        assert torch.equal(model.get_buffer(name).cpu(), values), name
