"""A checkpoint is consistent: model, optimizer, data cursor and schedule belong to the same step of one run."""

import json
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

from isles.proto.errors import RefusedError
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long

SHARD = 3


def train(toy: Any, num_steps: int) -> None:
    """Train, advancing the shard's cursor by one item per step."""
    for _ in range(num_steps):
        toy.train(cursor={SHARD: toy.learner.num_steps + 1})


def saved(folder: Path) -> dict[str, Any]:
    lines = (folder / "checkpoint.json").read_text(encoding="utf-8").splitlines()
    found: dict[str, Any] = json.loads(lines[1])
    return found


def test_checkpoint_has_model_and_cursor_of_one_step(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    folder = tmp_path / "checkpoint"
    copies: list[Path] = []
    with cluster.make(checkpoint_dir=folder, checkpoint_seconds=0.0) as toy:
        for _ in range(6):
            train(toy, 7)
            toy.learner.engine.parts.checkpoints.wait()
            if (folder / "checkpoint.json").exists():
                copies.append(shutil.copytree(folder, tmp_path / f"age-{len(copies)}"))
    assert copies
    for checkpoint in (*copies, folder):
        index = saved(checkpoint)
        assert index["cursor"] == {str(SHARD): index["num_steps"]}
        assert index["tokens"] == 10 * index["num_steps"]
        states = [entry for _, entry in index["optimizer_state"]["dict"]]
        assert states
    for checkpoint in copies[:2]:
        with cluster.make(checkpoint_dir=checkpoint) as again:
            index = saved(checkpoint)
            steps = {float(one["step"]) for one in again.optimizer.state_dict()["state"].values()}
            assert steps == {float(again.learner.num_steps)} == {float(index["num_steps"])}


def test_submitted_data_is_not_reread_after_a_stale_checkpoint(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    folder, old = tmp_path / "checkpoint", tmp_path / "old"
    with cluster.make(checkpoint_dir=folder, checkpoint_seconds=0.0, num_shards=1024) as toy:
        toy.train_until(lambda: SHARD in toy.learner.shards)
        train(toy, 5)
        toy.train_until((folder / "checkpoint.json").exists)
        toy.learner.engine.parts.checkpoints.wait()
        shutil.copytree(folder, old)
        train(toy, 30)
    for checkpoint in (old, folder, None):
        with cluster.make(checkpoint_dir=checkpoint, num_shards=1024) as again:
            again.train_until(lambda again=again: SHARD in again.learner.shards)
            assert again.learner.shards[SHARD] >= toy.learner.shards[SHARD]


def test_restarted_and_late_learners_skip_warmup(cluster: Any, tmp_path: Path) -> None:
    schedule = LearningRateSchedule(peak=1.0, warmup_fraction=0.1)
    cluster.start_outer()
    folder, old = tmp_path / "checkpoint", tmp_path / "old"
    with cluster.make(checkpoint_dir=folder, checkpoint_seconds=0.0, budget=Budget(tokens=400)) as toy:
        assert schedule.at(toy.learner.progress) < 0.2
        toy.train_until((folder / "checkpoint.json").exists)
        toy.learner.engine.parts.checkpoints.wait()
        shutil.copytree(folder, old)
        toy.train_until(lambda: toy.learner.progress > 0.3)
    reached = toy.learner.progress
    joiners = [("us-0", folder), ("us-0", old), ("us-0", None), ("us-1", None)]
    for name, checkpoint in joiners:
        with cluster.make(name, seed=4, checkpoint_dir=checkpoint) as joiner:
            assert joiner.learner.progress >= reached
            assert schedule.at(joiner.learner.progress) == pytest.approx(schedule.at(reached), abs=1e-9)


@pytest.mark.parametrize("run", ["toy", "another"])
def test_checkpoint_cannot_start_a_run_on_an_emptied_store(cluster: Any, tmp_path: Path, run: str) -> None:
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path / "checkpoint") as toy:
        toy.train_to(1)
    cluster.kill_outer()
    cluster.kill_broker()
    cluster.folder = tmp_path / "another"
    cluster.start_broker()
    with pytest.raises(RefusedError, match=r"belongs to (the )?run toy.*the old store.*empty checkpoint folder"):
        cluster.make(run=run, seed=8, checkpoint_dir=tmp_path / "checkpoint").learner.start()
    status = cluster.status()
    assert status.run == "", "random weights did not become the model"
    assert not any(one.is_live for one in status.learners)


def test_a_failing_checkpoint_is_an_alert_until_one_is_written(cluster, tmp_path, monkeypatch):
    def fill_disk(*_):
        raise OSError("No space left on device")

    def alerts():
        return [alert.text for alert in cluster.status().warnings if alert.name == "checkpoint.failing"]

    monkeypatch.setattr("isles.workers.learner.checkpoint.write_checkpoint", fill_disk)
    monkeypatch.setattr("isles.workers.learner.session.checkpoint_schedule.TIME_FRACTION_MAX", 1.0)
    with cluster.make(checkpoint_dir=tmp_path / "checkpoint", checkpoint_seconds=0.01) as toy:
        toy.train_until(alerts)
        assert "No space left" in alerts()[0]
        monkeypatch.undo()
        toy.train_until(lambda: not alerts())
        toy.learner.drain(timeout_seconds=0.0)


def test_learners_sharing_a_folder_do_not_overwrite_each_other(cluster: Any, tmp_path: Path) -> None:
    log = ListLogger()
    owner, other = cluster.make("us-0", checkpoint_dir=tmp_path), cluster.make("us-1", checkpoint_dir=tmp_path, log=log)
    with owner as first, other as second:
        first.train(3)
        first.learner.drain(timeout_seconds=0.0)
        first.learner.engine.parts.checkpoints.wait()
        second.train(2)
        second.learner.drain(timeout_seconds=0.0)
    assert (saved(tmp_path)["learner"], saved(tmp_path)["num_steps"]) == ("us-0", 3)
    [fields] = [fields for _, event, fields in log.records if event == "checkpoint.failed"]
    assert "belongs to ID us-0, but this worker has ID us-1" in fields["text"]
    with cluster.make("us-0", checkpoint_dir=tmp_path) as again:
        assert again.learner.num_steps == 3
        again.learner.drain(timeout_seconds=0.0)


def test_drain_timeout_during_encoding_checkpoints_all_work(cluster: Any, tmp_path: Path) -> None:
    with cluster.make(checkpoint_dir=tmp_path) as toy:
        released, comm_thread = threading.Event(), toy.learner.engine.parts.comm_thread
        submit = comm_thread._worker.submit

        def hold(job: Any) -> Any:
            return submit(lambda: (released.wait(WAIT_SECONDS), job())[1])

        comm_thread._worker.submit = hold
        toy.train(9)
        assert toy.learner.engine.parts.executor._encoding, "a payload is being encoded"
        drain = threading.Thread(target=toy.learner.drain, args=(0.0,))
        drain.start()
        released.set()
        drain.join()
    assert (saved(tmp_path)["num_steps"], saved(tmp_path)["tokens"]) == (9, 90)
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path) as again:
        assert again.learner.num_steps == 9
    assert cluster.status().totals.tokens_merged == 90


def test_frozen_learner_drops_reassigned_shards(cluster: Any) -> None:
    cluster.kill_broker()
    cluster.lease_seconds = 0.3
    cluster.start_broker()
    thawed = threading.Event()
    with cluster.make("us-0", num_shards=3) as frozen, cluster.make("us-1", num_shards=3) as successor:
        frozen.train_until(lambda: len(frozen.learner.shards) == 3)
        before, comm_thread = set(frozen.learner.shards), frozen.learner.engine.parts.comm_thread
        report = comm_thread._progress

        def freeze() -> Any:
            assert thawed.wait(WAIT_SECONDS)
            return report()

        comm_thread._progress = freeze
        while any(one.is_live for one in cluster.status().learners if one.learner == "us-0"):
            successor.train()
        successor.learner.request_shards(3 + len(before))
        successor.train_until(lambda: before & set(successor.learner.shards))
        thawed.set()
        frozen.train_until(lambda: not set(frozen.learner.shards) & set(successor.learner.shards))
        frozen.train_until(lambda: len(frozen.learner.shards) == 3)
        for toy in (frozen, successor):
            toy.learner.drain(timeout_seconds=0.0)
