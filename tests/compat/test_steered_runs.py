"""Released learners join a new run. Once it has been steered, one of 0.4.0 is told what it lacks."""

import subprocess
import sys
from contextlib import contextmanager

import pytest
import torch

from isles import Budget, Learner
from isles.ops.cli.main import run
from support.ports import free_address
from support.releases import ISLES, check_out

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

JOIN = """
import sys, torch
from isles import Learner
from isles.proto.errors import IslesError

for address in sys.stdin:
    model = torch.nn.Linear(4, 4)
    try:
        with Learner(model, torch.optim.SGD(model.parameters()), broker=address.strip(), learner="old"):
            answer = "joined"
    except IslesError as error:
        answer = repr(error)
    print(answer, flush=True)
"""


@contextmanager
def broker(store):
    address = free_address()
    with subprocess.Popen([*ISLES, "broker", f"--port={address.control_port}", f"--store={store}"]) as process:
        try:
            yield str(address)
        finally:
            process.terminate()


@pytest.mark.parametrize(
    ("commit", "is_refused"),
    [
        ("94fe3828", True),
        ("c59699b6", False),
        pytest.param("2b818bff", False, marks=pytest.mark.soak),
        pytest.param("de1ead89", False, marks=pytest.mark.soak),
        pytest.param("77651d4e", False, marks=pytest.mark.soak),
        pytest.param("1f5edb56", False, marks=pytest.mark.soak),
        pytest.param("407b2f13", False, marks=pytest.mark.soak),
        ("37463dd6", False),
    ],
)
def test_a_released_learner_is_refused_only_for_a_feature_that_it_lacks(commit, is_refused, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    release, pipes = check_out(commit, tmp_path / "old"), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    (script := tmp_path / "join.py").write_text(JOIN)
    with subprocess.Popen([sys.executable, "-P", script], env=release, text=True, **pipes) as old:

        def join(address):
            print(address, file=old.stdin, flush=True)
            return old.stdout.readline().strip()

        with broker("store") as address:
            model, settings = torch.nn.Linear(4, 4), {"task": "gpt", "budget": Budget(tokens=100)}
            with Learner(model, torch.optim.SGD(model.parameters()), broker=address, **settings):
                assert join(address) == "joined"
        assert run(["store", "copy", "store", "copy"]) == 0
        assert run(["rollback", "store", "--to=0"]) == 0
        assert run(["change", "--store=copy", "--learning-rate=1e-4"]) == 0
        for store, feature in (("store", "rollback"), ("copy", "rate-changes")):
            with broker(store) as address:
                assert (f"feature {feature}" if is_refused else "joined") in join(address)
