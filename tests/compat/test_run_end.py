"""A run that a release has finished keeps its weights, until its budget is raised."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from isles.ops.cli.main import run
from support.ports import free_address
from support.releases import ISLES, RELEASED_ISLES, check_out

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

RELEASED_IMPORTS = "from isles.proto.agreement import Budget, SyncSettings; from isles.workers.learner import Learner"
LEARNERS = """
import json, sys, torch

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
    outer = ["outer", f"--broker={address}", "--id=outer"]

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

        def start_learners(imports, environment):
            command = [sys.executable, "-P", "-c", imports + LEARNERS, str(address)]
            return start(command, environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

        def tell(command):
            print(command, file=learners.stdin, flush=True)
            return json.loads(learners.stdout.readline())

        services = [start([*RELEASED_ISLES, *arguments], old) for arguments in (broker, outer)]
        learners = start_learners(RELEASED_IMPORTS, old)
        tell("join anna")
        is_drained, is_finished, final = tell("train 20")
        assert (is_drained, is_finished) == (True, True)
        for process in reversed(services):
            process.terminate()
            process.wait()
        for arguments in (broker, outer):
            start([*ISLES, *arguments], None)
        learners = start_learners("from isles import Budget, Learner, SyncSettings", None)

        tell("join late")
        assert tell("train 3") == [True, True, final]
        assert status()["totals"]["unused"] == 2

        assert "Nothing was changed" in isles("change", f"--broker={address}", "--set=sync.quorum=2", code=2).err
        isles("change", f"--broker={address}", "--tokens=40")
        assert tell("join restarted") == 40
        is_drained, is_finished, versions = tell("train 20")
        assert (is_drained, is_finished) == (True, True)
        assert versions > final
        isles("replay", f"--broker={address}")
    isles("check", "store", "--log=broker.jsonl")
