"""Export of a run's parameters to a safetensors file."""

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

from isles.ops.admin.export import read_description, stream_parameters, write_parameters
from isles.ops.launcher.temporary_broker import broker_of
from isles.ops.monitor.client import BrokerEndpoint, operator_hello
from isles.ops.run_dir import RunFolder
from isles.proto.client.connection import Connection
from isles.proto.errors import UnreachableError, UsageError
from isles.proto.runtime.clock import SystemClock


@pytest.fixture
def endpoint(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> BrokerEndpoint:
    """An endpoint that connects to this cluster's broker."""

    def connect(_: BrokerEndpoint) -> Connection:
        return Connection(operator_hello("operator"), cluster.transport.connect(), SystemClock())

    monkeypatch.setattr(BrokerEndpoint, "connect", connect)
    return BrokerEndpoint("memory")


def write_file(endpoint, path):
    with stream_parameters(endpoint, 30.0) as parameters:
        return write_parameters(parameters, path)


def test_export_stores_tied_tensors_under_each_name(cluster: Any, endpoint: BrokerEndpoint, tmp_path: Path) -> None:
    model = nn.ModuleDict({"words": nn.Embedding(8, 6), "head": nn.Linear(6, 8, bias=False), "norm": nn.LayerNorm(6)})
    model.head.weight = model.words.weight
    toy = cluster.make(model=model)
    toy.learner.start()
    toy.learner.close()

    path = tmp_path / "all.safetensors"
    assert write_file(endpoint, path) == f"wrote {8 * 6 + 2 * 6} parameters to {path}"
    with safe_open(path, framework="pt") as file:
        assert file.metadata()["format"] == "pt", "without it some libraries refuse the file"
    assert read_description(path)["run"] == "toy"
    saved = load_file(path)
    assert saved.keys() == model.state_dict().keys()
    assert all(torch.equal(saved[name], one) for name, one in model.state_dict().items())


def test_export_is_reproducible(cluster: Any, endpoint: BrokerEndpoint, tmp_path: Path) -> None:
    toy = cluster.make()
    toy.learner.start()
    toy.learner.close()
    path, found = tmp_path / "all.safetensors", set()
    for _ in range(10):
        write_file(endpoint, path)
        found.add(path.read_bytes())
    assert len(found) == 1


def test_export_refuses_to_replace_a_pipe(cluster: Any, endpoint: BrokerEndpoint, tmp_path: Path) -> None:
    toy = cluster.make()
    toy.learner.start()
    toy.learner.close()
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(UsageError, match="pipe cannot be written: the destination is not a regular file"):
        write_file(endpoint, pipe)
    assert pipe.is_fifo()


def test_export_waits_for_concurrent_export_of_a_stopped_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    other = RunFolder(tmp_path)

    class UnreachableConnection:
        """A connection to the stopped run's broker. The other export finishes during the attempt."""

        def wait_for_welcome(self, timeout_seconds: float, *, address: str) -> None:
            other.__exit__()
            raise UnreachableError("nobody answers")

        def close(self) -> None:
            pass

    @contextmanager
    def temporary_broker(folder: RunFolder, _timeout: float) -> Iterator[BrokerEndpoint]:
        assert folder.is_locked()
        yield BrokerEndpoint("its own")

    monkeypatch.setattr(BrokerEndpoint, "connect", lambda _: UnreachableConnection())
    monkeypatch.setattr("isles.ops.launcher.temporary_broker.temporary_broker", temporary_broker)
    with other, broker_of(tmp_path, 30.0) as found:
        assert found == BrokerEndpoint("its own")
