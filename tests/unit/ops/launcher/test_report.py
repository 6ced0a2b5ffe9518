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


@pytest.mark.parametrize(
    ("budget", "tokens_per_epoch", "flag"),
    [
        (Budget(tokens=2755), 2755, "--epochs 2"),
        (Budget(tokens=689), 2755, "--epochs 0.5"),
        (Budget(tokens=2755), 0, "--tokens 5510"),
        (Budget(tokens=1_500_000), 0, "--tokens 3M"),
        (Budget(rounds=7), 0, "--rounds 14"),
    ],
)
def test_a_longer_run_is_suggested_in_the_unit_of_the_budget(budget, tokens_per_epoch, flag, tmp_path):
    folder = RunFolder(tmp_path)
    folder.write_epoch_size(1000)  # of an earlier start
    folder.write_epoch_size(tokens_per_epoch)
    assert dict(next_steps(folder, "finished", "hf", budget))["train longer"].endswith(flag)


def test_only_an_adapter_gets_the_merge_command(tmp_path):
    folder = RunFolder(tmp_path / "a run")
    assert "merge into base" not in dict(next_steps(folder, "finished", "hf", Budget(tokens=9)))
    folder.model_dir.mkdir(parents=True)
    (folder.model_dir / "adapter_config.json").write_text("{}")
    command = shlex.split(dict(next_steps(folder, "finished", "hf", Budget(tokens=9)))["merge into base"])
    assert command[1:] == ["export", "--run-dir", str(folder.path), "--merge", "--output", str(folder.path / "merged")]
