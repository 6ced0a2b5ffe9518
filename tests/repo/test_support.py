"""The helpers that all other tests rely on: waits, ports and the check for leaks."""

import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from tqdm import TMonitor, tqdm

from isles.ops.run_dir import FIRST_PORTS
from support import wait
from support.ports import HOST, Allocator, free_ports, worker_ports
from support.wait import until

LEAKING_TESTS = """
import subprocess, threading
import pytest
from support import leaks
from support.leaks import leak_watch

leaks.ROOT, leaks.GRACE_SECONDS = __file__, 0
leaks.record_starts()
kept = []

def test_thread():
    threading.Thread(target=threading.Event().wait, name="forgotten", daemon=True).start()

def test_process():
    kept.append(subprocess.Popen(["cat"], stdin=subprocess.PIPE))

def test_innocent():
    pass

@pytest.fixture(scope="module")
def start_shared():
    yield test_thread

def test_shared(start_shared):
    start_shared()

def test_shared_by_name(request):
    request.getfixturevalue("start_shared")()
"""


def test_until_returns_the_first_true_value():
    values = [0, None, "found", "later"]
    assert until(lambda: values[0], "a value", between=lambda: values.pop(0)) == "found"


def test_until_says_what_it_missed(monkeypatch):
    monkeypatch.setattr(wait, "WAIT_SECONDS", 0)
    with pytest.raises(AssertionError, match="Timed out") as failure:
        until(lambda: False, "a round", details=lambda: "the log")
    assert failure.value.__notes__ == ["The test was waiting for a round.", "the log"]


def test_until_fails_when_a_process_exits_without_its_result():
    with subprocess.Popen(["false"]) as process:
        with pytest.raises(AssertionError, match="exited with 1"):
            until(lambda: False, "a round", [process])
        assert until(lambda: "written before the exit", "a file", [process])


def test_workers_have_disjoint_ports_below_those_of_the_launcher():
    environments = [{"PYTEST_XDIST_WORKER": f"gw{number}", "PYTEST_XDIST_WORKER_COUNT": "3"} for number in range(3)]
    ports = [port for environment in environments for port in worker_ports(environment)]
    assert len(set(ports)) == len(ports) > 3000
    assert max(ports) < FIRST_PORTS.start


def test_a_port_in_use_is_skipped():
    ports = free_ports(3)
    allocator = Allocator(range(ports[0], ports[0] + 3))
    with socket.create_server((HOST, ports[1])):
        assert sorted(allocator.take(1) + allocator.take(1)) == [ports[0], ports[2]]
        with pytest.raises(AssertionError, match="no 2 consecutive"):
            allocator.take(2)


def test_a_thread_of_a_library_is_no_leak(leak_watch):
    monitor = TMonitor(tqdm, 1000)
    try:
        assert monitor in threading.enumerate()
        assert not leak_watch.running()
    finally:
        monitor.exit()


def test_a_pool_that_ends_when_it_is_collected_is_no_leak(leak_watch):
    cycle = [ThreadPoolExecutor(1, "dropped")]
    cycle.append(cycle)
    cycle[0].submit(int).result()
    assert leak_watch.threads("dropped")
    del cycle
    assert not leak_watch.leaks(wait.WAIT_SECONDS)


def test_only_the_test_that_leaks_fails(tmp_path, root):
    (tmp_path / "test_leaking.py").write_text(LEAKING_TESTS)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "TEST_"))}
    environment |= {"PYTHONPATH": str(root / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-P", "-m", "pytest", "-q"]
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout
    errors = [line.split()[1] for line in output.splitlines() if line.startswith("ERROR ")]
    assert errors == ["test_leaking.py::test_thread", "test_leaking.py::test_process"], output
    assert "<Thread(forgotten" in output
    assert "5 passed, 2 errors" in output
