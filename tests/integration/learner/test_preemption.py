"""A learner that is killed while it waits for a merge has already submitted and saved its work."""

import shutil

import pytest
import torch

from isles.workers.learner import checkpoint
from support.wait import until


@pytest.mark.long
@pytest.mark.parametrize("is_idle", [False, True])
def test_a_drain_checkpoints_while_it_waits(cluster, tmp_path, monkeypatch, is_idle):
    with cluster.make(checkpoint_dir=tmp_path / "own", checkpoint_seconds=3600.0) as toy:
        cluster.kill_broker()
        toy.train(5)
        if is_idle:
            toy.learner.flush()

        mailbox = toy.learner.engine.parts.comm_thread.mailbox

        def kill_once_saved(seconds, wait=mailbox.wait):
            toy.learner.engine.parts.checkpoints.wait()
            if not (tmp_path / "own" / "checkpoint.json").exists():
                return wait(seconds)
            shutil.copytree(tmp_path / "own", tmp_path / "at-kill")
            raise SystemExit

        monkeypatch.setattr(mailbox, "wait", kill_once_saved)
        with pytest.raises(SystemExit):
            toy.learner.drain()
        toy.learner.close()
    cluster.start_broker()
    with cluster.make(checkpoint_dir=tmp_path / "at-kill") as again:
        assert torch.equal(again.values, toy.values)
        cluster.start_outer()
    assert cluster.status().totals.tokens_merged == 50


def test_a_drain_submits_all_work_while_a_checkpoint_is_being_written(make_cluster, tmp_path, monkeypatch):
    cluster, written = make_cluster(), []

    def write_slowly(folder, state, write=checkpoint.write_checkpoint):
        until(lambda: cluster.status().totals.tokens_merged == 50, "the merge of all work")
        written.append(state.num_steps)
        return write(folder, state)

    with cluster.make(checkpoint_dir=tmp_path / "own", checkpoint_seconds=3600.0) as toy:
        monkeypatch.setattr(checkpoint, "write_checkpoint", write_slowly)
        assert toy.learner.engine.parts.checkpoints.write()
        toy.train(5)
    assert (written[0], written[-1]) == (0, 5)


def test_an_idle_learner_writes_the_checkpoint_that_is_due(make_cluster, tmp_path):
    with make_cluster().make(checkpoint_dir=tmp_path / "own", checkpoint_seconds=3600.0) as toy:
        toy.train(5)
        toy.learner.engine.parts.checkpoints._due_at = 0.0
        assert any(toy.learner.flush(0.1) for _ in range(600))
        toy.learner.engine.parts.checkpoints.wait()
        assert (tmp_path / "own" / "checkpoint.json").exists()
