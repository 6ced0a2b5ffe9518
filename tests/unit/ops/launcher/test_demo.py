"""The budget of `make demo`, and when it prints a sample."""

import json

import pytest

from isles.ops.cli import main
from isles.ops.launcher.demo import DEMO_TOKENS, DEMO_VARIABLE, print_demo_sample
from isles.ops.launcher.launch import Launch
from isles.ops.run_dir import RunFolder
from isles.proto.run.record import Budget


@pytest.fixture
def budget_of(tmp_path, monkeypatch):
    """Run `isles up` until it would start processes, and return its budget."""
    budgets = []

    def launch(self):
        budgets.append(self.budget)
        self._begin()
        return 0

    def run(*flags):
        main.run(["up", f"--run-dir={tmp_path / 'run'}", "--device=cpu", *flags])
        return budgets.pop()

    monkeypatch.setattr(Launch, "run", launch)
    return run


def test_isles_up_keeps_its_default_and_so_does_its_folder_under_make_demo(budget_of, monkeypatch):
    assert budget_of() == Budget(tokens=1_600_000)
    monkeypatch.setenv(DEMO_VARIABLE, "1")
    assert budget_of() == Budget(tokens=1_600_000)


@pytest.mark.parametrize(
    ("flags", "budget"),
    [([], Budget(tokens=DEMO_TOKENS)), (["--tokens=2M"], Budget(tokens=2_000_000)), (["--rounds=8"], Budget(rounds=8))],
)
def test_a_new_demo_stores_its_budget_or_that_of_its_flags(budget_of, monkeypatch, flags, budget):
    monkeypatch.setenv(DEMO_VARIABLE, "1")
    assert budget_of(*flags) == budget_of() == budget
    monkeypatch.delenv(DEMO_VARIABLE)
    assert budget_of() == budget


@pytest.mark.parametrize(("status", "task"), [("interrupted", "gpt"), ("finished", "my:task"), ("finished", "")])
def test_only_a_finished_run_of_the_demos_task_is_sampled(tmp_path, monkeypatch, capsys, status, task):
    monkeypatch.setenv(DEMO_VARIABLE, "1")
    folder = RunFolder(tmp_path)
    folder.summary.write_text(json.dumps({"status": status, "task": task}))
    folder.model.touch()
    print_demo_sample(folder)
    assert capsys.readouterr().out == ""
