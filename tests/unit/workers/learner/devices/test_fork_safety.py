"""A forked child frees no device event. On the fake device, as under CUDA, that would end it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support import fake_device

PROGRAM = """
import gc, os, sys

os.register_at_fork(after_in_child=lambda: [[] for _ in range(10_000)])  # allocates before the hook of isles runs

import torch
from torch.utils.data import DataLoader
from isles.proto.run.manifest import Manifest
from isles.proto.runtime.clock import SystemClock
from isles.workers.learner.tensors.copier import Copier
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.learner.tensors.snapshots import Snapshotter
from support import fake_device
from support.wait import WAIT_SECONDS

fake_device.register()
fake_device.enable_streams()


def pending_snapshot():
    model = torch.nn.Linear(3, 3).to(fake_device.DEVICE)
    optimizer, tensors = torch.optim.SGD(model.parameters(), lr=0.5), describe(model)
    flat = FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 1), Copier(is_async=True))
    snapshots = Snapshotter(flat, optimizer, SystemClock())
    snapshots.start()
    optimizer.step()
    snapshots.take(0, lambda values: None)
    assert snapshots._ordered[0].wait(WAIT_SECONDS)
    return snapshots


def exit_code(action):
    if (child := os.fork()) == 0:
        action()
        os._exit(0 if gc.isenabled() else 1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def drop_garbage():
    gc.collect()
    garbage = [fake_device.Event()]
    garbage.append(garbage)


num_frozen = gc.get_freeze_count()  # Python may start with some
held = [fake_device.Event()]
print("control", exit_code(held.clear), flush=True)
held = [pending_snapshot()]
print("loader", len(list(DataLoader(range(4), num_workers=1, multiprocessing_context="fork"))), flush=True)
print("dropped", exit_code(held.clear), flush=True)
print("exit", exit_code(sys.exit), flush=True)
drop_garbage()
print("garbage", exit_code(gc.collect), flush=True)
print("parent collects", gc.isenabled() and gc.get_freeze_count() <= num_frozen, flush=True)
gc.disable()
print("disabled", exit_code(gc.collect), gc.isenabled())
"""


@pytest.mark.long
def test_a_forked_child_frees_no_device_event():
    environment = {**os.environ, "PYTHONPATH": str(Path(fake_device.__file__).parents[1])}
    result = subprocess.run(
        [sys.executable, "-P", "-c", PROGRAM], env=environment, check=False, capture_output=True, text=True
    )
    assert result.stdout.splitlines() == [
        f"control {fake_device.ABORTED}",
        "loader 4",
        "dropped 0",
        "exit 0",
        "garbage 0",
        "parent collects True",
        "disabled 1 False",
    ], result.stderr
