"""How one start of `isles up` ends, and hands the run to the next. These runs wait for hosts, and train nothing."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from isles.ops.launcher.stop_requests import stop_run
from isles.ops.run_dir import RunFolder
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

ISLES = str(Path(sys.executable).with_name("isles"))
UP = (ISLES, "up", "run", "--hosts=@hosts")
SCRIPT = ("--", "true")
WITH_TERMINAL = "import os, sys; os.login_tty(0); os.execv(sys.argv[1], sys.argv[1:])"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("hosts").touch()
    folder = RunFolder(Path("run"))
    yield folder
    Path("go").touch()
    if folder.is_locked():
        stop_run(folder)


def isles(*words):
    return subprocess.run(words, capture_output=True, text=True, timeout=WAIT_SECONDS, check=True).stdout


def on_end(script):
    """Return the flag for a command that runs `script` for run.finished."""
    return "--on-event=" + shlex.join(["sh", "-c", f"if grep -q run.finished; then {script}; fi"])


def test_a_closed_terminal_ends_the_run_with_its_summary_and_event(folder):
    ours, theirs = os.openpty()
    command = [sys.executable, "-c", WITH_TERMINAL, *UP, "--on-event=tee -a events", *SCRIPT]
    with subprocess.Popen(command, stdin=theirs) as launcher:
        os.close(theirs)
        try:
            until((folder.store / "address").exists, "the broker", [launcher])
        finally:
            os.close(ours)
        assert launcher.wait(WAIT_SECONDS) == 130
    event = json.loads(Path("events").read_text().splitlines()[-1])
    assert (event["event"], event["summary"]) == ("run.finished", folder.read_summary())


def test_a_start_waits_for_the_end_command_of_the_last_and_the_hint_has_its_flags(folder):
    slow = on_end("touch began; until [ -e go ]; do sleep 0.1; done")
    isles(*UP, "--detach", "--time-limit=1h30m", slow, *SCRIPT)
    hint = isles(ISLES, "stop", "run").partition("resume")[2].splitlines()[0]
    assert shlex.split(hint)[4:] == ["--detach", "--time-limit", "90m", *slow.split("=", 1), *SCRIPT]
    until(Path("began").exists, "the command")
    with subprocess.Popen([*UP, "--detach", *SCRIPT], stdout=subprocess.DEVNULL) as second:
        try:
            until(lambda: "Waiting for the run.finished" in folder.output.read_text(), "the wait", [second])
            assert folder.read_state().num_starts == 1
        finally:
            Path("go").touch()
        assert second.wait(WAIT_SECONDS) == 0
    assert folder.read_state().num_starts == 2


def test_the_end_command_can_resume_the_run_and_wait_for_it(folder):
    resume = shlex.join([*UP, on_end("touch second-ended"), *SCRIPT])
    isles(*UP, "--detach", on_end(f"{resume}; touch first-ended"), *SCRIPT)
    isles(ISLES, "stop", "run")
    until(lambda: folder.read_state().num_starts == 2, "the second start")
    stop_run(folder)
    until(lambda: Path("first-ended").exists() and Path("second-ended").exists(), "both commands")
