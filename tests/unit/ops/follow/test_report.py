"""Suggested next commands after a run ends."""

import json
import shlex
from pathlib import Path

import pytest

from isles.ops.follow.hints import Hints
from isles.ops.follow.report import print_new_summary, print_summary
from isles.ops.follow.summary import Summary, summarise
from isles.ops.monitor.loss_curve import LossCurve
from isles.ops.run_dir import RunFolder
from isles.proto.messages import EarlyStop
from isles.proto.run.record import Budget


@pytest.mark.parametrize(
    ("task", "arguments"),
    [
        ("gpt", ["--prompt", "def "]),
        ("examples.own_task:make", ["--task", "examples.own_task:make", "--prompt", "..."]),
    ],
)
def test_sample_command_names_the_task(task: str, arguments: list[str], tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "a run")
    steps = dict(Hints().next_steps(folder, "finished", task, Budget(tokens=100)))
    command = shlex.split(steps["sample"])
    assert command[-len(arguments) :] == arguments
    assert command[command.index("--run-dir") + 1] == str(folder.path)
    assert steps["train longer"].endswith("--tokens 200")


def test_unfinished_run_suggests_resuming(tmp_path: Path) -> None:
    steps = dict(Hints().next_steps(RunFolder(tmp_path), "interrupted", "gpt", Budget(rounds=3)))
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
    assert dict(Hints().next_steps(folder, "finished", "hf", budget))["train longer"].endswith(flag)


@pytest.mark.parametrize(
    ("patience", "stretch", "progress", "suggested"),
    [
        (2, "tenth", 0.4, 4),
        (5, "tenth", 0.6, 9),
        (9, "tenth", 0.95, 0),
        (8, "epoch", 0.1, 16),
        (8, "epoch", 0.75, 9),  # of 12 epochs
        (8, "", 0.75, 16),
    ],
)
def test_the_suggested_patience_can_still_end_the_run(patience, stretch, progress, suggested, tmp_path, capsys):
    stop = EarlyStop(patience=patience, stretch=stretch, progress=progress)
    print_summary(RunFolder(tmp_path), Summary(status="finished", task="gpt", early_stop=stop), Budget(tokens=100))
    assert f"--early-stopping-patience {suggested}\n" in capsys.readouterr().out


def test_the_summary_of_a_script_names_the_files_with_its_output(tmp_path, capsys):
    folder = RunFolder(tmp_path)
    folder.logs.mkdir()
    for name, text in {"us-0": "", "us-1": "error 0.1", "us-2": "error 0.1", "outer": "a warning"}.items():
        folder.errors(name).write_text(text)
    workers = [{"learner": f"us-{number}", "region": "us", "merged_share": 0.25} for number in range(4)]
    print_summary(folder, Summary(status="finished", task="", workers=workers), None)
    assert f"script's output  {folder.errors('us-1')} and 1 more\n" in capsys.readouterr().out


def test_only_an_adapter_gets_the_merge_command(tmp_path):
    folder = RunFolder(tmp_path / "a run")
    assert "merge into base" not in dict(Hints().next_steps(folder, "finished", "hf", Budget(tokens=9)))
    folder.model_dir.mkdir(parents=True)
    (folder.model_dir / "adapter_config.json").write_text("{}")
    command = shlex.split(dict(Hints().next_steps(folder, "finished", "hf", Budget(tokens=9)))["merge into base"])
    assert command[1:] == ["export", "--run-dir", str(folder.path), "--merge", "--output", str(folder.path / "merged")]


@pytest.mark.parametrize(("unit", "can_sample"), [("examples", False), ("tokens", True)])
def test_a_custom_task_gets_its_own_unit_and_hints(tmp_path, capsys, unit, can_sample):
    folder = RunFolder(tmp_path)
    folder.logs.mkdir()
    event = {"timestamp": "2026-01-01T00:00:00Z", "event": "steps.planned", "can_sample": can_sample}
    folder.log("us-0").write_text(json.dumps(event) + "\n")
    summary = summarise(
        None,
        LossCurve(),
        ended="finished",
        text="",
        wall_seconds=1,
        starts=1,
        restarts={},
        task="own:make",
        num_fragments=1,
    )
    print_summary(folder, summary.model_copy(update={"num_parameters": 9, "token_unit": unit}), Budget(tokens=9))
    printed = capsys.readouterr().out
    assert f"  {unit} " in printed
    assert ("isles sample" in printed) == can_sample


@pytest.mark.parametrize(
    ("progress", "settings", "words"),
    [(1, {"run.tokens": 3000}, "--tokens 6k"), (0.5, {"run.rounds": 40}, "--rounds 40 && "), (1, {}, " ...")],
)
def test_the_summary_of_another_process_names_a_budget_to_train_on_with(progress, settings, words, tmp_path, capsys):
    folder = RunFolder(tmp_path)
    folder.summary.write_text(Summary(status="finished", progress=progress, settings=settings).model_dump_json())
    print_new_summary(folder, None)
    assert words in next(line for line in capsys.readouterr().out.splitlines() if "train longer" in line)
