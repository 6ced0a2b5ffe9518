"""Torch's threads under a CPU quota, on a host with 32 cores of two hardware threads each."""

import os
from types import SimpleNamespace

import pytest
import torch

from isles.proto.runtime import cores
from isles.workers.trainer.training.threads import set_threads


@pytest.fixture
def counts(monkeypatch):
    counts = [32]
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)), raising=False)
    monkeypatch.setattr(torch, "get_num_threads", lambda: counts[-1])
    monkeypatch.setattr(torch, "set_num_threads", counts.append)
    return counts


@pytest.mark.parametrize(
    ("quota", "given", "variables", "expected"),
    [
        (4, 0, {}, 4),
        (48, 0, {}, 32),
        (4, 9, {}, 9),
        (4, 0, {"OMP_NUM_THREADS": "32"}, 32),
        (4, 0, {"LOCAL_WORLD_SIZE": "2"}, 2),
        (float("inf"), 0, {"LOCAL_WORLD_SIZE": "8"}, 32),
    ],
)
def test_only_the_default_is_lowered_to_the_quota(quota, given, variables, expected, counts, monkeypatch):
    os.environ.update(variables)
    monkeypatch.setattr(cores, "cgroup_quota", lambda: quota)
    set_threads(given)
    assert counts[-1] == expected


def test_ranks_follow_the_lowest_quota(counts, monkeypatch):
    monkeypatch.setattr(cores, "cgroup_quota", lambda: 8)
    set_threads(0, SimpleNamespace(gather=lambda own: torch.tensor([[own], [3]])))
    assert counts[-1] == 3
