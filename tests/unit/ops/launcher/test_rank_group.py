"""Exit codes and clean-up of a worker's ranks, with shell commands as the ranks."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from isles.ops.launcher.rank_group import RankProcesses
from isles.ops.processes.child_process import ScriptProcess
from isles.ops.processes.error_events import ErrorReader
from isles.ops.run_dir import RunFolder
from isles.proto.observability.logs import make_logger
from support.platforms import needs_linux
from support.wait import WAIT_SECONDS


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr("isles.ops.processes.child_process.count_oom_kills", lambda: 0)
    with RunFolder(tmp_path / "run") as made:
        yield made


def group_of(folder, *lines):
    def start(output, variables):
        command = ["sh", "-c", lines[int(variables["RANK"])]]
        return ScriptProcess(command, output=output, environment=os.environ | variables)

    return closing(RankProcesses("us-0", len(lines), start, folder, first_local_rank=4))


def listening_addresses(port):
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    return [row[1][:-5] for row in rows if row[3] == "0A" and row[1].endswith(f":{port:04X}")]


@pytest.mark.parametrize(
    ("lines", "code", "words"),
    [
        (("echo $RANK $LOCAL_RANK $WORLD_SIZE $MASTER_ADDR", "true"), 0, "0 4 2 127.0.0.1"),
        (("exit 5", "echo full $LOCAL_RANK; exit 10"), 10, "rank 1: full 5"),
        (("kill -9 $$", "echo leaner; exit 11"), 11, "rank 1: leaner"),
        (("exit 11", "echo full; exit 10"), 10, "rank 1: full"),
        (("exit 1", "kill -9 $$"), -9, "rank 1: signal 9"),
        (("exit 5", "echo bug; exit 70"), 70, "rank 1: bug"),
        (("echo fenced; exit 4", "exit 1"), 4, "fenced"),
        (("true", "exit 1"), 1, "rank 1: exit code 1"),
    ],
)
def test_the_exit_code_is_that_of_the_cause(folder, lines, code, words):
    errors = ErrorReader(folder, "us-0")
    with group_of(folder, *lines) as group:
        group.wait(WAIT_SECONDS)
        assert (group.poll(), errors.error().text) == (code, words)


def test_the_error_is_that_of_the_cause_even_if_another_rank_logs_first(folder):
    errors = ErrorReader(folder, "us-0")
    with group_of(folder, "exit 5", "exit 1") as group:
        logger = make_logger("worker", "us-0", file=folder.log("us-0"))
        logger.error("process.failed", error="UnreachableError", text="rank 1 has gone", rank=0)
        logger.error("process.failed", error="ScriptError", text="it is wrong", rank=1)
        group.wait(WAIT_SECONDS)
        assert (group.poll(), errors.error()) == (1, ("rank 1: it is wrong", "ScriptError", ""))


@pytest.mark.parametrize("code", [1, 10, 11])
def test_a_failure_kills_the_other_ranks_and_keeps_its_code(folder, monkeypatch, code):
    monkeypatch.setattr("isles.ops.launcher.rank_group.CAUSE_SECONDS", 0)
    with group_of(folder, "exec sleep 600", f"exit {code}") as group:
        group._ranks[1].wait(WAIT_SECONDS)
        group.poll()
        group._ranks[0]._process.wait(WAIT_SECONDS)
        assert group.poll() == code


def test_a_rank_may_outlast_those_that_succeeded(folder):
    with group_of(folder, "exec sleep 600", "true") as group:
        group._ranks[1].wait(WAIT_SECONDS)
        assert group.poll() is None
        group.terminate()
        group.wait(WAIT_SECONDS)
        assert group.poll() == -15


@needs_linux
def test_the_ranks_find_their_store_only_on_loopback_and_only_while_they_run(folder):
    with group_of(folder, "echo $MASTER_PORT $TORCHELASTIC_USE_AGENT_STORE", "true") as group:
        group.wait(WAIT_SECONDS)
        port, is_hosted = folder.last_output("us-0").split()
        assert (listening_addresses(int(port)), is_hosted) == (["0100007F"], "True")
    assert listening_addresses(int(port)) == []


@pytest.mark.parametrize("victim", ["script", "launcher"])
def test_no_descendant_of_a_script_is_left(tmp_path, victim):
    os.mkfifo(pipe := tmp_path / "pipe")
    command = ["sh", "-c", 'sleep 6000 > "$0" & wait', str(pipe)]
    with closing(ScriptProcess(command, output=tmp_path / "out", environment=os.environ)) as script, pipe.open() as end:
        if victim == "script":
            script.wait(0)
            script.poll()
        else:
            script._guard._shell.stdin.close()
            script._guard._shell.stdin = None
        assert end.read() == ""  # returns once `sleep` is dead
        script.wait(WAIT_SECONDS)
