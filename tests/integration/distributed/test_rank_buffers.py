"""Ranks share buffers of every type, through rounds and restarts."""

import math
from pathlib import Path

import pytest
import torch
from integration.distributed.forms import Job
from integration.distributed.test_ranks import run
from torch import distributed as dist

from isles.ops.admin.stored_parameters import read_parameters
from isles.proto.errors import ManifestError

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def train(folder, form, first_seed):
    with run(folder) as arguments:
        job = Job(form, is_tied=False)
        owner = job.net.up or job.net.down  # each pipeline stage has its own
        owner.register_buffer("seeds", torch.tensor([first_seed, 2**60 + 1]))
        owner.register_buffer("limit", torch.tensor(-math.inf))
        owner.register_buffer("positions", torch.arange(3))
        with job.join(**arguments, checkpoint_dir=Path(folder, "checkpoint")):
            for step in range(9):
                owner.seeds += 1
                owner.positions = torch.arange(4 + step + dist.get_rank())  # a table may grow
                job.train()
        return owner.seeds.tolist(), owner.limit.item()


@pytest.mark.parametrize("form", ["fsdp", "pipeline"])
def test_exact_buffers_reach_all_ranks_and_the_result(ranks, tmp_path, form):
    assert ranks().run(train, tmp_path, form, 0) == [[[9, 2**60 + 10], -math.inf]] * 2
    assert ranks().run(train, tmp_path, form, 500) == [[[18, 2**60 + 19], -math.inf]] * 2
    assert read_parameters(tmp_path / "store").tensors()["up.seeds"].tolist() == [18, 2**60 + 19]


def join_with_own_buffers(folder):
    with run(folder) as arguments:
        job = Job("fsdp")
        job.net.register_buffer("experts", torch.tensor([dist.get_rank(), 2]))
        with pytest.raises(ManifestError) as raised:
            job.join(**arguments).start()
        return str(raised.value)


def test_a_buffer_that_differs_between_ranks_is_refused(ranks, tmp_path):
    assert all("'experts' differs between the ranks" in text for text in ranks().run(join_with_own_buffers, tmp_path))


def train_with_a_late_statistic(folder):
    with run(folder) as arguments:
        job = Job("fsdp")
        with pytest.raises(ManifestError) as raised, job.join(**arguments):  # noqa: PT012
            for _ in range(9):
                if dist.get_rank():
                    job.net.register_buffer("mean", torch.randn(2))
                job.train()
        return str(raised.value)


def test_a_statistic_that_appears_on_one_rank_stops_all(ranks, tmp_path):
    assert all("'mean' had no values" in text for text in ranks().run(train_with_a_late_statistic, tmp_path))
