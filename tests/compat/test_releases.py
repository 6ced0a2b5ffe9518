"""Programs written for a release keep working, and what it stored still opens. See `support.releases`."""

import json
import pkgutil
import signal
import subprocess
import sys
import tarfile
from contextlib import suppress

import click
import pytest

from isles.ops.cli.main import isles as top_command
from isles.ops.run_dir import choose_address
from isles.ops.settings import section_models
from isles.proto.observability.events import EVENTS
from support.releases import ARCHIVES, ISLES, check_out, parameter_names

pytestmark = pytest.mark.timeout(400)


@pytest.fixture(params=["2d94610"])
def release(request, tmp_path, monkeypatch):
    """The commit of a release, with its archive unpacked in the current folder."""
    with tarfile.open(ARCHIVES / f"{request.param}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="tar")
    monkeypatch.chdir(tmp_path)
    return request.param


@pytest.fixture
def interface(release, tmp_path):
    return json.loads((tmp_path / "interface.json").read_text())


def isles(*arguments):
    result = subprocess.run([*ISLES, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_released_names_resolve_and_take_their_arguments(interface):
    assert len(interface["names"]) > 200
    lost = {
        name: set(old) - set(parameter_names(pkgutil.resolve_name(name))) for name, old in interface["names"].items()
    }
    assert {name: arguments for name, arguments in lost.items() if arguments} == {}


def test_released_commands_take_their_flags(interface):
    for words, flags in interface["flags"].items():
        command = top_command
        for word in words.split():
            command = command.get_command(click.Context(command), word)
        known = {flag for option in command.params for flag in (*option.opts, *option.secondary_opts)}
        assert set(flags) - known == set(), words


def test_released_settings_and_events_keep_their_fields(interface):
    for section, names in interface["settings"].items():
        assert set(names) <= section_models()[section].model_fields.keys()
    for event, fields in interface["events"].items():
        assert set(fields) <= set(EVENTS[event]), event


@pytest.mark.slow
def test_a_stored_run_resumes_with_its_settings_and_replays(release, tmp_path):
    before = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert 0 < before["progress"] < 1
    after = json.loads(isles("up", "--run-dir=run", "--json"))
    assert (after["status"], after["starts"], after["restarts"]) == ("finished", 2, 0)
    assert before.keys() <= after.keys()
    assert after["corpus_digest"] == before["corpus_digest"]
    logs = "".join(path.read_text() for path in (tmp_path / "run" / "logs").glob("*.jsonl"))
    assert "run.changed" not in logs
    assert "checkpoint.damaged" not in logs
    # Learners count on from their checkpoints.
    drained = {
        one["learner"]: one["tokens"] for one in map(json.loads, logs.splitlines()) if one["event"] == "learner.drained"
    }
    assert sum(drained.values()) == after["tokens_merged"]
    isles("check", "run")
    isles("replay", "run")


@pytest.mark.long
def test_the_released_example_task_trains(release):
    flags = ("--task=examples.own_task:make", "--run-dir=spirals", "--workers=us=1", "--rounds=60")
    summary = json.loads(isles("up", *flags, "--json"))
    assert summary["val_loss_last"] < summary["val_loss_first"]


@pytest.mark.long
def test_the_released_example_loop_trains_beside_a_learner_of_the_release(release, tmp_path):
    address, old = choose_address(""), check_out(release, tmp_path / "old")
    services = [
        ["broker", f"--port={address.control_port}", "--log-file=broker.jsonl"],
        ["outer", f"--broker={address}"],
    ]
    processes = [subprocess.Popen([*ISLES, *arguments]) for arguments in services]
    try:
        for name, environment in {"new": None, "old": old}.items():
            loop = [sys.executable, "examples/own_loop.py", name, str(address), "500000"]
            processes.append(learner := subprocess.Popen(loop, env=environment, stdout=subprocess.PIPE, text=True))
            while learner.poll() is None and name not in contributors(tmp_path / "broker.jsonl"):
                with suppress(subprocess.TimeoutExpired):
                    learner.wait(0.02)
            # The first learner pauses while the second starts, or it would use up the budget alone.
            processes[2].send_signal(signal.SIGSTOP if name == "new" else signal.SIGCONT)
        errors = [float(learner.communicate()[0].removeprefix("error ")) for learner in processes[2:]]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    assert max(errors) < 0.1
    assert contributors(tmp_path / "broker.jsonl") == {"old", "new"}


def contributors(log):
    events = map(json.loads, log.read_text().split("\n")[:-1] if log.exists() else [])
    return {event["learner"] for event in events if event["event"] == "contribution.accepted"}
