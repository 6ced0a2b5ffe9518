"""A stopped run resumes with other workers, regions and settings, and loses no work."""

import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from isles.proto.auth.key_files import client_file

pytestmark = [pytest.mark.long, pytest.mark.timeout(480)]

CHANGES = {
    "interval_steps": 9, "codec_up": "int8", "codec_down": "bf16", "apply_rule": "overwrite", "merge_rule": "mean",
    "outer_momentum": 0.9, "max_staleness": 32,
}  # fmt: skip


def test_resume_with_new_settings_and_workers_rejects_nothing(small_run: Any) -> None:
    process = small_run.begin("--workers=us=2", "--no-evaluator", "--rounds=1000", "--keep-history")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= 8, "round 8")
    os.kill(small_run.pid("outer"), signal.SIGSTOP)  # from now on contributions stay pending
    small_run.wait_for(process, lambda: num_pending(small_run) == 4, "pending work of both workers in both fragments")
    small_run.kill_everything(process)

    refused = small_run.isles("up", "--run-dir", small_run.run_dir, "--sync.num-fragments=3")
    assert refused.returncode == 2
    assert "the run main has 2 fragments and cannot have 3" in refused.stderr

    flags = [f"--sync.{name.replace('_', '-')}={value}" for name, value in CHANGES.items()]
    before = small_run.count("broker", "round.committed")
    process = small_run.start(*flags, "--workers=us=1,asia=2")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= before + 12, "12 more rounds")
    small_run.wait_for_rounds(process, "us-0", "asia-0", "asia-1")
    assert "settings were changed once" in small_run.isles("status", "--run-dir", small_run.run_dir).stdout
    process.send_signal(signal.SIGINT)
    process.communicate()
    summary = json.loads((small_run.run_dir / "summary.json").read_text(encoding="utf-8"))
    assert summary["contributions"]["rejected"] == 0
    assert summary["num_learners"] == 4

    changed = next(one for one in small_run.events("up") if one["event"] == "run.changed")
    assert changed["settings_epoch"] == 1
    changes = {key.removeprefix("sync."): pair for key, pair in changed["changes"].items()}
    assert changes.pop("outer_learning_rate") == ["automatic", 0.7]  # fixed with the rest of the outer step
    assert changes.pop("step_scaling") == [True, False]  # it needs the automatic outer step
    assert {key: after for key, (_, after) in changes.items()} == CHANGES
    history = small_run.ask("history", small_run.run_dir)
    epochs = [[one["settings_epoch"] for one in part["versions"][1:]] for part in history["fragments"]]
    assert all(one == sorted(one) and set(one) == {0, 1} for one in epochs)
    assert [settings["codec_up"] for settings in history["settings"]] == ["step1.5", "int8"]
    assert history["num_rejected"] == 0
    assert small_run.ask("replay", small_run.run_dir)["is_bit_equal"]
    check_first_merged(history)


def test_a_lowered_budget_outlasts_an_unchanged_start_and_a_cooldown_ends_the_run(small_run: Any) -> None:
    process = small_run.begin("--workers=us=1", "--no-evaluator", "--tokens=1B", "--keep-history")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= 8, "round 8")
    assert "1000000000 -> 500000000" in small_run.isles("change", small_run.run_dir, "--tokens=500M").stdout
    ended = small_run.isles("finish", small_run.run_dir).stdout
    assert all(text in " ".join(ended.split()) for text in ("--cooldown 10%", "never left its warm-up"))
    process.communicate()
    assert (
        "The warm-up takes" in next(one for one in small_run.events("us-0") if one["event"] == "steps.planned")["text"]
    )
    again = small_run.isles("up", small_run.run_dir, "--tokens=1B")
    assert "the budget stays at 500000000 tokens" in again.stderr
    assert "--tokens 500000000 && " in again.stdout

    before = json.loads((small_run.run_dir / "summary.json").read_bytes())["tokens_merged"]
    assert small_run.isles("finish", small_run.run_dir, "--cooldown=50%").returncode == 0
    summary = json.loads((small_run.run_dir / "summary.json").read_bytes())
    assert (summary["progress"], summary["tokens_merged"]) == (1, pytest.approx(1.5 * before, rel=0.05))
    assert "with a cooldown" in summary["text"]
    assert summary["settings"]["run.cooldown"]
    assert small_run.ask("replay", small_run.run_dir)["is_bit_equal"]


def num_pending(run: Any) -> int:
    """Count accepted contributions that are not merged yet. This run rejects none."""
    events = run.events("broker")
    accepted = sum(one["event"] == "contribution.accepted" for one in events)
    return accepted - sum(one["participants"] for one in events if one["event"] == "round.committed")


def check_first_merged(history: dict[str, Any]) -> None:
    """Check that the work of us-1, which did not return, was merged after the change."""
    later = [one for part in history["fragments"] for one in part["versions"] if one["settings_epoch"] == 1]
    assert any("us-1" in one["participants"] for one in later)


@pytest.mark.soak
def test_change_command_updates_a_stopped_store(small_run: Any, tmp_path: Path) -> None:
    process = small_run.begin("--workers=us=1", "--no-evaluator", "--rounds=1000")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= 2, "round 2")
    change = ("change", "--store", small_run.store, "--set", "sync.interval_steps=24")
    busy = small_run.isles(*change)
    assert busy.returncode == 2
    assert "another broker is using the store" in busy.stderr
    process.send_signal(signal.SIGINT)
    process.communicate()

    log = tmp_path / "change.jsonl"
    result = small_run.isles(*change, "--log-file", log)
    assert result.stdout == "run main, settings epoch 1: sync.interval_steps 6 -> 24\n"
    assert json.loads(log.read_text())["event"] == "run.changed"
    assert "nothing to change" in small_run.isles(*change).stdout
    assert "0.002 -> 0.001" in small_run.isles("change", small_run.run_dir, "--learning-rate=0.001").stdout
    process = small_run.start("--rounds=1000", "--lr=0.0005")
    small_run.wait_for(process, lambda: small_run.count("us-0", "learner.joined") == 2, "resuming")
    assert "0.0005 -> 0.0001" in small_run.isles("change", small_run.run_dir, "--lr=1e-4").stdout
    process.send_signal(signal.SIGINT)
    process.communicate()
    assert "interval_steps = 24" in (small_run.run_dir / "config.toml").read_text(encoding="utf-8")


@pytest.mark.soak
def test_live_run_follows_a_raised_budget_and_replays(small_run: Any) -> None:
    process = small_run.begin("--workers=us=1", "--rounds=100", "--sync.outer-schedule=linear", "--keep-history")
    small_run.wait_for(process, lambda: small_run.count("broker", "round.committed") >= 8, "round 8")
    worker = small_run.pid("us-0")
    os.kill(worker, signal.SIGSTOP)
    change = ("change", "--run-dir", small_run.run_dir, "--rounds=140")
    try:
        small_run.wait_for(process, lambda: small_run.count("up", "model.described"), "`up` to see the first budget")
        assert "Only the budget and learning rate can" in small_run.isles(*change, "--sync.quorum=2").stderr
        assert (
            "has the role worker"
            in small_run.isles(*change, "--key", client_file(small_run.run_dir / "keys", "us-0")).stderr
        )
        assert small_run.isles(*change).stdout == "run main, settings epoch 0: run.rounds 100 -> 140\n"
    finally:
        os.kill(worker, signal.SIGCONT)
    out, err = process.communicate()
    assert process.returncode == 0, err
    assert "budget raised from 100 to 140 rounds" in out
    assert "--rounds 280" in out
    summary = json.loads((small_run.run_dir / "summary.json").read_text())
    assert (summary["rounds_committed"] >= 140, summary["restarts"], summary["warnings"]) == (True, 0, [])
    assert round(summary["losses"][-1]["tokens"]) == summary["tokens_merged"]
    history = small_run.ask("history", small_run.run_dir)["fragments"][0]["versions"]
    rates = {one["version"]: one["learning_rate"] for one in history}
    assert [rates[2], rates[61]] == pytest.approx([0.7 * (1 - 0.9 * 2 / 100), 0.7 * (1 - 0.9 * 120 / 140)])
    assert small_run.isles("check", small_run.run_dir).returncode == 0


# ------------------------------------------------------------------------------------------------------ initial weights


def test_a_run_starts_from_the_weights_of_another(small_runs: Callable[[str], Any]) -> None:
    first, second = small_runs("first"), small_runs("second")
    summary = first.finish(first.begin("--workers=us=1", "--rounds=12"))
    weights = first.run_dir / "model.safetensors"
    init = ("init", "--from", weights, "--run-dir", second.run_dir, *second.task, "--sync.num-fragments=3")
    result = second.isles(*init, "--rounds=6", "--sync.interval-steps=6")
    assert result.returncode == 0, result.stderr
    assert f"train it: isles up --run-dir {second.run_dir}" in result.stdout
    again = second.isles(*init)
    assert again.returncode == 2
    assert "has a run already" in again.stderr
    resumed = second.finish(second.start("--workers=eu=1"))
    assert resumed["val_loss_first"] == summary["val_loss_last"]
    assert resumed["num_fragments"] == 3
    assert resumed["num_learners"] == 1

    other = second.isles("init", "--from", weights, "--run-dir", second.run_dir.with_name("third"), "--task.width=64")
    assert other.returncode == 2
    assert "has weights of another model: tensor 'blocks.0." in other.stderr
