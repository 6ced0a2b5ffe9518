"""Suggested next commands after a run ends."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from isles.ops.launcher.report import next_steps
from isles.ops.run_dir import RunFolder
from isles.proto.run_record import Budget


@pytest.mark.parametrize(
    ("task", "words"),
    [
        ("gpt", ["--prompt", "def "]),
        ("examples.own_task:make", ["--task", "examples.own_task:make", "--prompt", "..."]),
    ],
)
def test_trained_parameters_are_tried_with_the_task_that_trained_them(
    task: str, words: list[str], tmp_path: Path
) -> None:
    folder = RunFolder(tmp_path / "a run")
    steps = dict(next_steps(folder, "finished", task, Budget(tokens=100)))
    command = shlex.split(steps["sample"])
    assert command[-len(words) :] == words
    assert command[command.index("--run-dir") + 1] == str(folder.path)
    assert steps["train longer"].endswith("--tokens 200")


def test_a_run_that_is_not_finished_is_gone_on_with(tmp_path: Path) -> None:
    steps = dict(next_steps(RunFolder(tmp_path), "interrupted", "gpt", Budget(rounds=3)))
    assert "sample" not in steps
    assert steps["resume"].endswith(f"up --run-dir {tmp_path}")
