"""A supervisor, as under Compose, ends a frozen script, and `isles wait` does not wait for a frozen container."""

import signal
import subprocess
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from isles.ops.follow.waiting import wait_for_scripts
from isles.ops.monitor.processes import SILENT_SECONDS
from isles.ops.processes.exit_guard import IDLE_SECONDS, LEFT_IDLE_SECONDS, ExitGuard
from isles.ops.processes.supervise import ProcessSupervisor, Supervised
from isles.proto.messages import ProcessInfo, ProcessReport, Status
from isles.proto.observability.logs import ListLogger
from support.wait import WAIT_SECONDS


@pytest.mark.parametrize(("has_left", "seconds"), [(False, IDLE_SECONDS), (True, LEFT_IDLE_SECONDS)])
def test_a_frozen_script_is_killed_only_after_its_run(has_left, seconds, monkeypatch):
    monkeypatch.setattr("isles.ops.monitor.activity._with_descendants", dict)  # hundreds of scans would be slow
    with subprocess.Popen(["sh", "-c", "trap '' TERM; echo; exec sleep 600"], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.send_signal(signal.SIGSTOP)
        guard, now = ExitGuard(process, 0), 0
        while not guard.fault:
            guard.poll(now := now + 4, is_over=now >= 1000, has_left=has_left)
        assert 1000 + seconds <= now <= 1008 + seconds  # its start may be seen as activity
        assert process.poll() is None
        for later in range(4, int(IDLE_SECONDS) + 8, 4):
            guard.poll(now + later, is_over=True, has_left=has_left)
        assert process.wait(WAIT_SECONDS) == -signal.SIGKILL


@pytest.mark.parametrize(("learner", "has_left"), [("saving", True), ("frozen", False), ("", True)])
def test_a_frozen_peer_does_not_shorten_the_wait_for_a_script(learner, has_left):
    supervisor, guard = ProcessSupervisor(Supervised([], "worker", script_version=str), ListLogger()), Mock()
    supervisor._update(learner=learner)
    learners = [SimpleNamespace(learner=name, is_draining=name == "saving") for name in ("saving", "frozen")]
    state = SimpleNamespace(final_versions=(3,))
    supervisor._status = SimpleNamespace(learners=learners, telemetry=None, run_state=state)
    supervisor._stop_if_useless(guard)
    assert guard.poll.call_args.kwargs == {"is_over": True, "has_left": has_left}


@pytest.mark.parametrize(("silent_seconds", "has_ended"), [(1, True), (SILENT_SECONDS, False)])
def test_a_script_is_awaited_while_its_supervisor_reports(silent_seconds, has_ended):
    worker = ProcessInfo(report=ProcessReport(role="worker"), started_unix=0, seen_unix=99 - silent_seconds)
    status = Status(run="r", broker_incarnation="ab" * 8, uptime_seconds=99, progress=1, unix=99, processes=(worker,))
    poller, answers = SimpleNamespace(status=status, poll=lambda _: True), iter([True, True, True, False])
    assert wait_for_scripts(poller, lambda: next(answers)) == has_ended
