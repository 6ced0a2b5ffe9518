"""Finding a worker's ranks from the variables of torchrun."""

import pytest

from isles.proto.errors import ConfigError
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
