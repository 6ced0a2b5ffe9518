"""Custom training loops: interrupted calls, changed models, and unusual folders and optimizers."""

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
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.session import checkpoint_schedule
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.join import Joiner
from isles.workers.learner.session.leader import Leader


def raise_once(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, error: BaseException) -> None:
    """Make the next call raise `error` after it completes, like an interrupt."""
    call = getattr(owner, name)

    def fail(*args: Any, **kwargs: Any) -> Any:
        call(*args, **kwargs)
        monkeypatch.setattr(owner, name, call)
        raise error

    monkeypatch.setattr(owner, name, fail)


@pytest.mark.long
@pytest.mark.parametrize("error", [MemoryError("none left"), KeyboardInterrupt()])
def test_interrupted_step_blocks_further_steps_and_checkpoints(
    make_cluster: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, error: BaseException
) -> None:
    cluster = make_cluster()
    toy = cluster.make(checkpoint_dir=tmp_path / "own")

    def continue_after_error() -> None:
        with toy:
            toy.train_until(lambda: toy.version >= 1)
            raise_once(monkeypatch, toy.learner.engine.parts.executor.deltas.parts, "follow", error)
            with pytest.raises(type(error)):
                toy.train_until(lambda: False)
            with pytest.raises(UsageError, match="interrupted halfway"):
                toy.train()

    with pytest.raises(UsageError, match="interrupted halfway"):
        continue_after_error()
    assert not list((tmp_path / "own").glob("checkpoint*"))


def test_fenced_error_is_raised_on_every_step(make_cluster: Callable[..., Any]) -> None:
    toy = make_cluster().make()
    toy.learner.start()
    toy.learner.engine.parts.comm_thread.mailbox.post(Fenced())
    for _ in range(3):
        with pytest.raises(FencedError, match="newer incarnation"):
            toy.train()
    toy.learner.close()


def test_interrupted_checkpoint_blocks_further_steps(
    make_cluster: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(checkpoint_schedule, "TIME_FRACTION_MAX", float("inf"))  # a slow capture delays no other
    toy = make_cluster().make(checkpoint_dir=tmp_path, checkpoint_seconds=0.0)

    def continue_after_interrupt() -> None:
        with toy:
            executor = toy.learner.engine.parts.executor
            capture = executor.capture_checkpoint

            def interrupt(*args: Any, **kwargs: Any) -> Any:
                if executor._encoding:
                    raise_once(monkeypatch, executor.comm_thread.mailbox, "take", KeyboardInterrupt())
                return capture(*args, **kwargs)

            monkeypatch.setattr(executor, "capture_checkpoint", interrupt)
            with pytest.raises(KeyboardInterrupt):
                toy.train_until(lambda: False)
            toy.train()

    with pytest.raises(UsageError, match="interrupted halfway"):
        continue_after_interrupt()


def test_interrupted_drain_checkpoints_all_work(cluster: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    toy = cluster.make(checkpoint_dir=tmp_path, drain_timeout_seconds=0.1)

    def interrupt_the_wait() -> None:
        with toy:
            toy.train(5)
            raise_once(monkeypatch, toy.learner.engine.parts.comm_thread.mailbox, "wait", KeyboardInterrupt())

    with pytest.raises(KeyboardInterrupt):
        interrupt_the_wait()
    values = toy.values
    with cluster.make(checkpoint_dir=tmp_path, drain_timeout_seconds=0.0) as again:
        assert again.learner.num_steps == 5
        assert torch.equal(again.values, values)


@pytest.mark.parametrize(
    ("owner", "name"),
    [(CommThread, "start"), (SyncExecutor, "start"), (Joiner, "await_heads"), (Leader, "request_shards")],
    ids=lambda one: getattr(one, "__name__", one),
)
def test_interrupted_start_leaves_no_comm_thread(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, leak_watch: Any
) -> None:
    raise_once(monkeypatch, owner, name, KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        cluster.make(num_shards=1).learner.start()
    assert not leak_watch.threads("comm_thread-")


def test_failed_comm_thread_start_closes_the_connection(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_interrupted_close_leaves_no_comm_thread(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, leak_watch: Any
) -> None:
    toy = cluster.make()
    toy.learner.start()
    toy.train()
    raise_once(monkeypatch, toy.learner.engine.parts.executor, "close", KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        toy.learner.close()
    assert not leak_watch.threads("comm_thread-")


def test_step_after_an_interrupted_loop_is_refused(cluster: Any) -> None:
    toy = cluster.make()

    def interrupt_between_two_steps() -> None:
        with toy:
            toy.train()
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupt_between_two_steps()
    with pytest.raises(UsageError, match="Create a new Learner"):
        toy.train()


def test_second_start_is_refused(cluster: Any) -> None:
    with cluster.make(drain_timeout_seconds=0.0) as toy:
        for _ in range(2):
            with pytest.raises(UsageError, match="Create a new Learner"):
                toy.learner.start()
        toy.train()


def test_checkpoint_dir_may_be_a_string_and_must_be_writable(cluster: Any, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="cannot be written"):
        cluster.make(checkpoint_dir=tmp_path / "file" / "own").learner.start()
    with cluster.make(checkpoint_dir=str(tmp_path / "own"), drain_timeout_seconds=0.0) as toy:
        toy.train()
    assert (tmp_path / "own" / "checkpoint.json").exists()


def test_default_logger_writes_warnings_to_stderr(cluster: Any, capsys: pytest.CaptureFixture[str]) -> None:
    with cluster.make(drain_timeout_seconds=0.0) as toy:
        toy.train(2)
        assert not capsys.readouterr().err
        with torch.no_grad():
            toy.model[0].weight.fill_(torch.nan)
        toy.train_until(lambda: bool(torch.isfinite(toy.values).all()))
    assert "learner.reset" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("apply_rule", ["rebase", "blend"])
def test_learner_ignores_the_default_device(
    make_cluster: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, apply_rule: str
) -> None:
    toy = make_cluster(apply_rule=apply_rule).make(checkpoint_dir=tmp_path)

    def with_other_default(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with torch.device("meta"):
            return call(*args, **kwargs)

    for name in ("start", "step", "drain"):
        monkeypatch.setattr(toy.learner, name, partial(with_other_default, getattr(toy.learner, name)))
    with toy:
        toy.train_until(lambda: toy.version >= 2)
    assert torch.isfinite(toy.values).all()


# ------------------------------------------------------------------------------------------------------ changed models


class WithTeacher(nn.Module):
    """A student with a running-average teacher that is frozen rather than a buffer."""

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
        (unfreeze, "was frozen or absent when the Learner started"),
        (replace, "was frozen or absent when the Learner started"),
    ],
)
def test_change_to_unsynchronised_tensors_is_refused(cluster: Any, change: Callable[[Any], None], words: str) -> None:
    def train() -> None:
        with cluster.make(model=WithTeacher()) as toy:
            change(toy)
            toy.train_until(lambda: False)

    with pytest.raises(ManifestError, match=words):
        train()


@pytest.mark.long
def test_rewriting_frozen_tensors_with_equal_values_is_allowed(make_cluster: Callable[..., Any]) -> None:
    with make_cluster().make(model=WithTeacher()) as toy:
        toy.train()
        toy.model.load_state_dict({name: values.clone() for name, values in toy.model.state_dict().items()})
        toy.train_until(lambda: toy.version >= 2)


# ---------------------------------------------------------------------------------------------------------- optimizers


class Averaging(SGD):
    """Keeps a float32 running mean of the parameters, whatever their dtype."""

    def step(self, closure: Any = None) -> Any:
        super().step(closure)
        for group in self.param_groups:
            for parameter in group["params"]:
                mean = self.state[parameter].setdefault("mean", torch.zeros_like(parameter, dtype=torch.float32))
                mean.lerp_(parameter.detach().float(), 0.1)


def restarted(cluster: Any, folder: Path, change: Callable[[Optimizer], object], **arguments: Any) -> Any:
    """Train, stop and restart a learner, applying `change` to each optimizer first."""
    for _ in range(2):
        toy = cluster.make(checkpoint_dir=folder, drain_timeout_seconds=0.0, **arguments)
        change(toy.optimizer)
        with toy:
            toy.train(2)
    return toy


def test_float32_state_of_a_bfloat16_model_stays_float32(cluster: Any, tmp_path: Path) -> None:
    toy = restarted(cluster, tmp_path, lambda _: None, dtype=torch.bfloat16, optimizer=Averaging, model=Autocasting())
    assert {one["mean"].dtype for one in toy.optimizer.state.values()} == {torch.float32}


class Autocasting(nn.Sequential):
    """Takes and returns float32, and computes in the dtype of its weights."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(4, 4), nn.Linear(4, 1))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = super().forward(inputs.to(self[0].weight.dtype))
        return found.float()


@pytest.mark.parametrize("value", [float("inf"), np.float32(0.25)])
def test_custom_group_values_survive_a_restart(cluster: Any, tmp_path: Path, value: Any) -> None:
    toy = restarted(cluster, tmp_path, lambda optimizer: optimizer.param_groups[0].update(limit=value))
    assert toy.optimizer.param_groups[0]["limit"] == value


def test_different_param_groups_are_refused_with_advice(cluster: Any, tmp_path: Path) -> None:
    frozen = nn.Parameter(torch.ones(1), requires_grad=False)
    groups: list[dict[str, Any]] = [{"params": [frozen]}]

    def add_group_at_first(optimizer: Optimizer) -> None:
        if groups:
            optimizer.add_param_group(groups.pop())

    with pytest.raises(ConfigError, match=r"does not match this worker's.*same groups and order"):
        restarted(cluster, tmp_path, add_group_at_first)
