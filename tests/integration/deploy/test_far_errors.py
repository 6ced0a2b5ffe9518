"""A marker in a site's rows reaches home in its errors only if the data is shared."""

import pytest

from support.ports import HOST, free_ports

pytestmark = pytest.mark.long

MARKER = "Qzx"
TASK = """
import json, pathlib, torch
from isles.workers.learner import checkpoint

ROW = pathlib.Path("rows.csv").read_text().splitlines()[0]

def fail(*_):
    raise OSError(ROW)

checkpoint.write_checkpoint = fail

class Task:
    def __init__(self, _settings):
        if pathlib.Path("crash").exists():  # the second start fails before the task says what its data is
            from isles.proto.errors import ConfigError
            raise ConfigError("early " + ROW)
        self.dataset = torch.utils.data.TensorDataset(torch.randn(400, 8))
        print(json.dumps({"level": "warning", "event": ROW, "text": ROW}), flush=True)

    def build_model(self, seed):
        return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 8))

    def loss(self, model, batch):
        if pathlib.Path("crash").exists():
            raise LookupError("late " + ROW)
        return model(batch[0]).square().mean()
"""


@pytest.mark.parametrize("is_private", [True, False])
def test_home_learns_of_every_error_but_gets_no_private_row(start, tmp_path, is_private):
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "rows.csv").write_text(f"{MARKER},1964-08-12,positive\n")
    port, home = free_ports(3)[0], tmp_path / "home"
    broker = start("isles", "broker", "--store=store", f"--port={port}", folder=home)
    broker.expect("broker.started")
    flags = ["--task=task:Task", "--tokens=1M", "--step-seconds=0.05", "--log-level=warning", "--id=far", "--region=eu"]
    flags += ["--checkpoint-dir=saved", "--checkpoint-seconds=1", *["--private-data"] * is_private]
    worker = start("isles", "supervise", "isles", "worker", f"--broker={HOST}:{port}", *flags)
    broker.expect("checkpoint.failing")
    (tmp_path / "crash").touch()
    assert f"early {MARKER}" in worker.finish(2)

    def complete_tail():  # the broker serves an event only once its next tick has stored it
        text = start("isles", "tail", f"--broker={HOST}:{port}", "--no-follow", folder=home).finish()
        return "remote.crashed" in text and "child.abandoned" in text and text

    tail = broker.until(complete_tail)
    broker.close()

    [crash] = [line for line in tail.splitlines() if "remote.crashed" in line]
    assert all(word in crash for word in (" far ", "region=eu", "LookupError" if is_private else f"late {MARKER}"))
    assert "cannot run (exit code 2): ConfigError." in tail
    everything = b"".join(path.read_bytes() for path in home.rglob("*") if path.is_file())
    assert (f"{MARKER},1964".encode() in everything) != is_private
    assert f"early {MARKER}".encode() not in everything
