"""Suggested next commands after a run ends."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from isles.ops.launcher.report import next_steps
from isles.ops.run_dir import RunFolder
from isles.proto.run_record import Budget


@pytest.mark.parametrize(
    ("task", "arguments"),
    [
        ("gpt", ["--prompt", "def "]),
        ("examples.own_task:make", ["--task", "examples.own_task:make", "--prompt", "..."]),
    ],
)
def test_sample_command_names_the_task(task: str, arguments: list[str], tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "a run")
    steps = dict(next_steps(folder, "finished", task, Budget(tokens=100)))
    command = shlex.split(steps["sample"])
    assert command[-len(arguments) :] == arguments
    assert command[command.index("--run-dir") + 1] == str(folder.path)
    assert steps["train longer"].endswith("--tokens 200")


def test_unfinished_run_suggests_resuming(tmp_path: Path) -> None:
    steps = dict(next_steps(RunFolder(tmp_path), "interrupted", "gpt", Budget(rounds=3)))
    assert "sample" not in steps
    assert steps["resume"].endswith(f"up --run-dir {tmp_path}")
