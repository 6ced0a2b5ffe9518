"""`isles supervise` around a shell script that stands in for a worker, with no broker to report to."""

import json
import os
import re
import signal
import subprocess

import pytest

from isles.ops.compose import container, mounts
from isles.ops.exit_codes import HOPELESS_CODES
from isles.ops.processes.child_process import isles_command
from support.wait import WAIT_SECONDS, until

HUNG = json.dumps({"event": "step.hung", "text": "hung for 301 s", "process": "worker", "source": {"name": "us-1"}})
BAD_INPUT = json.dumps({"event": "process.failed", "error": "ConfigError", "text": "no such file"})


@pytest.fixture
def supervise(tmp_path):
    def start(script, *flags):
        (program := tmp_path / "isles").write_text(f"#!/bin/sh\necho >> starts\n{script}\n")
        program.chmod(0o755)
        command = isles_command("supervise", *flags, str(program), "worker", "--key=missing.key")
        with (tmp_path / "log").open("wb") as log:
            return subprocess.Popen(command, cwd=tmp_path, stdout=log, stderr=log)

    return start


def logged(folder):
    return [json.loads(line) for line in (folder / "log").read_text().splitlines()]


@pytest.mark.parametrize(
    ("script", "code", "num_starts", "text"),
    [
        (f"echo '{HUNG}'; exit 1", 1, 3, r"us-1 failed 3 times .*: hung for 301 s"),
        ("printf 'native words'; kill -SEGV $$", 128 + signal.SIGSEGV, 3, r"failed 3 times .*signal 11"),
        (f"echo '{BAD_INPUT}'; echo 'torchrun: a rank failed'; exit 1", 2, 1, r"cannot run .*: no such file"),
        ("[ $(wc -l < starts) = 5 ] || exit 11; echo 'isles: too big' >&2; exit 10", 10, 5, r"memory: too big"),
    ],
)
def test_a_hopeless_process_is_given_up_and_all_output_is_json(supervise, tmp_path, script, code, num_starts, text):
    assert supervise(script).wait(WAIT_SECONDS) == code
    assert len((tmp_path / "starts").read_text()) == num_starts
    last = logged(tmp_path)[-1]
    assert last["event"] == "child.abandoned"
    assert re.search(text, last["text"])


def test_a_killed_process_restarts_and_a_stop_reaches_it(supervise, tmp_path):
    drain = "trap 'touch drained; exit 0' TERM; touch ready; while :; do sleep 0.1; done"
    process = supervise(f"[ $(wc -l < starts) = 2 ] || kill -KILL $$\n{drain}")
    until((tmp_path / "ready").exists, "the second start", [process])
    process.terminate()
    assert process.wait(WAIT_SECONDS) == 0
    assert (tmp_path / "drained").exists()


def test_a_process_gets_a_fixed_hash_seed(supervise, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    assert supervise("echo $PYTHONHASHSEED > seed").wait(WAIT_SECONDS) == 0
    assert (tmp_path / "seed").read_text().strip() == "0"


def test_a_process_is_restarted_until_its_gpu_is_back(supervise, tmp_path):
    assert supervise("[ $(wc -l < starts) = 4 ] || exit 13").wait(WAIT_SECONDS) == 0
    assert [line["event"] for line in logged(tmp_path)] == ["child.died"] * 3


def test_a_held_process_without_its_gpu_is_restarted_outside_a_container(supervise, tmp_path):
    process = supervise("[ $(wc -l < starts) = 2 ] || exit 13", "--hold")
    until(lambda: "child.held" in (tmp_path / "log").read_text(), "the end of the second start", [process])
    process.terminate()
    assert process.wait(WAIT_SECONDS) == 0


def test_the_entry_point_of_compose_exits_without_its_gpu(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr("isles.ops.processes.supervise.GPU_PAUSE_SECONDS", 0)
    monkeypatch.setattr(mounts, "FINISHED_FILE", tmp_path / "finished")
    monkeypatch.setattr(container, "CONTAINER_ENTRY", ["sh", "-c", "exit 13", "isles"])
    assert container.main(["worker", "--key=missing.key"]) == 13


def test_a_pod_stays_up_after_giving_up(supervise, tmp_path):
    process = supervise("exit 2", "--hold")
    until(lambda: "child.abandoned" in (tmp_path / "log").read_text(), "the failure", [process])
    process.send_signal(0)
    assert process.poll() is None
    process.terminate()
    assert process.wait(WAIT_SECONDS) == 2


def test_the_slurm_script_has_the_hopeless_codes_of_the_table(request):
    script = (request.config.rootpath / "deploy/learner.sbatch").read_text()
    assert f"hopeless='{' '.join(map(str, sorted(HOPELESS_CODES)))}'" in script
