"""Muon on several ranks gives the result of one process, also across a checkpoint."""

import pytest
import torch
from integration.distributed.forms import device, whole
from torch import distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from isles.workers.learner.distributed.shard_files import _assemble, _pack_part
from isles.workers.learner.optimizers.state import load_state
from isles.workers.trainer.optim.muon import Muon, parameter_groups

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


class Net(nn.Module):
    """Has uneven shards, and an empty one under Muon (`shared_expert`) and under AdamW (`head`)."""

    def __init__(self, generator):
        super().__init__()
        self.layers = nn.Sequential(nn.Conv1d(5, 7, 3), nn.Flatten(), nn.Linear(7, 7), nn.Tanh(), nn.Linear(7, 7))
        self.experts = nn.Parameter(torch.empty(3, 7, 4))
        self.shared_expert = nn.Parameter(torch.empty(1, 4, 4))
        self.head = nn.Linear(4, 1)
        for one in self.parameters():
            nn.init.normal_(one, std=0.5, generator=generator)

    def forward(self, x):
        return self.head(((self.layers(x) @ self.experts).tanh() @ self.shared_expert).tanh()).square().mean()


def resume(net, old):
    new, saved = Muon(parameter_groups(net), lr=1.0), old.state_dict()
    for index, one in enumerate(one for group in old.param_groups for one in group["params"]):
        state = old.state[one]
        saved["state"][index] = {key: _assemble([_pack_part(state[key], one, key)], one, key) for key in state}
    load_state(new, saved)
    return new


def train(form):
    generator = torch.Generator().manual_seed(0)
    net = Net(generator).to(device())
    if form == "fsdp":
        fully_shard(net, mesh=init_device_mesh(device(), (dist.get_world_size(),)))
    model = DistributedDataParallel(net) if form == "ddp" else net
    optimizer = Muon(parameter_groups(net), lr=0.01, weight_decay=0.1)
    for batch in torch.randn(3, 32, 5, 3, generator=generator).to(device()):
        model(batch if form == "plain" else batch.chunk(dist.get_world_size())[dist.get_rank()]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if form != "plain":
            optimizer = resume(net, optimizer)
    return torch.cat([whole(one).flatten() for one in net.parameters()]).tolist()


def test_fsdp_and_ddp_match_a_single_process(ranks):
    expected = ranks().run(train, "plain")[0]
    for form in ("fsdp", "ddp"):
        first, second = ranks().run(train, form)
        assert first == second
        assert first == pytest.approx(expected, abs=1e-5, rel=0), form
