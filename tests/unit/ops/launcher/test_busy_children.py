"""`isles up` waits for children that load or save a large model, but not for ever."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from isles.ops.launcher.restart_policy import Busy, ChildExited, Interrupted, Kill, Observed, RestartPolicy, Tick
from isles.ops.monitor.activity import ActivityMonitor
from support.platforms import needs_linux


@pytest.fixture
def policy():
    made = RestartPolicy.of([("broker", "broker"), ("us-0", "worker")], drain_seconds=60, stall_seconds=900)
    made.start(0.0)
    return made


@pytest.mark.parametrize(("has_run", "has_grown", "fails_at"), [(0, False, 2300), (1, True, 2900), (1, False, 900)])
def test_loading_delays_a_stall_but_training_without_rounds_does_not(policy, has_run, has_grown, fails_at):
    if has_run:
        policy.handle(Observed(0.0, 0, 0.0), 0.0)
    for now in range(0, fails_at + 1, 4):
        assert policy.status is None
        policy.handle(Busy("us-0", has_grown) if now <= 2000 else Tick(), now)
    assert policy.status == "failed"


@pytest.mark.parametrize(
    ("busy", "until", "killed_at"), [("us-0", 400, 460), ("broker", 400, 460), ("us-0", 9e9, 3656)]
)
def test_stopping_worker_is_killed_once_idle(policy, busy, until, killed_at):
    policy.handle(Interrupted(), 0.0)
    events = ((Busy(busy, False) if now <= until else Tick(), now) for now in range(0, 5000, 4))
    assert [now for event, now in events if Kill("us-0") in policy.handle(event, now)] == [killed_at]


@pytest.mark.parametrize(("crashes_until", "fails_at"), [(200, 9300), (9000, 1500)])
def test_a_restarted_child_may_load_again_but_not_for_ever(policy, crashes_until, fails_at):
    for now in range(4, fails_at + 1, 4):
        assert policy.status is None
        policy.handle(Busy("broker", True) if now <= 9000 else Tick(), now)
        if now % 200 == 0 and now <= crashes_until:
            policy.handle(ChildExited("broker", -9), now)
    assert policy.status == "failed"


@contextmanager
def reader():
    """Yield the ID of a process, and a function that makes it read so many bytes."""
    code = "import sys\nfor line in sys.stdin: print(len(open('/dev/zero', 'rb').read(int(line))), flush=True)"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:

        def read(size):
            child.stdin.write(b"%d\n" % size)
            child.stdin.flush()
            child.stdout.readline()

        read(1)
        yield child.pid, read


@needs_linux
def test_a_real_process_is_busy_only_while_it_moves_many_bytes():
    monitor, found = ActivityMonitor(), []
    with reader() as (pid, read):
        for number, size in enumerate((1, 40 << 20, 1000, 20 << 20)):
            read(size)
            found.append(monitor.poll({"child": [pid]}, 10.0 * number))
    assert found == [{}, {"child": True}, {}, {"child": False}]


@needs_linux
def test_a_slow_upload_by_a_helper_program_is_a_sign_of_life():
    monitor = ActivityMonitor()
    with reader() as (_, read):
        monitor.poll({"wrapper": [os.getpid()]}, 0.0)
        read(40 << 20)  # the wrapper itself reads far less
        assert monitor.poll({"wrapper": [os.getpid()]}, 10.0) == {"wrapper": True}
    with reader() as (pid, read):
        for now, size, active in ((20.0, 0, set()), (30.0, 1 << 17, {"child"}), (40.0, 0, set())):
            read(size)
            assert (monitor.poll({"child": [pid]}, now), monitor.active) == ({}, active)


@needs_linux
@pytest.mark.parametrize("is_rank", [False, True], ids=["successor", "other rank"])
def test_a_process_need_not_catch_up_with_one_that_has_ended(is_rank):
    monitor = ActivityMonitor()
    with reader() as (pid, read):
        with reader() as (old, read_old):
            read_old(60 << 20)
            monitor.poll({"child": [old, pid] if is_rank else [old]}, 0.0)
        pids = {"child": [old, pid] if is_rank else [pid]}
        assert monitor.poll(pids, 10.0) == {}
        read(20 << 20)
        assert monitor.poll(pids, 20.0) == {"child": True}


@pytest.mark.long
@needs_linux
def test_cpu_time_counts_only_for_children_that_are_expected_to_compute():
    code = "import time\nprint(flush=True); input(); end = time.process_time() + 0.6\n"
    code += "while time.process_time() < end: pass\nprint(flush=True); input()"
    monitor, found = ActivityMonitor(), []
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        for now in (0.0, 10.0):
            child.stdout.readline()
            found.append(monitor.poll({"outer": [child.pid], "us-0": [child.pid]}, now, {"outer"}))
            child.stdin.write(b"\n")
            child.stdin.flush()
    assert found == [{}, {"outer": False}]
