"""Finding a worker's ranks from the variables of torchrun, and waiting for slow ones."""

from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch

from isles.proto.errors import ConfigError
from isles.workers.trainer.training.parallel import model, ranks
from isles.workers.trainer.training.parallel.ranks import TORCHRUN_VARIABLES, count_ranks, store_prefix


def test_only_parallel_joins_the_processes_and_it_needs_a_launcher(monkeypatch):
    for name in TORCHRUN_VARIABLES:
        monkeypatch.setenv(name, "4")
    assert (count_ranks("none"), count_ranks("fsdp")) == (1, 4)
    monkeypatch.delenv("RANK")
    with pytest.raises(ConfigError, match="torchrun"):
        count_ranks("ddp")


@pytest.mark.parametrize(("size", "prefix"), [("2", "isles/3"), ("4", "isles/0")])
def test_the_restart_count_separates_attempts_only_on_one_machine(monkeypatch, size, prefix):
    for name, value in {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RESTART_COUNT": "3"}.items():
        monkeypatch.setenv(name, value)
    assert store_prefix() == prefix


def test_nccl_waits_30_minutes_for_a_late_rank(monkeypatch):
    dist = Mock(rendezvous=lambda *_, **__: iter([(None, 0, 2)]))
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(ranks, "dist", dist)
    monkeypatch.setattr(ranks, "Channel", Mock())
    with ranks.join_ranks(2, torch.device("cuda", 0)):
        assert dist.init_process_group.call_args.kwargs["timeout"] == timedelta(minutes=30)


def test_ranks_meet_on_their_channel_without_a_timeout_before_ddp_is_built(monkeypatch):
    seen = Mock()
    monkeypatch.setattr(model, "DistributedDataParallel", seen.ddp)
    model.ReplicatedModel(torch.nn.Linear(1, 1), seen.ranks)
    assert [name for name, *_ in seen.mock_calls][-2:] == ["ranks.gather", "ddp"]
