"""What a run has learned is written to a file that other programs read."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from torch import nn

from isles.ops.cli import export
from isles.ops.cli.export import broker_of, read_description, stream_parameters, write_parameters
from isles.ops.monitor.client import BrokerEndpoint, operator_hello
from isles.ops.run_dir import RunFolder
from isles.proto.client.connection import Connection
from isles.proto.errors import UnreachableError, UsageError
from isles.proto.runtime.clock import SystemClock


@pytest.fixture
def reach(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> BrokerEndpoint:
    """The way of a command to the broker of this world."""

    def connect(_: BrokerEndpoint) -> Connection:
        return Connection(operator_hello("operator"), cluster.transport.connect(), SystemClock())

    monkeypatch.setattr(BrokerEndpoint, "connect", connect)
    return BrokerEndpoint("memory")


def write_file(reach, path):
    with stream_parameters(reach, 30.0) as parameters:
        return write_parameters(parameters, path)


def test_an_export_is_a_file_that_others_load_with_tied_tensors_under_each_name(
    cluster: Any, reach: BrokerEndpoint, tmp_path: Path
) -> None:
    model = nn.ModuleDict({"words": nn.Embedding(8, 6), "head": nn.Linear(6, 8, bias=False), "norm": nn.LayerNorm(6)})
    model.head.weight = model.words.weight
    toy = cluster.make(model=model)
    toy.learner.start()
    toy.learner.close()

    path = tmp_path / "all.safetensors"
    assert write_file(reach, path) == f"wrote {8 * 6 + 2 * 6} parameters to {path}"
    with safe_open(path, framework="pt") as file:
        assert file.metadata()["format"] == "pt", "without it some libraries refuse the file"
    assert read_description(path)["run"] == "toy"
    saved = load_file(path)
    assert saved.keys() == model.state_dict().keys()
    assert all(torch.equal(saved[name], one) for name, one in model.state_dict().items())


def test_exports_of_the_same_parameters_are_the_same_bytes(cluster: Any, reach: BrokerEndpoint, tmp_path: Path) -> None:
    toy = cluster.make()
    toy.learner.start()
    toy.learner.close()
    path, found = tmp_path / "all.safetensors", set()
    for _ in range(10):
        write_file(reach, path)
        found.add(path.read_bytes())
    assert len(found) == 1


def test_an_export_does_not_take_the_place_of_a_device_or_a_pipe(
    cluster: Any, reach: BrokerEndpoint, tmp_path: Path
) -> None:
    toy = cluster.make()
    toy.learner.start()
    toy.learner.close()
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(UsageError, match="pipe cannot be written: the destination is not a regular file"):
        write_file(reach, pipe)
    assert pipe.is_fifo()


def test_an_export_waits_for_another_one_that_has_the_store_of_a_stopped_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "store").mkdir()
    other = RunFolder(tmp_path)

    class Silence:
        """The way to the broker that the stopped run had; the other export ends while it is tried."""

        def wait_for_welcome(self, timeout_seconds: float, *, address: str) -> None:
            other.__exit__()
            raise UnreachableError("nobody answers")

        def close(self) -> None:
            pass

    @contextmanager
    def temporary_broker(folder: RunFolder, _timeout: float) -> Iterator[BrokerEndpoint]:
        assert folder.is_locked()
        yield BrokerEndpoint("its own")

    monkeypatch.setattr(BrokerEndpoint, "connect", lambda _: Silence())
    monkeypatch.setattr(export, "temporary_broker", temporary_broker)
    with other, broker_of(tmp_path, 30.0) as found:
        assert found == BrokerEndpoint("its own")
