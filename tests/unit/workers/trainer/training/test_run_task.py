"""A worker cannot join the run of a custom training loop, which has no task."""

import pytest

from isles.proto.errors import ConfigError
from isles.proto.run.record import Budget, RunRecord, SyncSettings
from isles.workers.trainer.training.run_task import make_task


def test_worker_cannot_join_the_run_of_a_custom_loop() -> None:
    record = RunRecord(
        run="wave",
        seed=7,
        sync=SyncSettings(),
        budget=Budget(tokens=1000),
        manifest_digest="0" * 64,
        manifest="",
        task="",
        task_settings={},
    )
    with pytest.raises(ConfigError, match="only that loop can join it"):
        make_task(record, "gpt", {})
