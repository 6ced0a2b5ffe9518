"""A learner restarts from its checkpoint, whatever the checkpoint's age and state."""

import json
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch

from isles.proto.client.protocol import Client
from isles.proto.errors import ConfigError
from isles.proto.messages import AskVersion
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.checkpoint import COUNTERS_NAME


def test_restart_resumes_from_the_checkpoint(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    folder = tmp_path / "checkpoint"
    first = cluster.make(checkpoint_dir=folder, checkpoint_seconds=0.0)
    first.learner.start()
    first.train_to(2)
    first.train_until((folder / "checkpoint.json").exists)
    first.learner.close()

    with cluster.make(seed=5, checkpoint_dir=folder) as second:
        assert 0 < second.learner.num_steps <= first.learner.num_steps
        assert second.optimizer.state_dict()["state"]
        second.train_to(max(first.learner.versions.values()) + 1)
    assert cluster.status().totals.rejected == 0


@pytest.fixture
def rare_checkpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a toy's checkpoint as costly as that of a large model."""
    monkeypatch.setattr("isles.workers.learner.session.checkpoint_schedule.BYTES_PER_SECOND_MAX", 1e-3)
    monkeypatch.setattr("isles.workers.learner.session.checkpoint_schedule.DEFAULT_SECONDS", 0.0)


@pytest.mark.usefixtures("rare_checkpoints")
def test_a_rare_checkpoint_does_not_make_a_restart_repeat_merged_steps(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    first = cluster.make(checkpoint_dir=tmp_path)
    first.learner.start()
    first.train_to(2)
    num_merged = first.learner.num_steps
    path = tmp_path / COUNTERS_NAME
    first.train_until(lambda: path.exists() and json.loads(path.read_text().split()[1])["num_steps"] > num_merged)
    first.learner.close()
    assert not (tmp_path / "checkpoint.json").exists()
    with cluster.make(checkpoint_dir=tmp_path) as second:
        assert num_merged <= second.learner.num_steps <= first.learner.num_steps
    with cluster.make(checkpoint_dir=tmp_path) as third:
        third.train(3)
    with cluster.make(checkpoint_dir=tmp_path) as fourth:
        assert fourth.learner.num_steps == third.learner.num_steps, "a newer checkpoint counts"


@pytest.mark.usefixtures("rare_checkpoints")
def test_an_old_checkpoint_with_newer_counters_resumes_at_the_last_submitted_position(cluster, tmp_path):
    def read_until(toy, condition):
        toy.train_until(lambda: 0 in toy.learner.shards)
        while not condition():
            toy.train(cursor={0: toy.learner.shards[0] + 1})
        return toy.learner.shards[0]

    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path, num_shards=1024) as first:
        saved = read_until(first, lambda: first.learner.shards[0] == 5)
    checkpoint = (tmp_path / "checkpoint.json").read_bytes()
    second = cluster.make(checkpoint_dir=tmp_path, num_shards=1024)
    with closing(second.learner):
        second.learner.start()
        submitted = read_until(second, lambda: second.learner.shards[0] == saved + 20)
        second.learner.flush()
        second.train_to(max(second.learner.versions.values()) + 3)
    assert (tmp_path / "checkpoint.json").read_bytes() == checkpoint
    with cluster.make(checkpoint_dir=tmp_path, num_shards=1024) as third:
        assert third.learner.num_steps >= first.learner.num_steps + 20
        assert read_until(third, lambda: True) == submitted


@pytest.mark.usefixtures("rare_checkpoints")
@pytest.mark.parametrize("reason", ["outage", "private_data", "checkpoint_seconds"])
def test_checkpoints_are_not_rare_if_they_have_the_only_copy_or_are_asked_for(cluster, tmp_path, monkeypatch, reason):
    cluster.start_outer()
    monkeypatch.setattr("isles.workers.learner.comm.thread.LOST_SECONDS", 0.2)
    options = {"private_data": {"private_data": True}, "checkpoint_seconds": {"checkpoint_seconds": 0.01}}
    toy = cluster.make(checkpoint_dir=tmp_path, **options.get(reason, {}))
    with closing(toy.learner):
        toy.learner.start()
        if reason == "outage":
            cluster.kill_broker()
        toy.train_until((tmp_path / "checkpoint.json").exists)


@pytest.mark.long
def test_a_drained_learner_restarts_without_any_loss(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    log = ListLogger()
    with cluster.make(checkpoint_dir=tmp_path) as first:
        first.train_until(lambda: first.version >= 2, cursor={7: 3})
    with cluster.make(seed=9, checkpoint_dir=tmp_path, log=log) as second:
        assert second.learner.num_steps == first.learner.num_steps
        assert second.learner.tokens == first.learner.tokens
        assert torch.equal(second.values, first.values)
        assert "learner.reset" not in log.events()


@pytest.mark.long
@pytest.mark.parametrize("rule", ["rebase", "blend"])
@pytest.mark.in_ci("rebase")
def test_a_checkpoint_of_any_age_is_safe(make_cluster: Any, tmp_path: Path, rule: str) -> None:
    cluster = make_cluster(apply_rule=rule)
    folder, copies = tmp_path / "checkpoint", []
    with cluster.make(checkpoint_dir=folder, checkpoint_seconds=0.0) as first:
        for version in range(1, 5):
            first.train_to(version)
            first.train_until((folder / "checkpoint.json").exists)
            first.learner.engine.parts.checkpoints.wait()
            copies.append(shutil.copytree(folder, tmp_path / f"age-{version}"))
    for checkpoint in copies:
        with cluster.make(checkpoint_dir=checkpoint) as again:
            version = again.version
            assert bool(torch.isfinite(again.values).all())
            again.train_to(version + 1)
    status = cluster.status()
    assert status.totals.rejected == 0
    assert all(count == 0 for count in status.num_pending.values())
    assert status.totals.tokens_merged <= status.totals.tokens_produced


@pytest.mark.long
def test_stale_checkpoint_resets_to_the_head(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path) as first:
        first.train_to(1)
    with cluster.make() as elsewhere:
        elsewhere.train_to(max(first.learner.versions.values()) + 1)
    log = ListLogger()
    with cluster.make(checkpoint_dir=tmp_path, log=log) as third:
        assert third.learner.versions == elsewhere.learner.versions
        assert third.learner.num_steps == first.learner.num_steps
        assert log.events().count("learner.reset") == 2


@pytest.mark.long
def test_a_stale_checkpoint_needs_only_the_missed_updates(cluster, tmp_path, monkeypatch):
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path) as first:
        first.train_to(1)
    with cluster.make() as elsewhere:
        elsewhere.train_to(max(first.learner.versions.values()) + 1)
    bases, ask = {}, Client.ask

    def note_base(client, message, *rest, **options):
        if client.hello.role == "worker" and isinstance(message, AskVersion):
            bases.setdefault(message.fragment, message.base_version)
        return ask(client, message, *rest, **options)

    monkeypatch.setattr(Client, "ask", note_base)
    with cluster.make(seed=9, checkpoint_dir=tmp_path) as restarted, cluster.make("us-1") as new:
        assert bases == first.learner.versions
        assert torch.equal(restarted.values, new.values)


@pytest.mark.long
def test_damaged_checkpoint_falls_back_to_the_store(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path) as first:
        first.train_to(1)
    (path,) = tmp_path.glob("checkpoint-*.safetensors")
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    log = ListLogger()
    with cluster.make(checkpoint_dir=tmp_path, log=log) as second:
        assert second.learner.num_steps == 0
        assert second.learner.versions == first.learner.versions
        assert "checkpoint.damaged" in log.events()


def test_a_checkpoint_of_another_learner_is_refused(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path) as first:
        first.train()
    with pytest.raises(ConfigError, match="belongs to ID us-0, but this worker has ID us-1"):
        cluster.make("us-1", checkpoint_dir=tmp_path).learner.start()


def test_a_checkpoint_of_another_inner_optimizer_is_refused(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    with cluster.make(checkpoint_dir=tmp_path) as first:
        first.train()
    with pytest.raises(ConfigError, match="state of AdamW, but this worker trains with SGD"):
        cluster.make(checkpoint_dir=tmp_path, optimizer=torch.optim.SGD).learner.start()


@pytest.mark.long
def test_submitted_cursor_is_restored_without_a_checkpoint(cluster: Any) -> None:
    cluster.start_outer()
    with cluster.make(num_shards=2) as first:
        first.train_until(lambda: len(first.learner.shards) == 2)
        shard = min(first.learner.shards)
        first.train(10, cursor={shard: 17})
    with cluster.make(num_shards=1024) as second:
        second.train_until(lambda: shard in second.learner.shards)
        assert second.learner.shards[shard] == 17


@pytest.mark.long
def test_checkpoint_with_nan_does_not_corrupt_the_restart(cluster: Any, tmp_path: Path) -> None:
    cluster.start_outer()
    folder, kept = tmp_path / "checkpoint", tmp_path / "kept"
    with cluster.make(checkpoint_dir=folder) as toy:
        toy.train_to(1)
        toy.train_until(lambda: not toy.learner.engine.parts.executor._encoding)  # else there is no checkpoint now
        with torch.no_grad():
            for one in toy.model.parameters():
                one.fill_(torch.nan)
                toy.optimizer.state[one]["exp_avg"].fill_(torch.nan)
        toy.learner.engine.parts.checkpoints.wait()
        toy.learner.engine.parts.checkpoints.write()
        toy.learner.engine.parts.checkpoints.wait()
        shutil.copytree(folder, kept)
        toy.train_to(toy.version + 3)
    shutil.rmtree(folder)
    kept.rename(folder)  # as if it had been killed before the next one
    with cluster.make(checkpoint_dir=folder) as again:
        again.train()
        assert torch.isfinite(again.values).all()
