"""`isles follow`, `isles wait` and `isles supervise` in a run that was started by hand."""

import json

import pytest
from safetensors import safe_open

from isles.ops.monitor.logs import parse
from support.ports import HOST, free_ports

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TASK = """
import os, torch
from torch.utils.data import TensorDataset

class Task:
    def __init__(self, _settings):
        x = torch.randn(4000, 8, generator=torch.Generator().manual_seed(0))
        self.dataset, self.validation_dataset = TensorDataset(x), TensorDataset(x[:8])

    def build_model(self, seed):
        torch.manual_seed(seed)
        return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 8))

    def loss(self, model, batch):
        return (model(batch[0]) - batch[0]).square().mean() * float(os.environ.get("FACTOR", 1))
"""
ON_EVENT = "sh -c 'cat >> events.jsonl'"


class HandStarted:
    def __init__(self, start, folder):
        self.start, self.folder, self.port = start, folder, free_ports(3)[0]
        self.address = f"--broker={HOST}:{self.port}"
        (folder / "task.py").write_text(TASK)

    def broker(self):
        broker = self.start("isles", "broker", "--store=store", f"--port={self.port}")
        broker.expect("broker.started")
        return broker

    def supervised(self, *words, **variables):
        return self.start("isles", "supervise", "isles", *words, self.address, **variables)

    def worker(self, name, *words, **variables):
        own = [f"--id={name}", "--task=task:Task", "--batch-size=8", "--step-seconds=0.01"]
        return self.supervised("worker", *own, *words, **variables)

    def follow(self, *words):
        return self.start("isles", "follow", self.address, "--output=out", "--on-event", ON_EVENT, *words)

    def wait(self):
        return self.start("isles", "wait", self.address, "--output=out")

    def events(self, kind=None):
        path = self.folder / "events.jsonl"
        events = map(parse, path.read_text().splitlines() if path.exists() else ())
        return [one for one in events if one and kind in (None, one["event"])]

    @property
    def summary(self):
        return json.loads((self.folder / "out/summary.json").read_text())


@pytest.fixture
def run(start, tmp_path):
    return HandStarted(start, tmp_path)


@pytest.mark.soak
def test_a_run_ends_with_its_model_through_a_broken_worker_and_kills(run):
    broker, follower, waiting = run.broker(), run.follow(), run.wait()
    run.start("isles", "outer", run.address)
    run.supervised("evaluate", "--task=task:Task", "--save-best", "--save-dir=models", "--quiet-seconds=1")
    good = run.worker("good", "--tokens=120k")
    good.expect("learner.joined")
    bad = run.worker("bad", FACTOR="nan")
    assert bad.finish(1).count('"child.died"') == 2
    follower.until(lambda: any(one["name"] == "child.abandoned" for one in run.events("alert")))
    follower.until(lambda: run.events("model.saved"))
    good.terminate()
    good.finish()
    assert waiting.poll() is None  # its last worker was stopped, and has not failed

    for process in (follower, broker):
        process.kill()
        process.wait()
    run.broker()
    follower = run.follow()
    run.supervised("worker", "--id=good", "--task=task:Task", "--gradient-accumulation=32")
    assert "Finished after" in follower.finish()
    assert "Finished after" in waiting.finish()

    summary = run.summary
    assert summary["val_loss_last"] < summary["val_loss_first"]
    assert round(summary["losses"][-1]["tokens"]) == summary["tokens_merged"]
    (warning,) = summary["warnings"]
    assert warning.startswith("bad failed 3 times with the same error")
    assert summary["restarts_by_process"] == {"bad": 2, "good": 1, "broker": 1}
    with safe_open(run.folder / "out/model.safetensors", "numpy") as file:
        assert round(json.loads(file.metadata()["isles"])["tokens"]) == summary["tokens_merged"]

    assert "Finished after" in run.follow().finish()
    *earlier, end = run.events()
    assert (end["event"], end["summary"]) == ("run.finished", summary)
    assert [one["name"] for one in run.events("alert")].count("child.abandoned") == 1
    saved = [(one["path"], one["tokens"]) for one in earlier if one["event"] == "model.saved"]
    assert len(saved) == len(set(saved))
    assert saved[-1] == (str(run.folder / "out/model.safetensors"), summary["tokens_merged"])
    assert not [one for one in earlier if one["event"] == "run.finished"]


def test_workers_that_fail_before_the_run_exists_fail_it_with_their_error(run):
    (run.folder / "out").mkdir()
    (run.folder / "out/model.safetensors").write_text("of another run")
    run.broker()
    follower, waiting = run.follow(), run.wait()
    run.supervised("worker", "--task.corpus=no_such_corpus").finish(2)
    for process in (follower, waiting):
        assert "no_such_corpus" in process.finish(1)
    assert run.summary["status"] == "failed"
    assert run.events()[-1]["status"] == "failed"
    assert (run.folder / "out/earlier-1/model.safetensors").read_text() == "of another run"
    assert "no follower is writing" in run.start("isles", "wait", run.address, "--output=other", "--timeout=10").finish(
        2
    )


def test_a_worker_that_cannot_reach_its_data_is_given_up_although_its_broker_answers(run):
    (program := run.folder / "isles").write_text("#!/bin/sh\necho 'isles: The Hub does not answer.'; exit 5\n")
    program.chmod(0o755)
    run.broker()
    assert "failed 3 times with the same error" in run.start(
        "isles", "supervise", program, "worker", run.address
    ).finish(5)
