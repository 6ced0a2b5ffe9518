"""Processes of a release at the end of a run, and when its budget is raised, with today's broker."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from isles.ops.cli.main import run
from support.ports import free_address
from support.releases import ISLES, RELEASED_ISLES, check_out

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

LEARNERS = """
import json, sys, torch
from isles.proto.agreement import Budget, SyncSettings
from isles.workers.learner import Learner

def join(name):
    global learner, model, optimizer
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    sync = SyncSettings(num_fragments=2, interval_steps=4, outer_schedule="cosine")
    learner = Learner(model, optimizer, broker=sys.argv[1], learner=name, sync=sync, budget=Budget(tokens=20))
    learner.start()
    return learner.record.budget.tokens

def train(steps):
    for _ in range(int(steps)):
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=1)
    is_drained = learner.drain()
    learner.close()
    return [is_drained, learner.is_finished, list(learner.versions.values())]

torch.manual_seed(0)
for line in sys.stdin:
    command, argument = line.split()
    print(json.dumps({"join": join, "train": train}[command](argument)), flush=True)
"""


@pytest.mark.parametrize("release", [pytest.param("2d94610", marks=pytest.mark.soak), "a192928"])
def test_a_run_that_a_release_finished_changes_only_under_a_raised_budget(release, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    address, old = free_address(), check_out(release, tmp_path / "old")
    broker = ["broker", f"--port={address.control_port}", "--store=store", "--log-file=broker.jsonl"]

    def isles(*arguments, code=0):
        assert run(list(arguments)) == code, capsys.readouterr()
        return capsys.readouterr()

    def status():
        return json.loads(isles("status", f"--broker={address}", "--timeout=60", "--json").out)

    with ExitStack() as stack:

        def start(command, environment, **pipes):
            process = stack.enter_context(subprocess.Popen(command, env=environment, text=True, **pipes))
            stack.callback(process.kill)
            return process

        def tell(command):
            print(command, file=learners.stdin, flush=True)
            return json.loads(learners.stdout.readline())

        first = start([*RELEASED_ISLES, *broker], old)
        start([*RELEASED_ISLES, "outer", f"--broker={address}", "--id=old"], old)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        learners = start([sys.executable, "-P", "-c", LEARNERS, str(address)], old, **pipes)
        tell("join anna")
        is_drained, is_finished, final = tell("train 20")
        assert (is_drained, is_finished) == (True, True)
        assert "too old" in isles("change", f"--broker={address}", "--tokens=40", code=2).err
        first.terminate()
        first.wait()
        start([*ISLES, *broker], None)

        tell("join late")
        assert tell("train 3") == [True, True, final]
        assert status()["totals"]["unused"] == 2

        assert tell("join running") == 20
        assert "Nothing was changed" in isles("change", f"--broker={address}", "--set=sync.quorum=2", code=2).err
        warning = isles("change", f"--broker={address}", "--tokens=40").err
        assert "keep the old budget" in warning
        assert "worker running" in warning
        _, is_finished, versions = tell("train 3")
        assert is_finished, "it still has the old budget"
        assert versions > final, "but its work is merged"
        assert status()["progress"] == 23 / 40

        assert tell("join restarted") == 40
        assert tell("train 17")[:2] == [True, True]
        isles("replay", f"--broker={address}")
    isles("check", "store", "--log=broker.jsonl")
