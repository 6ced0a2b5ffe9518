"""A run of `isles up` diverges unattended, stops early, goes back to its best point and finishes."""

# ruff: noqa: T201 - with `pytest -s`, this shows what the operator sees

import io
import json
import math
import shlex
from contextlib import redirect_stdout

import pytest

from isles.ops.cli.main import run as run_command
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.timeout(1200)

RATE = 0.01
PACE = (
    f"--lr={RATE}", "--step-seconds=0.08",
    "--sync.interval-steps=4", "--sync.num-fragments=1", "--set=outer.checkpoint_versions=2",
    "--set=evaluator.every_seconds_min=0.2", "--set=evaluator.time_fraction_max=1", "--set=evaluator.niceness=0",
)  # fmt: skip


def operate(*arguments):
    """Run a command in this process, which takes no time to start."""
    with redirect_stdout(io.StringIO()) as output:
        assert run_command(list(map(str, arguments))) == 0
    print("$ isles", *arguments, f"\n{output.getvalue()}")
    return output.getvalue()


def finish(run, process):
    output, errors = process.communicate(timeout=3 * WAIT_SECONDS)
    print(output, errors)
    return run.finish(process), " ".join(output.split())


def losses(run):
    values = [event["value"] for event in run.events("evaluator") if event["event"] == "loss.evaluated"]
    return [value if isinstance(value, float) else math.inf for value in values]


def diverge_and_recover(run, flags, after_rollback=lambda: None):
    """Return the summary of a run in which a mistyped learning rate was noticed only after it had stopped."""
    folder, events = run.run_dir, run.run_dir.with_name("events.jsonl")
    unattended = ("--early-stopping-patience=2", f"--on-event=tee -a {shlex.quote(str(events))}")
    up = run.start(*flags, *unattended)
    run.wait_for(up, lambda: len(losses(run)) >= 8, "good training")
    operate("change", folder, "--learning-rate", 1000 * RATE)
    stopped, output = finish(run, up)
    assert (stopped["status"], stopped["early_stop"]["patience"]) == ("finished", 2)
    assert stopped["progress"] < 1
    assert stopped["best"]["loss"] == pytest.approx(min(losses(run)), abs=1e-5)
    assert losses(run)[-1] > stopped["best"]["loss"] + 0.2
    for part in ("did not improve in 2 tenths of the budget", str(folder / "models/best"), f"{folder} --best"):
        assert part in output, part
    assert "rollback" not in output.partition("Finished after")[2]
    assert json.loads(events.read_text().splitlines()[-1])["summary"] == stopped
    assert run.ask("up", folder) == stopped

    assert f"--to best is round {stopped['best']['point_round']}" in operate("rollback", folder)
    operate("rollback", folder, "--to", "best")
    assert not any((folder / name).exists() for name in ("model", "model.safetensors", "summary.json"))
    assert json.loads((folder / "models/best/validation.json").read_text())["round"] == stopped["best"]["round"]
    after_rollback()
    operate("change", folder, "--learning-rate", RATE)
    summary, _ = finish(run, run.spawn("up", folder, "--early-stopping-patience=0", "--step-seconds=0.01"))
    assert (summary["progress"], summary["early_stop"]) == (1, None)
    assert summary["val_loss_last"] < stopped["best"]["loss"]
    assert max(loss["value"] for loss in summary["losses"]) <= summary["val_loss_first"]
    return summary


@pytest.mark.long
def test_a_diverged_run_stops_early_and_goes_on_from_its_best_point(small_run):
    def sample():
        sampled = small_run.isles("sample", small_run.run_dir, "--prompt=line", "--num-tokens=3")
        assert (sampled.returncode, "Using its present weights" in sampled.stderr) == (0, True), sampled.stderr

    diverge_and_recover(small_run, (*small_run.task, *PACE, "--workers=1", "--tokens=25k"), sample)


@pytest.mark.soak
def test_a_recovered_lora_run_ends_within_two_percent_of_a_clean_one(small_runs, tiny_model, chat_file):
    data, held_out = chat_file(range(600)), chat_file(range(600, 608), "held-out.jsonl")
    model = tiny_model(initializer_range=0.2)
    task = f"--model={model}", f"--data={data}", f"--eval-data={held_out}", "--lora-rank=4", "--batch-size=2"
    flags, run, calm = (*task, *PACE, "--workers=1", "--epochs=1"), small_runs("demo"), small_runs("calm")
    undisturbed = calm.start(*flags, "--json")
    summary = diverge_and_recover(run, (*flags, "--step-seconds=0.6"))  # the evaluator loads while the run trains
    clean, _ = finish(calm, undisturbed)
    print(f"validation loss: {summary['val_loss_last']:.4f} after the rollback, {clean['val_loss_last']:.4f} without")
    assert summary["val_loss_last"] <= 1.02 * clean["val_loss_last"]
    assert (run.run_dir / "model/adapter_config.json").exists()
