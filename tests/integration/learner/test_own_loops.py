"""What happens in loops of people's own: interrupted calls, changed models, odd folders and optimizers."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD, Optimizer

from isles.proto.errors import ConfigError, FencedError, ManifestError, UsageError
from isles.proto.messages import Channel, Fenced
from isles.proto.transport.memory import MemoryClient
from isles.workers import Learner
from isles.workers.comm.thread import CommThread
from isles.workers.tensors.snapshots import Snapshotter


def raise_once(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, error: BaseException) -> None:
    """The next call raises this after it was done, as an interrupt does."""
    call = getattr(owner, name)

    def fail(*given: Any, **more: Any) -> Any:
        call(*given, **more)
        monkeypatch.setattr(owner, name, call)
        raise error

    monkeypatch.setattr(owner, name, fail)


@pytest.mark.parametrize("error", [MemoryError("none left"), KeyboardInterrupt()])
def test_after_a_step_that_was_interrupted_halfway_nothing_is_handed_in_and_no_checkpoint_replaces_a_sound_one(
    make_cluster: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, error: BaseException
) -> None:
    cluster = make_cluster()
    toy = cluster.make(checkpoint_dir=tmp_path / "own")

    def go_on_after_an_error() -> None:
        with toy:
            toy.train_until(lambda: toy.version >= 1)
            raise_once(monkeypatch, toy.learner._running.executor._flat, "subtract", error)
            with pytest.raises(type(error)):
                toy.train_until(lambda: False)
            with pytest.raises(UsageError, match="interrupted halfway"):
                toy.train()

    with pytest.raises(UsageError, match="interrupted halfway"):
        go_on_after_an_error()
    assert not list((tmp_path / "own").iterdir())


def test_a_loop_that_goes_on_after_a_refusal_hears_its_reason_again(make_cluster: Callable[..., Any]) -> None:
    toy = make_cluster().make()
    toy.learner.start()
    toy.learner._running.comm_thread.mailbox.post(Fenced())
    for _ in range(3):
        with pytest.raises(FencedError, match="newer incarnation"):
            toy.train()
    toy.learner.close()


def test_a_checkpoint_that_is_interrupted_while_it_takes_news_ends_a_step_halfway_too(
    make_cluster: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    toy = make_cluster().make(checkpoint_dir=tmp_path, checkpoint_seconds=0.0)

    def go_on_after_an_interrupt() -> None:
        with toy:
            executor = toy.learner._running.executor
            cut = executor.capture_checkpoint

            def interrupt(*given: Any, **more: Any) -> Any:
                if executor._encoding:
                    raise_once(monkeypatch, executor.comm_thread.mailbox, "take", KeyboardInterrupt())
                return cut(*given, **more)

            monkeypatch.setattr(executor, "capture_checkpoint", interrupt)
            with pytest.raises(KeyboardInterrupt):
                toy.train_until(lambda: False)
            toy.train()

    with pytest.raises(UsageError, match="interrupted halfway"):
        go_on_after_an_interrupt()


def test_a_copy_that_is_interrupted_right_after_it_was_handed_in_may_be_taken_again(
    make_cluster: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    with make_cluster().make() as toy:
        executor = toy.learner._running.executor
        monkeypatch.setattr(executor.snapshots._thread, "hand", lambda _: None)
        toy.train_until(lambda: bool(executor.snapshots._ordered))
        raise_once(monkeypatch, executor.comm_thread, "submit", KeyboardInterrupt())
        with pytest.raises(KeyboardInterrupt):
            toy.optimizer.step()
        assert toy.learner.drain()


def test_who_does_not_wait_for_the_end_finds_all_work_in_the_checkpoint(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    toy = cluster.make(checkpoint_dir=tmp_path, drain_timeout_seconds=0.1)

    def interrupt_the_wait() -> None:
        with toy:
            toy.train(5)
            raise_once(monkeypatch, toy.learner._running.comm_thread.mailbox, "wait", KeyboardInterrupt())

    with pytest.raises(KeyboardInterrupt):
        interrupt_the_wait()
    values = toy.values
    with cluster.make(checkpoint_dir=tmp_path, drain_timeout_seconds=0.0) as again:
        assert again.learner.num_steps == 5
        assert torch.equal(again.values, values)


def couriers() -> list[threading.Thread]:
    """They say to the broker that their learner lives."""
    return [thread for thread in threading.enumerate() if thread.name.startswith("comm_thread-")]


@pytest.mark.parametrize(
    ("owner", "name"),
    [(CommThread, "start"), (Snapshotter, "start"), (Learner, "_await_heads"), (Learner, "request_shards")],
    ids=lambda one: getattr(one, "__name__", one),
)
def test_a_start_that_is_interrupted_at_any_moment_leaves_no_courier(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str
) -> None:
    raise_once(monkeypatch, owner, name, KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        cluster.make(num_shards=1).learner.start()
    assert not couriers()


def test_a_learner_whose_courier_cannot_be_started_hangs_up(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        if thread.name.startswith("comm_thread-"):
            raise RuntimeError("can't start new thread")
        start(thread)

    start = threading.Thread.start
    connection: MemoryClient = cluster.transport.connect()
    toy = cluster.make(connect=lambda: connection)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    with pytest.raises(RuntimeError, match="new thread"):
        toy.learner.start()
    assert not connection.send(Channel.CONTROL, b"")


def test_who_does_not_wait_for_the_last_copy_leaves_no_courier_either(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    toy = cluster.make()
    toy.learner.start()
    toy.train()
    raise_once(monkeypatch, toy.learner._running.executor.snapshots, "close", KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        toy.learner.close()
    assert not couriers()


def test_a_loop_that_is_run_again_after_an_interrupt_does_not_train_alone(cluster: Any) -> None:
    toy = cluster.make()

    def interrupt_between_two_steps() -> None:
        with toy:
            toy.train()
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupt_between_two_steps()
    with pytest.raises(UsageError, match="Create a new Learner"):
        toy.train()


def test_a_learner_is_started_once(cluster: Any) -> None:
    with cluster.make(drain_timeout_seconds=0.0) as toy:
        for _ in range(2):
            with pytest.raises(UsageError, match="Create a new Learner"):
                toy.learner.start()
        toy.train()


def test_a_checkpoint_folder_may_be_a_text_and_one_that_cannot_be_written_is_refused_at_once(
    cluster: Any, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="cannot be written"):
        cluster.make(checkpoint_dir=tmp_path / "file" / "own").learner.start()
    with cluster.make(checkpoint_dir=str(tmp_path / "own"), drain_timeout_seconds=0.0) as toy:
        toy.train()
    assert (tmp_path / "own" / "checkpoint.json").exists()


def test_a_learner_without_a_logger_says_on_standard_error_what_went_wrong(
    cluster: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    with cluster.make(drain_timeout_seconds=0.0) as toy:
        toy.train(2)
        assert not capsys.readouterr().err
        with torch.no_grad():
            toy.model[0].weight.fill_(torch.nan)
        toy.train_until(lambda: bool(torch.isfinite(toy.values).all()))
    assert "learner.reset" in capsys.readouterr().err


@pytest.mark.parametrize("apply_rule", ["rebase", "blend"])
def test_a_learner_keeps_its_memory_on_the_host_whatever_the_programs_default_device_is(
    make_cluster: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, apply_rule: str
) -> None:
    toy = make_cluster(apply_rule=apply_rule).make(checkpoint_dir=tmp_path)

    def with_other_default(call: Callable[..., Any], *given: Any, **more: Any) -> Any:
        with torch.device("meta"):
            return call(*given, **more)

    for name in ("start", "step", "drain"):
        monkeypatch.setattr(toy.learner, name, partial(with_other_default, getattr(toy.learner, name)))
    with toy:
        toy.train_until(lambda: toy.version >= 2)
    assert torch.isfinite(toy.values).all()


# ------------------------------------------------------------------------------------------------------ changed models


class WithTeacher(nn.Module):
    """A student beside its own running mean, which is no buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.student, self.teacher = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)), nn.Linear(4, 4)
        self.teacher.requires_grad_(False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = self.student(inputs)
        return found


def follow(toy: Any) -> None:
    with torch.no_grad():
        toy.model.teacher.weight.lerp_(toy.model.student[0].weight, 0.1)


def unfreeze(toy: Any) -> None:
    toy.model.teacher.requires_grad_(True)


def replace(toy: Any) -> None:
    toy.model.student[1] = nn.Linear(4, 1)
    toy.optimizer.add_param_group({"params": list(toy.model.student[1].parameters())})


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (follow, "'teacher.weight' is frozen and was changed, so it differs.*register_buffer"),
        (unfreeze, "was frozen or absent when the learner started"),
        (replace, "was frozen or absent when the learner started"),
    ],
)
def test_work_that_no_version_would_contain_ends_the_learner_with_a_sentence(
    cluster: Any, change: Callable[[Any], None], words: str
) -> None:
    def train() -> None:
        with cluster.make(model=WithTeacher()) as toy:
            change(toy)
            toy.train_until(lambda: False)

    with pytest.raises(ManifestError, match=words):
        train()


def test_frozen_values_may_be_written_anew_if_they_stay_the_same(make_cluster: Callable[..., Any]) -> None:
    with make_cluster().make(model=WithTeacher()) as toy:
        toy.train()
        toy.model.load_state_dict({name: values.clone() for name, values in toy.model.state_dict().items()})
        toy.train_until(lambda: toy.version >= 2)


# ---------------------------------------------------------------------------------------------------------- optimizers


class Averaging(SGD):
    """Keeps a mean of the parameters in singles, whatever their own type."""

    def step(self, closure: Any = None) -> Any:
        super().step(closure)
        for group in self.param_groups:
            for parameter in group["params"]:
                mean = self.state[parameter].setdefault("mean", torch.zeros_like(parameter, dtype=torch.float32))
                mean.lerp_(parameter.detach().float(), 0.1)


def restarted(cluster: Any, folder: Path, change: Callable[[Optimizer], object], **arguments: Any) -> Any:
    """A learner that trains, stops and is started again; `change` is made to both optimizers before."""
    for _ in range(2):
        toy = cluster.make(checkpoint_dir=folder, drain_timeout_seconds=0.0, **arguments)
        change(toy.optimizer)
        with toy:
            toy.train(2)
    return toy


def test_state_in_singles_of_a_narrow_model_stays_in_singles(cluster: Any, tmp_path: Path) -> None:
    toy = restarted(cluster, tmp_path, lambda _: None, dtype=torch.bfloat16, optimizer=Averaging, model=Narrow())
    assert {one["mean"].dtype for one in toy.optimizer.state.values()} == {torch.float32}


class Narrow(nn.Sequential):
    """Takes singles, computes in its own type."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(4, 4), nn.Linear(4, 1))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = super().forward(inputs.to(self[0].weight.dtype))
        return found.float()


@pytest.mark.parametrize("value", [float("inf"), np.float32(0.25)])
def test_the_optimizers_own_numbers_come_back(cluster: Any, tmp_path: Path, value: Any) -> None:
    toy = restarted(cluster, tmp_path, lambda optimizer: optimizer.param_groups[0].update(limit=value))
    assert toy.optimizer.param_groups[0]["limit"] == value


def test_an_optimizer_with_other_groups_than_the_checkpoints_is_refused_with_what_to_do(
    cluster: Any, tmp_path: Path
) -> None:
    frozen = nn.Parameter(torch.ones(1), requires_grad=False)
    groups: list[dict[str, Any]] = [{"params": [frozen]}]

    def add_group_at_first(optimizer: Optimizer) -> None:
        if groups:
            optimizer.add_param_group(groups.pop())

    with pytest.raises(ConfigError, match=r"does not match this worker's.*same groups and order"):
        restarted(cluster, tmp_path, add_group_at_first)
