"""Checkpoint round trips, ownership checks and corruption handling."""

import json
import os
import threading
from collections import OrderedDict
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from isles.proto.errors import ConfigError
from isles.proto.observability.logs import ListLogger
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.clock import ManualClock
from isles.proto.runtime.digests import digest_of
from isles.workers.learner import checkpoint
from isles.workers.learner.checkpoint import Checkpoint, CheckpointWriter, read_checkpoint, write_checkpoint
from isles.workers.learner.distributed.shard_files import whole_buffers
from isles.workers.learner.optimizers.inner import InnerOptimizers
from isles.workers.learner.sync.fragment_state import FragmentSyncState, OpenContribution

OPEN = ContributionId("us-0", 0, "aaaaaaaa", 3)
LAST = ContributionId("us-0", 1, "bbbbbbbb", 9)


def make_checkpoint(**changes: Any) -> Checkpoint:
    fields: dict[str, Any] = {
        "learner": "us-0",
        "run": "toy",
        "manifest_digest": "d" * 64,
        "incarnation": "aaaaaaaa",
        "num_steps": 12,
        "tokens": 480,
        "cursor": {3: 17, 900: 2},
        "books": (
            FragmentSyncState(
                0, base=4, tokens_total=99, open=OpenContribution(OPEN, 20, 2, 1.5), tokens=30, seconds=2.5
            ),
            FragmentSyncState(1, base=5, last=LAST, hold=6, clock=3),
        ),
        "thetas": {0: torch.tensor([1.0, float("nan")]), 1: torch.arange(3.0)},
        "anchors": {0: torch.tensor([2.0, 3.0]), 1: torch.zeros(3)},
        "residuals": {1: torch.tensor([0.5, -0.5, 0.0])},
        "payloads": {OPEN: b"\x00payload\xff"},
        "lives": {"scale": torch.tensor(1.5, dtype=torch.bfloat16)},
        "lags": {"scale": torch.tensor(-1e-3)},
        "buffers": {"norm.running_mean": torch.ones(2), "norm.num_batches_tracked": torch.tensor(7)},
        "optimizer_name": "AdamW",
        "optimizer_state": {
            "state": {0: {"step": torch.tensor(3.0), "exp_avg": torch.ones(2, 2)}, 1: {"count": 5}},
            "param_groups": [{"lr": 1e-3, "betas": (0.9, 0.99), "foreach": None, "amsgrad": False, "params": [0, 1]}],
        },
    }
    return Checkpoint(**{**fields, **changes})


def read(folder: Path, log: ListLogger | None = None, **changes: str) -> Checkpoint | None:
    owner = {"learner": "us-0", "run": "toy", "manifest_digest": "d" * 64, **changes}
    return read_checkpoint(folder, log=log or ListLogger(), **owner)


def same(left: Any, right: Any) -> bool:
    if isinstance(left, torch.Tensor):
        return torch.equal(left.nan_to_num(9e9), right.nan_to_num(9e9)) and left.dtype == right.dtype
    if isinstance(left, dict):
        return set(left) == set(right) and all(same(left[key], right[key]) for key in left)
    if isinstance(left, list | tuple):
        return type(left) is type(right) and len(left) == len(right) and all(map(same, left, right, strict=True))
    return bool(left == right)


def test_checkpoint_round_trip(tmp_path: Path) -> None:
    written = make_checkpoint()
    write_checkpoint(tmp_path / "new" / "folder", written)
    found = read(tmp_path / "new" / "folder")
    assert found is not None
    for name, value in vars(written).items():
        assert same(value, getattr(found, name)), name
    assert found.books[0].open is not None
    assert isinstance(found.books[0].open.id, ContributionId)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD, torch.optim.RMSprop, torch.optim.Adagrad])
def test_the_state_of_an_optimizer_survives(tmp_path: Path, kind: Any) -> None:
    parameters = [torch.nn.Parameter(torch.randn(3, 2)), torch.nn.Parameter(torch.randn(2))]
    optimizer = kind(parameters, lr=0.1)
    for parameter in parameters:
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    write_checkpoint(tmp_path, make_checkpoint(optimizer_state=optimizer.state_dict()))
    found = read(tmp_path)
    assert found is not None
    other = kind(parameters, lr=0.5)
    other.load_state_dict(found.optimizer_state)
    assert same(dict(optimizer.state_dict()), dict(other.state_dict()))


@pytest.mark.parametrize("is_fused", [False, True])
@pytest.mark.parametrize("saved_format", [torch.channels_last, torch.contiguous_format], ids=str)
def test_moments_keep_their_strides_unless_a_fused_kernel_needs_those_of_the_weight(tmp_path, saved_format, is_fused):
    def step(optimizer, scale):
        (weight,) = optimizer.param_groups[0]["params"]
        weight.detach().zero_()
        weight.grad = torch.empty_like(weight).copy_(torch.arange(24.0).view(2, 3, 2, 2) ** scale)
        optimizer.step()
        return weight, optimizer.state[weight]["exp_avg"].stride()

    first, again = (
        torch.optim.AdamW([torch.nn.Parameter(torch.zeros(2, 3, 2, 2).to(memory_format=one))], fused=is_fused)
        for one in (saved_format, torch.channels_last)
    )
    step(first, 2)
    write_checkpoint(tmp_path, make_checkpoint(optimizer_state=InnerOptimizers(first).save()))
    InnerOptimizers(again).load(read(tmp_path).optimizer_state, {})
    (expected, saved_strides), (found, strides) = step(first, 1), step(again, 1)
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=0)
    assert strides == (found.stride() if is_fused else saved_strides)


def test_a_local_tensor_of_a_rank_can_be_exported_whatever_its_strides() -> None:
    values = torch.arange(6.0).view(2, 3).T
    found = whole_buffers(make_checkpoint(shards=[("local", 0, "head", "", values)]))["head"]
    assert (found.is_contiguous(), found.tolist()) == (True, values.tolist())


def test_new_checkpoint_removes_the_old_files(tmp_path: Path) -> None:
    for num_steps in (1, 2, 2, 3):
        write_checkpoint(tmp_path, make_checkpoint(num_steps=num_steps))
    found = read(tmp_path)
    assert found is not None
    assert found.num_steps == 3
    assert len(list(tmp_path.iterdir())) == 2


def test_a_checkpoint_that_is_replaced_while_it_is_read_gives_the_newer_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restarted learner may read while the previous process is finishing its last write."""
    read_tensors = checkpoint._read_tensors

    def replace_first(*given: Any) -> Any:
        monkeypatch.undo()
        write_checkpoint(tmp_path, make_checkpoint(num_steps=2))
        return read_tensors(*given)

    write_checkpoint(tmp_path, make_checkpoint(num_steps=1))
    monkeypatch.setattr(checkpoint, "_read_tensors", replace_first)
    log = ListLogger()
    found = read(tmp_path, log)
    assert found is not None
    assert found.num_steps == 2
    assert log.records == []


def test_missing_checkpoint_logs_no_warning(tmp_path: Path) -> None:
    log = ListLogger()
    assert read(tmp_path / "nothing here", log) is None
    assert log.records == []


def test_a_crash_before_the_index_was_replaced_leaves_the_older_one(tmp_path: Path) -> None:
    write_checkpoint(tmp_path, make_checkpoint(num_steps=1))
    (tmp_path / "checkpoint-2-00000000.safetensors").write_bytes(b"whole, but named by no index")
    (tmp_path / "checkpoint-3-00000000.tmp").write_bytes(b"half")
    (tmp_path / "checkpoint.tmp").write_bytes(b"half")
    (tmp_path / ".tmpAbC").write_bytes(b"half")
    found = read(tmp_path)
    assert found is not None
    assert found.num_steps == 1
    write_checkpoint(tmp_path, make_checkpoint(num_steps=4))
    assert len(list(tmp_path.iterdir())) == 2


@settings(max_examples=25)
@given(data=st.data())
def test_a_flipped_bit_anywhere_is_noticed(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    folder = tmp_path_factory.mktemp("checkpoint")
    write_checkpoint(folder, make_checkpoint())
    path = data.draw(st.sampled_from(sorted(folder.iterdir(), key=lambda one: one.suffix)))
    content = bytearray(path.read_bytes())
    content[data.draw(st.integers(0, len(content) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    path.write_bytes(content)
    log = ListLogger()
    assert read(folder, log) is None
    assert log.events() == ["checkpoint.damaged"]


@pytest.mark.parametrize("keep", [0, 1, 64, 65, 200])
def test_truncated_file_is_detected(tmp_path: Path, keep: int) -> None:
    for pattern in ("checkpoint.json", "*.safetensors"):
        write_checkpoint(tmp_path, make_checkpoint())
        (path,) = tmp_path.glob(pattern)
        os.truncate(path, keep)
        assert read(tmp_path) is None


def test_a_missing_tensors_file_is_noticed(tmp_path: Path) -> None:
    write_checkpoint(tmp_path, make_checkpoint())
    for path in tmp_path.glob("*.safetensors"):
        path.unlink()
    log = ListLogger()
    assert read(tmp_path, log) is None
    assert "cannot be read" in log.records[0][2]["text"]


def rewrite(folder: Path, **changes: Any) -> None:
    """Change the index and update its digest, as a newer release might."""
    path = folder / "checkpoint.json"
    content = json.loads(path.read_bytes().split(b"\n")[1])
    text = json.dumps({**content, **changes}).encode()
    path.write_bytes(digest_of(text).encode() + b"\n" + text + b"\n")


@pytest.mark.parametrize(
    "changes",
    [
        {"format": 99},
        {"cursor": {"x": 1}},
        {"books": [{"fragment": "zero"}]},
        {"optimizer_state": {"tensor": "no such tensor"}},
        {"tensors_file": "../../etc/passwd"},
        {"extra": 1},
    ],
)
def test_invalid_index_is_detected(tmp_path: Path, changes: dict[str, Any]) -> None:
    write_checkpoint(tmp_path, make_checkpoint())
    rewrite(tmp_path, **changes)
    log = ListLogger()
    assert read(tmp_path, log) is None
    assert log.events() == ["checkpoint.damaged"]


@pytest.mark.parametrize(
    "changes", [{"learner": "us-1"}, {"run": "other"}, {"manifest_digest": "e" * 64}], ids=["learner", "run", "model"]
)
def test_intact_foreign_checkpoint_is_refused_and_kept(tmp_path: Path, changes: dict[str, str]) -> None:
    write_checkpoint(tmp_path, make_checkpoint())
    with pytest.raises(ConfigError, match="another checkpoint folder"):
        read(tmp_path, **changes)
    assert read(tmp_path) is not None


@pytest.mark.parametrize("state", [{"a": {1, 2}}, {"a": object()}, {(1, 2): 3}])
def test_unserialisable_optimizer_state_is_refused(tmp_path: Path, state: Any) -> None:
    with pytest.raises(ConfigError, match="cannot be checkpointed"):
        write_checkpoint(tmp_path, make_checkpoint(optimizer_state=OrderedDict(state)))


def test_failed_write_is_logged_without_raising(tmp_path: Path) -> None:
    occupied = tmp_path / "a file"
    occupied.write_text("in the way")
    log = ListLogger()
    writer = CheckpointWriter(occupied, learner="us-0", clock=ManualClock(), log=log)
    writer.start(make_checkpoint())
    writer.wait()
    assert not writer.is_busy
    assert log.events() == ["checkpoint.failed"]


def test_background_write_is_logged(tmp_path: Path) -> None:
    log = ListLogger()
    writer = CheckpointWriter(tmp_path, learner="us-0", clock=ManualClock(), log=log)
    writer.start(make_checkpoint())
    writer.wait()
    (record,) = log.records
    assert record[1] == "checkpoint.written"
    assert read(tmp_path) is not None


def test_out_of_memory_during_a_write_is_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise MemoryError

    log = ListLogger()
    writer = CheckpointWriter(tmp_path, learner="us-0", clock=ManualClock(), log=log)
    monkeypatch.setattr("isles.workers.learner.checkpoint.save_file", refuse)
    writer.start(make_checkpoint())
    writer.wait()
    ((_, event, fields),) = log.records
    assert (event, fields["text"]) == ("checkpoint.failed", "MemoryError()")


def test_write_is_synchronous_if_no_thread_can_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    writer = CheckpointWriter(tmp_path, learner="us-0", clock=ManualClock(), log=ListLogger())
    monkeypatch.setattr(threading.Thread, "start", refuse)
    writer.start(make_checkpoint())
    assert read(tmp_path) is not None
    assert not writer.is_busy
    writer.wait()


@pytest.mark.parametrize("changes", [{"learner": "us-1"}, {"run": "other"}, {"manifest_digest": "e" * 64}])
def test_write_reuses_no_file_and_keeps_a_foreign_checkpoint(tmp_path: Path, changes: dict[str, str]) -> None:
    write_checkpoint(tmp_path, make_checkpoint())
    (first,) = tmp_path.glob("*.safetensors")
    write_checkpoint(tmp_path, make_checkpoint(incarnation="cccccccc"))
    (second,) = tmp_path.glob("*.safetensors")
    assert first != second, "a crash between two writes must leave one of them whole"
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(ConfigError, match="Use another checkpoint folder"):
        write_checkpoint(tmp_path, make_checkpoint(**changes))
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_damaged_foreign_checkpoint_is_replaced(tmp_path: Path) -> None:
    path = write_checkpoint(tmp_path, make_checkpoint(learner="us-1"))
    path.write_bytes(path.read_bytes()[:-9])
    write_checkpoint(tmp_path, make_checkpoint())
    assert read(tmp_path) is not None
