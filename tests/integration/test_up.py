"""`isles up` end to end: finishing, resuming, extending, interrupting and failing a run."""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from isles.ops.admin.reconfigure import read_record
from isles.ops.cli.main import run as run_command
from support.start_barrier import contributors
from support.wait import WAIT_SECONDS, until

ISLES = Path(sys.executable).with_name("isles")
SMALL = (
    "--task.layers=1", "--task.width=32", "--task.heads=1", "--context=32", "--batch-size=4",
    "--task.validation-windows=8", "--sync.num-fragments=2", "--sync.interval-steps=6", "--step-seconds=0.02",
    "--set=evaluator.every_seconds_min=0.5",
)  # fmt: skip

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

Up = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    """A small text of repeating lines, quick to read and easy to learn."""
    folder = tmp_path / "corpus"
    folder.mkdir()
    for n in range(40):
        lines = [f"line {k} of file {n}: the quick brown fox jumps over the lazy dog\n" for k in range(120)]
        (folder / f"{n}.txt").write_text("".join(lines), encoding="utf-8")
    return folder


@pytest.fixture
def up(tmp_path: Path, corpus: Path) -> Iterator[Up]:
    """Return a function that starts `isles up` on a small model. The processes are killed when the test ends."""
    started: list[subprocess.Popen[str]] = []

    def start(*arguments: str, folder: str = "run") -> subprocess.Popen[str]:
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ISLES_")}
        command = [ISLES, "up", "--run-dir", tmp_path / folder, f"--task.corpus={corpus}", *SMALL, *arguments]
        process = subprocess.Popen(
            [str(part) for part in command],
            cwd=tmp_path,
            env=environment | {"OMP_NUM_THREADS": "1"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def finish(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    out, err = process.communicate(timeout=WAIT_SECONDS)
    assert "Traceback" not in err
    return process.returncode, out, err


def summary_of(run_dir: Path) -> dict[str, Any]:
    summary: dict[str, Any] = json.loads((run_dir / "summary.json").read_text(encoding="utf-8"))
    return summary


def events_of(run_dir: Path, process: str) -> list[dict[str, Any]]:
    """Return a process's log events, ignoring an incomplete last line."""
    path = run_dir / "logs" / f"{process}.jsonl"
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    return [json.loads(line) for line in text[: text.rfind("\n") + 1].splitlines()]


def has_event(run_dir: Path, process: str, event: str) -> bool:
    return any(one["event"] == event for one in events_of(run_dir, process))


def pids(run_dir: Path) -> dict[str, int]:
    return {one["child"]: one["pid"] for one in events_of(run_dir, "up") if one["event"] == "child.started"}


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def parameters_of(run_dir: Path) -> bytes:
    return (run_dir / "model.safetensors").read_bytes()


# -------------------------------------------------------------------------------------------------------- complete runs


@pytest.mark.long
def test_run_finishes_and_can_be_extended_sampled_and_exported(up: Up, tmp_path: Path, start_together) -> None:
    start_together(2)
    run_dir = tmp_path / "run"
    code, out, err = finish(up("--workers=us=1,eu=1", "--rounds=16"))
    assert code == 0, err
    assert "Finished after" in out
    assert contributors(run_dir / "logs/broker.jsonl") == {"us-0", "eu-0"}
    summary = summary_of(run_dir)
    assert summary["status"] == "finished"
    assert summary["rounds_committed"] >= 16
    assert summary["tokens_merged"] >= 0.98 * summary["tokens_produced"] > 0
    assert summary["val_loss_first"] > 5 > summary["val_loss_last"]
    assert summary["contributions"]["rejected"] == summary["restarts"] == 0
    assert 1 < summary["bits_per_parameter_up"] < 2
    assert summary["participation_mean"] >= 1
    assert len(summary["corpus_digest"]) == 64
    assert {path.stem for path in (run_dir / "logs").iterdir()} >= {
        "up",
        "broker",
        "outer",
        "evaluator",
        "us-0",
        "eu-0",
    }
    assert "interval_steps = 6" in (run_dir / "config.toml").read_text(encoding="utf-8")
    assert not any(is_alive(pid) for pid in pids(run_dir).values())

    code, out, err = finish(up("--json"))
    assert (code, json.loads(out)) == (0, summary), err

    first_model = (run_dir / "model.safetensors").read_bytes()
    code, out, err = finish(up("--workers=us=1", "--rounds=48", "--json"))
    longer = json.loads(out)
    assert code == 0, err
    earlier = run_dir / f"finished-{summary['rounds_committed']}"
    assert ((earlier / "model.safetensors").read_bytes(), summary_of(earlier)) == (first_model, summary)
    (earlier / "run.json").unlink()  # as 0.7.0 left it
    subprocess.run([ISLES, "export", earlier, "--output", run_dir.parent / "again.safetensors"], check=True)
    assert (run_dir.parent / "again.safetensors").read_bytes()[-1000:] == first_model[-1000:]
    assert longer["rounds_committed"] >= 48
    assert longer["tokens_merged"] > summary["tokens_merged"]
    assert longer["wall_seconds"] > summary["wall_seconds"]
    assert longer["val_loss_first"] == summary["val_loss_first"]
    assert longer["validation_digest"] == summary["validation_digest"] is not None

    text = subprocess.run(
        [ISLES, "sample", "--run-dir", run_dir, "--prompt", "line", "--num-tokens", "20", "--device", "cpu"],
        capture_output=True, text=True, check=True, timeout=WAIT_SECONDS,
    ).stdout  # fmt: skip
    assert text.startswith("line")
    exported = tmp_path / "again.safetensors"
    subprocess.run(
        [ISLES, "export", "--run-dir", run_dir, "--output", exported],
        capture_output=True,
        check=True,
        timeout=WAIT_SECONDS,
    )
    assert exported.read_bytes() == parameters_of(run_dir)

    init = ["init", f"--from={exported}", f"--run-dir={tmp_path / 'second'}", f"--task.corpus={tmp_path / 'corpus'}"]
    assert (run_command(init), run_command(init)) == (0, 2)
    assert read_record(tmp_path / "second/store").task_settings["width"] == 32  # from the file's metadata


@pytest.mark.soak
def test_two_deterministic_runs_of_one_seed_have_equal_parameters(up: Up, tmp_path: Path, new_fork_server) -> None:
    for folder in ("first", "second"):
        if folder == "second":
            new_fork_server()  # the runs of one server share their hash seed
        arguments = ("--deterministic", "--workers=1", "--no-evaluator", "--rounds=8", "--step-seconds=0", "--seed=7")
        code, _, err = finish(up(*arguments, folder=folder))
        assert code == 0, err
    assert parameters_of(tmp_path / "first") == parameters_of(tmp_path / "second")


# -------------------------------------------------------------------------------------------------- stopped and resumed


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.soak)])
def test_interrupted_run_drains_exits_with_130_and_resumes(
    up: Up, tmp_path: Path, number: signal.Signals, start_together
) -> None:
    start_together(2)
    run_dir = tmp_path / "run"
    process = up("--workers=us=2", "--rounds=100000")
    everything = {"broker": "round.committed", "us-0": "learner.joined", "us-1": "learner.joined"}
    until(lambda: all(has_event(run_dir, *one) for one in everything.items()), "a round, and all joined", [process])
    process.send_signal(number)
    code, out, err = finish(process)
    assert code == 130, err
    assert "Interrupted after" in out
    first = summary_of(run_dir)
    assert first["status"] == "interrupted"
    assert contributors(run_dir / "logs/broker.jsonl") == {"us-0", "us-1"}
    assert first["tokens_merged"] >= 0.98 * first["tokens_produced"] > 0
    assert (run_dir / "model.safetensors").is_file()
    assert all(has_event(run_dir, worker, "learner.drained") for worker in ("us-0", "us-1"))

    process = up("--workers=us=1", "--rounds=100000")
    until(lambda: progressed(run_dir), "a round after the resumption", [process])
    process.send_signal(number)
    finish(process)
    again = summary_of(run_dir)
    assert again["rounds_committed"] > first["rounds_committed"]
    assert again["val_loss_first"] == first["val_loss_first"]


@pytest.mark.long
def test_sigterm_to_every_process_leaves_a_fresh_checkpoint_and_a_resumable_run(up, tmp_path):
    run_dir = tmp_path / "run"
    flags = ("--workers=us=1", "--no-evaluator", "--set=worker.checkpoint_seconds=3600")
    process = up(*flags, "--rounds=100000")
    until(lambda: count_rounds(run_dir) >= 2, "round 2", [process])
    assert not list(run_dir.rglob("checkpoint.json"))
    for pid in (*pids(run_dir).values(), process.pid):
        os.kill(pid, signal.SIGTERM)

    def has_ended_after_another_sigterm():
        process.terminate()
        return process.poll() is not None

    until(has_ended_after_another_sigterm, "the end", [process], pause_seconds=0.1)
    assert finish(process)[0] == 130
    first = summary_of(run_dir)
    assert first["text"] == "stopped as asked"
    saved = json.loads(next(run_dir.rglob("checkpoint.json")).read_text().splitlines()[1])
    assert saved["tokens"] == first["tokens_produced"] == first["tokens_merged"] > 0

    process = up(*flags)
    until(lambda: count_rounds(run_dir) > first["rounds_committed"], "a round after the resumption", [process])
    process.terminate()
    assert finish(process)[0] == 130
    assert not has_event(run_dir, "us-0", "learner.reset")
    drained = [one for one in events_of(run_dir, "us-0") if one["event"] == "learner.drained"]
    assert drained[-1]["tokens"] == summary_of(run_dir)["tokens_merged"] > saved["tokens"]


@pytest.mark.long
def test_a_preempted_worker_checkpoints_without_waiting_for_its_broker(up, tmp_path):
    run_dir = tmp_path / "run"
    long_waits = ("worker.checkpoint_seconds=3600", "worker.drain_timeout_seconds=600", "up.drain_seconds=1200")
    process = up("--workers=us=1", "--no-evaluator", "--rounds=100000", *(f"--set={one}" for one in long_waits))
    until(lambda: count_rounds(run_dir) >= 2, "round 2", [process])
    process.send_signal(signal.SIGSTOP)  # as in a job without a supervisor, nothing restarts the broker
    children = pids(run_dir)
    for name in ("broker", "outer"):
        os.kill(children[name], signal.SIGTERM)
    until(lambda: has_event(run_dir, "broker", "process.stopped"), "the end of the broker", [process])

    def is_saved_after_another_sigterm():
        os.kill(children["us-0"], signal.SIGTERM)
        return any(run_dir.rglob("checkpoint.json"))

    until(is_saved_after_another_sigterm, "a checkpoint", [process], pause_seconds=0.1)
    os.kill(children["us-0"], signal.SIGKILL)
    assert not has_event(run_dir, "us-0", "learner.drained")


def progressed(run_dir: Path) -> bool:
    """Return whether a round was committed since the broker's latest restart."""
    names = [one["event"] for one in events_of(run_dir, "broker")]
    starts = [n for n, name in enumerate(names) if name == "broker.started"]
    return len(starts) > 1 and "round.committed" in names[starts[-1] :]


@pytest.mark.long
def test_a_second_interrupt_stops_at_once_and_the_run_keeps_its_seed(up: Up, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    process = up("--workers=us=1", "--rounds=100000")
    until(lambda: has_event(run_dir, "us-0", "learner.joined"), "joining", [process])
    os.kill(pids(run_dir)["us-0"], signal.SIGSTOP)
    process.send_signal(signal.SIGINT)
    until(lambda: has_event(run_dir, "up", "run.stopping"), "draining", [process])
    process.send_signal(signal.SIGINT)
    code, _, err = finish(process)
    assert code == 130, err
    assert "stopped at once" in summary_of(run_dir)["text"]
    assert not any(is_alive(pid) for pid in pids(run_dir).values())

    code, _, err = finish(up("--seed=3"))
    assert code == 2
    assert "the flag --seed: run.seed is 1 in the run of" in err


@pytest.mark.long
def test_a_killed_supervisor_leaves_no_orphans_and_the_run_can_be_resumed(up: Up, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    process = up("--workers=us=1", "--rounds=12")
    until(lambda: has_event(run_dir, "broker", "round.committed"), "the first round", [process])
    process.kill()
    process.communicate()
    children = pids(run_dir)
    code, _, err = finish(up("--workers=us=1", "--no-evaluator", "--rounds=12"))
    assert code == 0, err
    assert summary_of(run_dir)["rounds_committed"] >= 12
    assert summary_of(run_dir)["restarts"] == 0
    until(lambda: not any(map(is_alive, children.values())), "the orphans to end")


# ------------------------------------------------------------------------------------------------------------- failures


def test_each_process_may_be_killed_and_the_run_completes(small_run):
    run_dir = small_run.run_dir
    process = small_run.begin("--workers=us=2", "--rounds=100000")
    small_run.wait_for_rounds(process, "us-0", "us-1")
    for victims in (["us-0"], ["broker"], ["outer"], ["evaluator"], list(pids(run_dir))):
        small_run.kill_and_await_restart(process, *victims)
        small_run.wait_for_rounds(process, "us-0", "us-1")
    ended = small_run.isles("finish", run_dir)
    assert ended.returncode == 0
    code, _, err = finish(process)
    assert code == 0, err
    summary = summary_of(run_dir)
    assert summary["status"] == "finished"
    assert summary["restarts_by_process"] == {"us-0": 2, "us-1": 1, "broker": 2, "outer": 2, "evaluator": 2}
    assert summary["contributions"]["rejected"] == 0
    committed = [
        (one["fragment"], one["version"]) for one in events_of(run_dir, "broker") if one["event"] == "round.committed"
    ]
    assert len(set(committed)) == len(committed) <= summary["rounds_committed"]
    hint = shlex.split(ended.stdout.split("`")[1])
    assert "finished -> training" in small_run.isles(*hint[1:]).stdout


@pytest.mark.soak
def test_a_relay_for_each_region_carries_the_run_and_may_be_killed(up: Up, tmp_path: Path, start_together) -> None:
    start_together(2)
    run_dir = tmp_path / "run"
    process = up("--workers=us=1,eu=1", "--relays", "--rounds=24")
    until(lambda: count_rounds(run_dir) >= 6, "round 6", [process])
    os.kill(pids(run_dir)["relay-us"], signal.SIGKILL)
    code, _, err = finish(process)
    assert code == 0, err
    summary = summary_of(run_dir)
    assert summary["restarts_by_process"]["relay-us"] == 1
    assert summary["contributions"]["rejected"] == 0
    assert contributors(run_dir / "logs/broker.jsonl") == {"us-0", "eu-0"}


@pytest.mark.long
def test_manually_started_worker_joins_at_the_head(up: Up, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    process = up("--workers=us=1", "--no-evaluator", "--step-seconds=0.1", "--rounds=100000")
    until(lambda: count_rounds(run_dir) >= 4, "round 4", [process])
    log = run_dir / "logs" / "late.jsonl"
    command = [ISLES, "worker", "--config", run_dir / "config.toml", "--id", "late", "--region", "asia"]
    with subprocess.Popen([str(part) for part in (*command, "--log-file", log)]) as late:
        try:
            until(lambda: has_event(run_dir, "late", "learner.joined"), "joining", [process])
            joined = next(one for one in events_of(run_dir, "late") if one["event"] == "learner.joined")
            assert sum(joined["versions"].values()) >= 4
            until(lambda: "late" in contributors(run_dir / "logs/broker.jsonl"), "its work", [process, late])
            late.send_signal(signal.SIGTERM)
            assert late.wait(WAIT_SECONDS) == 0
        finally:
            late.kill()
    assert has_event(run_dir, "late", "learner.drained")
    process.send_signal(signal.SIGINT)
    assert finish(process)[0] == 130
    assert summary_of(run_dir)["num_learners"] == 2


def count_rounds(run_dir: Path) -> int:
    return sum(one["event"] == "round.committed" for one in events_of(run_dir, "broker"))


@pytest.mark.long
def test_second_up_in_the_same_folder_is_refused(up: Up, tmp_path: Path) -> None:
    process = up("--workers=us=1", "--no-evaluator", "--rounds=100000")
    until(lambda: has_event(tmp_path / "run", "up", "child.started"), "the start", [process])
    code, _, err = finish(up("--workers=us=1"))
    assert code == 2
    assert "Another `isles up` is running" in err
    assert err.count("\n") == 1


@pytest.mark.long
def test_worker_startup_error_is_reported(up: Up, tmp_path: Path) -> None:
    (tmp_path / "hapless.py").write_text("raise RuntimeError('no such luck')\ndef task(settings): ...\n")
    code, _, err = finish(up("--workers=us=1", "--no-evaluator", "--task=hapless:task", "--rounds=4"))
    assert code == 1
    message = err.strip().splitlines()[-1]
    assert "cannot run (exit code 2, 3 times)" in message
    assert "no such luck" in message
    assert summary_of(tmp_path / "run")["status"] == "failed"


@pytest.mark.soak
def test_a_frozen_outer_is_replaced_and_stands_by_when_it_wakes(up: Up, tmp_path: Path, start_together) -> None:
    start_together(2)
    run_dir = tmp_path / "run"
    process = up("--workers=us=2", "--tokens=300000")
    until(lambda: has_event(run_dir, "outer", "round.merged"), "a first round", [process])
    second = start_outer(run_dir, "second")
    try:
        until(lambda: has_event(run_dir, "second", "outer.standing_by"), "the second outer's standing by", [process])
        frozen = pids(run_dir)["outer"]
        os.kill(frozen, signal.SIGSTOP)
        until(lambda: has_event(run_dir, "second", "round.merged"), "a round of the second outer", [process])
        os.kill(frozen, signal.SIGCONT)
        until(lambda: has_event(run_dir, "outer", "outer.standing_by"), "the first outer's standing by", [process])
        code, _, err = finish(process)
    finally:
        second.kill()
        second.wait()
    assert code == 0, err
    summary = summary_of(run_dir)
    assert contributors(run_dir / "logs/broker.jsonl") == {"us-0", "us-1"}
    assert summary["tokens_merged"] >= 0.98 * summary["tokens_produced"] > 0
    assert summary["contributions"]["rejected"] == summary["restarts"] == 0


@pytest.mark.soak
def test_killed_outer_is_replaced_by_one_that_recomputes_its_state(up: Up, tmp_path: Path, start_together) -> None:
    start_together(2)
    run_dir = tmp_path / "run"
    process = up("--workers=us=2", "--no-evaluator", "--step-seconds=0.05", "--tokens=1B")
    until(lambda: has_event(run_dir, "outer", "round.merged"), "a first round", [process])
    others = [start_outer(run_dir, name) for name in ("second", "third")]
    try:
        until(lambda: has_event(run_dir, "second", "outer.standing_by"), "the second outer's standing by", [process])
        until(lambda: has_event(run_dir, "third", "outer.standing_by"), "the third outer's standing by", [process])
        frozen = pids(run_dir)["outer"]  # `up` would restart it if it died, so it is frozen instead
        os.kill(frozen, signal.SIGSTOP)
        leader = wait_for_one(process, run_dir, ("second", "third"), "round.merged")
        killed, successor = (("second", "third"), ("third", "second"))[leader]
        others[leader].kill()
        until(lambda: has_event(run_dir, successor, "round.merged"), f"a round of the {successor} outer", [process])
        os.kill(frozen, signal.SIGCONT)
        until(lambda: has_event(run_dir, "outer", "outer.standing_by"), "the first outer's standing by", [process])
        process.send_signal(signal.SIGINT)
        code, _, err = finish(process)
    finally:
        for other in others:
            other.kill()
            other.wait()
    assert code == 130, err
    assert not has_event(run_dir, killed, "process.stopped")
    recovered = [one for one in events_of(run_dir, successor) if one["event"] == "state.recovered"]
    assert sum(one["num_versions"] for one in recovered) > 0
    summary = summary_of(run_dir)
    assert contributors(run_dir / "logs/broker.jsonl") == {"us-0", "us-1"}
    assert summary["tokens_merged"] >= 0.98 * summary["tokens_produced"] > 0
    assert summary["contributions"]["rejected"] == summary["restarts"] == 0


def start_outer(run_dir: Path, name: str) -> subprocess.Popen[bytes]:
    flags = ("--config", run_dir / "config.toml", "--id", name, "--log-file", run_dir / "logs" / f"{name}.jsonl")
    return subprocess.Popen([str(part) for part in (ISLES, "outer", *flags)], stdin=subprocess.DEVNULL)


def wait_for_one(process: subprocess.Popen[str], run_dir: Path, names: tuple[str, ...], event: str) -> int:
    """Wait until one of the processes logs the event, and return its index."""
    until(lambda: any(has_event(run_dir, name, event) for name in names), f"{event} of {names}", [process])
    return next(index for index, name in enumerate(names) if has_event(run_dir, name, event))
