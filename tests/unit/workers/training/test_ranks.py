"""When the processes of torchrun are one worker."""

import pytest

from isles.proto.errors import ConfigError
from isles.workers.training.parallel.ranks import TORCHRUN_VARIABLES, count_ranks


def test_only_parallel_joins_the_processes_and_it_needs_a_launcher(monkeypatch):
    for name in TORCHRUN_VARIABLES:
        monkeypatch.setenv(name, "4")
    assert (count_ranks("none"), count_ranks("fsdp")) == (1, 4)
    monkeypatch.delenv("RANK")
    with pytest.raises(ConfigError, match="torchrun"):
        count_ranks("ddp")
