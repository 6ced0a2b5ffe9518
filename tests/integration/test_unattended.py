"""Runs that nobody watches: detached, limited in time, and with learners that come and go."""
# ruff: noqa: T201 - `pytest -s` shows the measurements of the soak

import json
import os
import re
import secrets
import signal
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import numpy as np
import pytest

from isles.ops.launcher.supervisor import STATE_SECONDS
from isles.ops.monitor.logs import LogReader
from isles.ops.run_dir import RunFolder
from isles.proto.client.connection import Connection
from isles.proto.messages import Accepted, AskHeads, Hello, Leave, Offer, Progress
from isles.proto.observability.rotation import PART_BYTES, PARTS_KEPT, part_numbers
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.clock import SystemClock
from isles.proto.transport.dial import dial
from support.platforms import needs_linux
from support.wait import TIME_SCALE, WAIT_SECONDS, until

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(Path(__file__).resolve().parents[2])  # a dependency also installs a package `benchmarks`
    from benchmarks.scale.processes import folder_bytes, read_cost
    from benchmarks.scale.synthetic import contribution, delta, make_manifest, start_run

pytestmark = [needs_linux, pytest.mark.long, pytest.mark.timeout(1800)]

ISLES = Path(sys.executable).with_name("isles")
MANIFEST = make_manifest(1024, 4)
STALL_SECONDS = 12 * TIME_SCALE
FULL_SIZE = pytest.param(20_000, 500, marks=[pytest.mark.soak, pytest.mark.timeout(5400)])
MEASURED = """
import sys
from isles.ops.cli.main import run
code = run(sys.argv[1:])
print(open("/proc/self/status").read(), file=sys.stderr)
sys.exit(code)
"""


def isles(folder, *arguments, code=0, program=(ISLES,)):
    done = subprocess.run(
        [*program, *arguments],
        cwd=folder.path.parent,
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done


def peak_megabytes(folder, *arguments):
    output = isles(folder, *arguments, program=(sys.executable, "-c", MEASURED)).stderr
    return round(int(re.search(r"VmHWM:\s+(\d+)", output)[1]) * 1024 / 1e6, 1)


class SpotLearners:
    """Two live learners with random deltas. Of those that are replaced, half leave and half vanish."""

    def __init__(self, folder):
        self.address, self.key = folder.read_state().address, folder.keys / "worker.key"
        self.members, self.num_joined, self.version = [], 0, 0
        self.transport = dial(self.address, self.key)  # connects ahead of time, so that no join waits for a retry

    def ask(self, member, message, seconds=WAIT_SECONDS, payload=None):
        return member[1].ask_and_wait(message, seconds, address=self.address, payload=payload)

    def add(self):
        if len(self.members) == 2:
            if self.num_joined % 2:
                self.ask(self.members[0], Leave())
            self.members.pop(0)[1].close()
        self.num_joined += 1
        hello = Hello(role="worker", id=f"spot-{self.num_joined}", incarnation=secrets.token_hex(8), region="spot")
        self.members.append((hello, Connection(hello, self.transport, SystemClock())))
        self.transport = dial(self.address, self.key)
        self.members[-1][1].wait_for_welcome(WAIT_SECONDS, address=self.address)

    def cycle(self):
        for fragment in MANIFEST.fragments:
            for index, member in enumerate(self.members):
                hello, number = member[0], fragment.fragment_id
                values = delta(0, index, number, self.version, np.empty(fragment.num_values, np.float32))
                name = ContributionId(hello.id, number, hello.incarnation, 4 * self.version + number)
                metadata, payload = contribution(name, self.version, values, "step1.5")
                offer = Offer(contribution=metadata.changed(tokens=1, steps=1, seconds=0.001))
                assert isinstance(reply := self.ask(member, offer, payload=payload), Accepted), reply
        self.version += 1
        for member in self.members:
            self.ask(member, Progress(steps=self.version, tokens=self.version, step_seconds=0.1))
        until(
            lambda: all(head.version == self.version for head in self.ask(self.members[0], AskHeads()).heads),
            f"version {self.version}",
        )

    def close(self):
        self.transport.close()
        while self.members:
            self.members.pop()[1].close()


@pytest.fixture
def detached(tmp_path):
    """A detached run whose list of hosts is empty, and its launcher's process ID."""
    folder = RunFolder(tmp_path / "run")
    (tmp_path / "hosts").touch()
    done = isles(
        folder, "up", "run", "--detach", "--hosts=@hosts", f"--stall-seconds={STALL_SECONDS}", "--log-level=debug",
        "--set=broker.learner_lease_seconds=4", "--on-event=sh -c 'cat >> events; exit 3'", "--", "true",
    )  # fmt: skip
    pid = int(re.search(r"process (\d+)", done.stdout)[1])
    yield folder, pid
    if folder.is_locked():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.cold_start
@pytest.mark.parametrize(("num_rounds", "num_learners"), [(48, 6), FULL_SIZE])
def test_a_detached_run_outlasts_its_learners_in_flat_memory(detached, tmp_path, num_rounds, num_learners):
    folder, pid = detached
    assert os.getsid(pid) == pid
    launcher_log, samples = LogReader(folder.log("up")), []
    until(lambda: "waiting for a new host" in folder.output.read_text(), "the reason for the wait")
    pids = {"up": pid} | {line["child"]: line["pid"] for line in launcher_log.read() if "pid" in line}
    until(
        lambda: "broker.joined" in folder.log("outer").read_text() if folder.log("outer").exists() else 0, "the outer"
    )
    with closing(SpotLearners(folder)) as learners:
        learners.add()
        start_run(learners, MANIFEST, 0, quorum=2)
        for count in range(1, num_learners + 1):
            learners.add()
            for _ in range(num_rounds // num_learners // 4):
                learners.cycle()
            if count % max(3, num_learners // 5) == 0:
                samples.append({name: round(read_cost(pid).resident_bytes / 1e6, 1) for name, pid in pids.items()})
                print(4 * learners.version, "rounds, MB:", samples[-1], "logs", folder_bytes(folder.logs) // 10**6)
        launcher_log.read()

    until(lambda: any(line["event"] == "run.waiting" for line in launcher_log.read()), "the last worker to vanish")
    stalled_at = folder.read_state().wall_seconds + STATE_SECONDS + STALL_SECONDS
    commands = {
        "check": peak_megabytes(folder, "check", "run"),
        "history": peak_megabytes(folder, "history", "run", "--json"),
    }
    print("peak MB:", commands, "store", folder_bytes(folder.store) // 10**6)
    until(lambda: folder.read_state().wall_seconds > stalled_at or not folder.is_locked(), "the stall timeout")
    assert "stopped as asked" in isles(folder, "stop", "run").stdout
    assert not folder.is_locked()

    until(lambda: "run.finished failed (exit code 3)" in folder.output.read_text(), "the last command")
    *alerts, saved, end = map(json.loads, (tmp_path / "events").read_text().splitlines())
    assert "learners.missing" in {alert["name"] for alert in alerts}
    assert (saved["path"], saved["is_last"], folder.model.is_file()) == (str(folder.model), True, True)
    assert (end["status"], end["summary"]["rounds_committed"]) == ("interrupted", num_rounds)
    assert all(samples[-1][name] < 1.1 * samples[-2][name] for name in pids), samples
    assert max(commands.values()) < 120
    assert all(path.stat().st_size < 1.01 * PART_BYTES for path in folder.logs.iterdir())
    assert (num_rounds >= 20_000) <= len(part_numbers(folder.log("broker"))) <= PARTS_KEPT


def test_a_detached_start_that_fails_reports_it_and_leaves_no_folder(tmp_path):
    folder = RunFolder(tmp_path / "run")
    assert "has no effect" in isles(folder, "up", "run", "--detach", "--parallel=fsdp", code=2).stderr
    assert not folder.path.exists()
