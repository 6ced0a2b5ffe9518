"""`isles up` continues without a failed evaluator or worker, and ends when no worker is left."""

import json
import sys

import pytest

from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(600)]

TASK = """
import os, sys, threading, time, torch
from isles.workers.trainer.training import watchdog

class Task:
    dataset = torch.arange(100.0).unsqueeze(1)

    def __init__(self, settings):
        self.has_validated = self.has_skipped = False

    def build_model(self, seed):
        torch.manual_seed(seed)
        return torch.nn.Sequential(torch.nn.Linear(1, 5), torch.nn.Tanh(), torch.nn.Linear(5, 1))

    def loss(self, model, batch):
        if "us-1" in sys.argv:
            if not self.has_skipped:  # a step that is no progress
                self.has_skipped = True
                if not os.path.exists("has-hung"):
                    watchdog.STEP_SECONDS_MIN = watchdog.STEP_FACTOR = 1
                return model(batch).mean() * torch.nan
            if not os.path.exists("has-hung"):
                os.mkdir("has-hung")
                threading.Event().wait()
            raise RuntimeError(f"bad shape in process {os.getpid()}")
        while not os.path.exists("may-train"):
            time.sleep(0.05)
        return model(batch / 100).square().mean()

    def validation_loss(self, model):
        if self.has_validated:
            torch.empty(2**60)
        self.has_validated = True
        return 7.0
"""
FLAGS = ("--task=failing:Task", "--device=cpu", "--tokens=400", "--set=evaluator.every_seconds_min=0")

LATE_ERROR = """
import os, sys, threading, torch, isles
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for _ in isles.Learner(model, optimizer).steps(8):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
while not os.path.exists(sys.argv[1]):
    threading.Event().wait(0.05)
raise OSError("cannot save")
"""


def crashes_in_status(run):
    checked = run.isles("status", run.run_dir, "--check", "--json", f"--timeout={WAIT_SECONDS}")
    assert checked.returncode == 1, checked.stderr
    findings = [one for one in json.loads(checked.stdout)["health"]["findings"] if one["name"].startswith("child.")]
    return {one["subjects"][0]: f"{one['text']} {one['remedy']}" for one in findings}


def test_a_run_finishes_without_its_evaluator_and_one_worker(small_run, tmp_path):
    (tmp_path / "failing.py").write_text(TASK)
    process = small_run.start(*FLAGS, "--workers=us=2", "--batch-size=4")
    small_run.wait_for(process, lambda: small_run.count("up", "child.abandoned") > 0, "the end of us-1")
    assert crashes_in_status(small_run).keys() == {"us-1"}
    (tmp_path / "may-train").touch()
    output, error = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 0, error
    summary = json.loads((small_run.run_dir / "summary.json").read_text())
    assert (summary["status"], summary["restarts_by_process"]) == ("finished", {"us-1": 3})
    [hang] = [event for event in small_run.events("us-1") if event["event"] == "step.hung"]
    assert "failing.py" in hang["stack"]
    assert (summary["val_loss_first"], summary["val_loss_last"]) == (7.0, None)
    assert (small_run.run_dir / "model.safetensors").exists()
    worker, evaluator = summary["warnings"]
    assert worker.startswith("us-1 failed 3 times with the same error")
    assert "bad shape" in worker
    assert "evaluator.offload" in evaluator
    assert [one["text"] for one in small_run.events("up") if one["event"] == "child.abandoned"] == [worker, evaluator]
    assert crashes_in_status(small_run) == {"us-1": worker, "evaluator": evaluator}
    assert worker in output
    assert evaluator in output
    assert "unknown for the final model" in output


def test_the_model_is_written_once_while_a_script_still_runs_and_its_late_error_is_named(small_run, tmp_path):
    (tmp_path / "train.py").write_text(LATE_ERROR)
    flags = "--workers=us=1", "--on-event=sh -c 'cat >> events'"
    model = small_run.run_dir / "model.safetensors"
    small_run.finish(small_run.spawn("up", small_run.run_dir, *flags, "--", sys.executable, "train.py", model))
    [warning] = json.loads((small_run.run_dir / "summary.json").read_text())["warnings"]
    assert "OSError: cannot save. " in warning
    assert "OSError: cannot save. " in crashes_in_status(small_run)["us-0"]
    events = [json.loads(line) for line in (tmp_path / "events").read_text().splitlines()]
    assert [one["event"] for one in events].count("model.saved") == 1
    assert "OSError: cannot save" in next(one["text"] for one in events if one.get("name") == "child.crashed")
