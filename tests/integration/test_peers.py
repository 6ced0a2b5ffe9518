"""The peer comparison benchmark: socket counters, cost accounting, and a run without any peer installed."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.wait import WAIT_SECONDS

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = ROOT / "benchmarks" / "peers" / "run.py"
PLAN = {"name": "", "index": 0, "width": 8, "record": "", "interval": 2, "num_steps": 7}

SENDER = """
import socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as own:
    own.sendall(b"x" * 100_000)
    own.recv(1)
    own.sendall(b"y")
    sys.stdin.read()
"""

PARENT = """
import socket, subprocess, sys
with socket.create_server(("127.0.0.1", 0)) as server:
    child = subprocess.Popen([sys.executable, "-c", sys.argv[1], str(server.getsockname()[1])])
    connection, _ = server.accept()
    stream = connection.makefile("rb")
    stream.read(100_000)
    connection.sendall(b"z")
    stream.read(1)
    print(child.pid, flush=True)
    child.wait()
"""
"""Receives a sender's bytes in a new process. The test process may have connections left from other tests."""


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(ROOT))


@pytest.fixture
def sender() -> Iterator[int]:
    """The PID of a child that has sent 100,001 bytes to this process and received one."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        command = [sys.executable, "-c", SENDER, str(server.getsockname()[1])]
        with subprocess.Popen(command, stdin=subprocess.PIPE) as child:
            connection, _ = server.accept()
            with connection, connection.makefile("rb") as stream:
                assert len(stream.read(100_000)) == 100_000
                connection.sendall(b"z")
                assert stream.read(1) == b"y"
                yield child.pid
            assert child.stdin is not None
            child.stdin.close()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the bytes of a connection for others")
def test_socket_bytes_of_a_process_are_counted(sender: int) -> None:
    from benchmarks.peers.sockets import SocketBytes

    counted = SocketBytes(sender)
    assert (counted.sent, counted.received) == (100_001, 1)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the bytes of a connection for others")
def test_traffic_within_a_process_tree_is_not_counted() -> None:
    from benchmarks.peers.sockets import SocketBytes, tree

    command = [sys.executable, "-c", PARENT, SENDER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        child = int(parent.stdout.readline())
        assert tree(parent.pid) == {parent.pid, child}
        assert SocketBytes(child).sent == 100_001
        counted = SocketBytes(parent.pid)
        assert (counted.sent, counted.received) == (0, 0)


def rows(*walls: float, **extra: list[Any]) -> list[Any]:
    from benchmarks.peers.processes import Row

    return [
        Row(number, float(number), wall, 0.0, 0.0, 0, 0, {name: values[number - 1] for name, values in extra.items()})
        for number, wall in enumerate(walls, 1)
    ]


def test_interval_includes_the_sync_after_its_last_step() -> None:
    from benchmarks.peers.plan import Plan
    from benchmarks.peers.systems import intervals

    found = intervals(rows(1, 2, 3, 4, 5, 6, 7, 8), Plan(**PLAN), 1)
    assert [[row.step for row in one] for one in found] == [[4, 5], [6, 7]]


def test_peer_sync_cost_excludes_waiting_for_the_slower_learner() -> None:
    from benchmarks.peers.cost import cost_of_peer
    from benchmarks.peers.plan import Plan

    early, late = rows(0, 0, 0, 9, 0, 1, 0), rows(0, 0, 0, 1, 0, 1, 0)
    assert cost_of_peer([early, late], Plan(**PLAN), 1).wall == 1.0


def test_isles_cost_is_divided_by_the_number_of_syncs() -> None:
    from benchmarks.peers.cost import cost_of_isles
    from benchmarks.peers.plan import Plan
    from benchmarks.peers.systems import isles

    contributions = [0, 0, 0, 1, 1, 2, 4]  # of 4 fragments, in two intervals: half a synchronisation in each
    record = rows(0, 0, 0, 1, 1, 1, 1, contributions=contributions)
    assert cost_of_isles(isles(), [record, record], Plan(**PLAN), 1).wall == 4.0


def test_a_large_model_has_the_fragments_by_which_its_cost_is_divided() -> None:
    from benchmarks.peers.with_isles import sync_settings
    from isles.proto.rules.sizing import choose_num_fragments

    sync = sync_settings({})
    assert choose_num_fragments([10**6] * 100, sync) == sync.num_fragments


def test_lost_time_is_the_excess_over_the_baseline() -> None:
    from benchmarks.peers.failures import loss_of
    from benchmarks.peers.plan import Plan

    record = rows(0.1, 0.1, 0.1, 0.1, 0.1, 2.1, 0.1, discarded=[0, 0, 0, 0, 0, 1, 1])
    loss = loss_of(record, Plan(**PLAN), 4.5, "continues")
    assert loss.seconds == pytest.approx(2.05)
    assert (loss.longest, loss.discarded) == (2.1, 1.0)


def test_torchft_interval_without_a_commit_is_discarded() -> None:
    from benchmarks.peers.failures import loss_of
    from benchmarks.peers.plan import Plan

    record = rows(*[0.0] * 8, commits=[0, 1, 1, 2, 2, 2, 2, 3])
    assert loss_of(record, Plan(**PLAN), 4.5, "continues").discarded == 2.0


@pytest.mark.soak
def test_benchmark_runs_without_peers(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    # The program rejects a run whose merges take longer than an interval, so leave time for a busy machine.
    command = [sys.executable, "-P", str(PROGRAM), "--short", "--pace=0.2"]
    result = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=WAIT_SECONDS, cwd=ROOT, env=environment
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.count("continues, all is merged") == 2
    assert list(tmp_path.glob("isles-*")) == []
