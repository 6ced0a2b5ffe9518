"""A forked child frees no device event. Under CUDA that would end it, as the event here does."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc, os, sys

os.register_at_fork(after_in_child=lambda: [[] for _ in range(10_000)])  # allocates before the hook of isles runs

import torch
from torch.utils.data import DataLoader
from types import SimpleNamespace
from isles.proto.runtime.clock import SystemClock
from isles.workers.learner.devices.timeline import StreamTimeline


class Event:
    def __init__(self, **options):
        self.pid = os.getpid()

    def __del__(self, getpid=os.getpid, abort=os._exit):
        if getpid() != self.pid:
            abort(134)


def pending_step():
    timeline = StreamTimeline(SystemClock(), torch.device("cpu"))
    stream = SimpleNamespace(record_event=lambda event: event)
    timeline._api = SimpleNamespace(Event=Event, current_stream=lambda device: stream)
    timeline.end_step()
    return timeline


def exit_code(action):
    if (child := os.fork()) == 0:
        action()
        os._exit(0 if gc.isenabled() else 1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def drop_garbage():
    gc.collect()
    garbage = [Event()]
    garbage.append(garbage)


num_frozen = gc.get_freeze_count()  # Python may start with some
held = [Event()]
print("control", exit_code(held.clear), flush=True)
held = [pending_step()]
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
    result = subprocess.run([sys.executable, "-P", "-c", PROGRAM], check=False, capture_output=True, text=True)
    assert result.stdout.splitlines() == [
        "control 134",
        "loader 4",
        "dropped 0",
        "exit 0",
        "garbage 0",
        "parent collects True",
        "disabled 1 False",
    ], result.stderr
