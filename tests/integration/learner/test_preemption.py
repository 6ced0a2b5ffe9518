"""A learner that is killed while it waits for a merge has already saved its work."""

import shutil

import pytest
import torch


@pytest.mark.parametrize("is_idle", [False, True])
def test_a_drain_checkpoints_before_it_waits(cluster, tmp_path, monkeypatch, is_idle):
    with cluster.make(checkpoint_dir=tmp_path / "own", checkpoint_seconds=3600.0) as toy:
        cluster.kill_broker()
        toy.train(5)
        if is_idle:
            toy.learner.flush()

        def kill(*_):
            toy.learner._running.checkpoints.wait()
            shutil.copytree(tmp_path / "own", tmp_path / "at-kill")
            raise SystemExit

        monkeypatch.setattr(toy.learner._running.executor, "process_pending", kill)
        with pytest.raises(SystemExit):
            toy.learner.drain()
        toy.learner.close()
    cluster.start_broker()
    with cluster.make(checkpoint_dir=tmp_path / "at-kill") as again:
        assert torch.equal(again.values, toy.values)
        cluster.start_outer()
    assert cluster.status().totals.tokens_merged == 50


def test_an_idle_learner_writes_the_checkpoint_that_is_due(make_cluster, tmp_path):
    with make_cluster().make(checkpoint_dir=tmp_path / "own", checkpoint_seconds=3600.0) as toy:
        toy.train(5)
        toy.learner._running.checkpoints._due_at = 0.0
        assert any(toy.learner.flush(0.1) for _ in range(600))
        toy.learner._running.checkpoints.wait()
        assert (tmp_path / "own" / "checkpoint.json").exists()
