"""An operator takes a run back after a loss spike. learner/test_after_rollback.py has the small version."""

# ruff: noqa: T201 - with `pytest -s`, this shows what the operator sees

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from safetensors.torch import load_file

from support import spike
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

SCRIPT = (sys.executable, "-m", "support.spike")
TASK = ("--task=support.spike:Task", f"--lr={spike.LEARNING_RATE}", f"--batch-size={spike.BATCH_SIZE}", "--epochs=1")
NUM_EXAMPLES = spike.NUM_STEPS * spike.BATCH_SIZE


def operate(run, *arguments):
    result = run.isles(*arguments)
    print("$ isles", *arguments, f"\n{result.stdout}")
    assert result.returncode == 0, result.stderr
    return result.stdout


def measure(run):
    """Return the validation loss of the run's model, and how much the bad batches have moved it."""
    model = spike.Classifier()
    model.load_state_dict(load_file(run.run_dir / "model.safetensors"))
    return spike.Task.validation_loss(model), model.trace.abs().max().item()


def merged_fraction(run):
    rounds = [event for event in run.events("broker") if event["event"] == "round.committed"]
    return max((event["tokens"] for event in rounds), default=0) / NUM_EXAMPLES


def num_joins(run):
    return sum(event["event"] == "client.joined" and event["role"] == "worker" for event in run.events("broker"))


@contextmanager
def two_workers(run, is_script):
    """Yield `isles up`, which has one worker, and a second worker that has joined with an invite."""
    folder, invite = run.run_dir.parent, run.run_dir.with_suffix(".invite")
    (folder / "joined").unlink(missing_ok=True)
    own = ("--", *SCRIPT) if is_script else (*TASK, "--save-best", "--save-every=10k", "--save-total-limit=2")
    up = run.spawn("up", run.run_dir, "--workers=1", "--port=0", "--set=outer.checkpoint_versions=4", *own)
    until(lambda: num_joins(run), "the first worker", [up])
    operate(run, "invite", run.run_dir, "--region=eu", "--host=127.0.0.1", "--output", invite)
    command = SCRIPT if is_script else (Path(sys.executable).with_name("isles"), "worker", *TASK)
    variables = {"ISLES_WORKER__INVITE": str(invite), "ISLES_WORKER__CHECKPOINT_DIR": f"{run.run_dir}-invited"}
    with run.run_dir.with_suffix(".log").open("w") as log:
        invited = subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=log, stderr=log)
    try:
        until(lambda: num_joins(run) >= 2, "the invited worker", [up, invited])
        (folder / "joined").touch()
        yield up, invited
        assert invited.wait(WAIT_SECONDS) == 0
    finally:
        invited.kill()
        invited.wait()


@pytest.mark.parametrize("is_script", [False, True], ids=["built-in", "Trainer"])
def test_a_run_recovers_from_a_spike_with_a_frozen_and_a_killed_worker(small_runs, tmp_path, monkeypatch, is_script):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    run, calm = small_runs("demo"), small_runs("calm")
    with two_workers(run, is_script) as (up, frozen):
        until(lambda: merged_fraction(run) >= 0.4, "good training", [up, frozen])
        last_good_round = run.count("broker", "round.committed")
        (tmp_path / "bad").touch()
        until(lambda: merged_fraction(run) >= 0.7, "the spike", [up, frozen])
        frozen.send_signal(signal.SIGSTOP)
        os.kill(run.pid("local-0"), signal.SIGKILL)
        up.send_signal(signal.SIGINT)
        print(*up.communicate(timeout=WAIT_SECONDS))
        spiked_loss, spiked_trace = measure(run)

        (tmp_path / "bad").unlink()
        operate(run, "rollback", run.run_dir)
        rounds = [point["round"] for point in run.ask("rollback", run.run_dir)["points"]]
        operate(run, "rollback", run.run_dir, "--to", max(number for number in rounds if number <= last_good_round))
        if not is_script:
            operate(run, "change", run.run_dir, "--learning-rate", spike.LEARNING_RATE / 2)
        num_rounds = run.count("broker", "round.committed")
        resumed = run.spawn("up", run.run_dir, *(("--", *SCRIPT) if is_script else ()))
        until(lambda: run.count("broker", "round.committed") > num_rounds, "the killed worker's return", [resumed])
        frozen.send_signal(signal.SIGCONT)
        print(*resumed.communicate(timeout=WAIT_SECONDS))
        summary = run.finish(resumed)
    assert summary["tokens_merged"] - summary["tokens_undone"] == pytest.approx(NUM_EXAMPLES, rel=0.02)
    versions = run.ask("history", run.run_dir, "--last=6")["fragments"][0]["versions"]
    assert len({learner for version in versions for learner in version["participants"]}) == 2
    operate(run, "history", run.run_dir, "--fragment=0", "--last=3")
    operate(run, "check", run.run_dir)
    assert len(list(run.run_dir.glob("models/tokens-*"))) == (0 if is_script else 2)

    with two_workers(calm, is_script) as (up, _):
        calm.finish(up)
    (loss, trace), (calm_loss, _) = measure(run), measure(calm)
    print(f"{spiked_loss=:.4f} {loss=:.4f} {calm_loss=:.4f} {spiked_trace=:.4f} {trace=:.4f}")
    assert spiked_loss > 2 * calm_loss
    assert loss <= 1.02 * calm_loss
    assert trace < 0.01 * spiked_trace
