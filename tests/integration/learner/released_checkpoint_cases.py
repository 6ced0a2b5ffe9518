"""Resume a release's bfloat16 learner on the fake device. test_fake_device.py runs this in a subprocess."""

import subprocess
import sys
from contextlib import ExitStack, contextmanager
from copy import deepcopy

import torch

from isles import Learner
from isles.workers.learner.checkpoint import read_verified
from support.fake_device import DEVICE
from support.ports import free_address
from support.releases import check_out, command_for

RELEASED_LEARNER = """
import pathlib, sys, torch
from isles.proto.agreement import Budget, SyncSettings
from isles.workers.learner import Learner

torch.manual_seed(0)
model = torch.nn.Linear(16, 16).bfloat16()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
# In deterministic mode the learner waits for each merged version, and only such a version leaves a residual.
run = {"sync": SyncSettings(num_fragments=2, interval_steps=4, is_deterministic=True), "budget": Budget(tokens=100)}
folder = pathlib.Path(sys.argv[2])
with Learner(model, optimizer, broker=sys.argv[1], learner="us-0", checkpoint_dir=folder, **run) as learner:
    for inputs in torch.randn(8, 16).bfloat16():
        model(inputs).square().mean().backward()
        optimizer.step()
        learner.step(tokens=1)
"""


@contextmanager
def broker_and_outer(store, environment=None):
    address = free_address()
    services = [["broker", f"--store={store}", f"--port={address.control_port}"], ["outer", f"--broker={address}"]]
    with ExitStack() as stack:
        for arguments in services:
            process = stack.enter_context(subprocess.Popen([*command_for(environment), *arguments], env=environment))
            stack.callback(process.terminate)
        yield str(address)


def test_rounding_residuals_are_restored_bit_for_bit(tmp_path):
    folder, environment = tmp_path / "checkpoint", check_out("2d94610", tmp_path)
    with broker_and_outer(tmp_path / "store", environment) as broker:
        subprocess.run([sys.executable, "-P", "-c", RELEASED_LEARNER, broker, folder], env=environment, check=True)
    with broker_and_outer(tmp_path / "store") as broker:
        old = deepcopy(read_verified(folder))
        model = torch.nn.Linear(16, 16).to(DEVICE, torch.bfloat16)
        with Learner(model, torch.optim.SGD(model.parameters()), broker=broker, learner="us-0", checkpoint_dir=folder):
            assert torch.equal(model.weight.cpu(), old.lives["weight"])
    new = read_verified(folder)
    assert new.incarnation != old.incarnation
    assert old.lags["weight"].any()
    torch.testing.assert_close((new.lags, new.thetas), (old.lags, old.thetas), rtol=0, atol=0)
