"""Command lines and environments of child processes."""

import os
from pathlib import Path

import pytest

from isles.ops.processes.child_process import THREAD_VARIABLES, ChildProcess, child_environment, isles_command
from isles.proto.errors import ConfigError
from isles.proto.runtime import cores
from support.wait import WAIT_SECONDS


@pytest.fixture(autouse=True)
def no_quota(monkeypatch):
    monkeypatch.setattr(cores, "cgroup_quota", lambda: float("inf"))


def test_a_command_line_names_the_role_of_its_process() -> None:
    assert "isles worker --id us-0" in " ".join(isles_command("worker", "--id", "us-0"))


def test_settings_of_the_parent_are_not_set_again_in_the_child() -> None:
    environment = child_environment(1, {"ISLES_WORKER__REGION": "us", "HOME": "h"})
    assert environment == {"HOME": "h"}


def test_computing_children_share_the_cores() -> None:
    num_cores = os.cpu_count() or 1
    environment = child_environment(4 * num_cores, {})
    assert {environment[name] for name in THREAD_VARIABLES} == {"1"}
    assert child_environment(1, {}) == {}


@pytest.mark.parametrize(("num_workers", "threads"), [(0, "4"), (1, "4"), (2, "2"), (8, "1")])
def test_children_share_a_cpu_quota(num_workers, threads, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)), raising=False)
    monkeypatch.setattr(cores, "cgroup_quota", lambda: 4)
    assert child_environment(num_workers, {}) == dict.fromkeys(THREAD_VARIABLES, threads)


def test_explicit_thread_count_is_kept() -> None:
    assert child_environment(64, {"OMP_NUM_THREADS": "3"}) == dict.fromkeys(THREAD_VARIABLES, "3")


def test_removed_run_folder_raises_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"broker\.err cannot be written"):
        ChildProcess(["--version"], output=tmp_path / "gone" / "broker.err", environment={})


@pytest.mark.parametrize(("oom_kills", "code"), [(0, -9), (1, 10)])
def test_a_kill_by_the_kernel_counts_as_out_of_memory(tmp_path, monkeypatch, oom_kills, code):
    monkeypatch.setattr("isles.ops.processes.child_process.count_oom_kills", lambda: 0)
    monkeypatch.setattr("isles.ops.processes.child_process.isles_command", lambda: ["cat"])
    child = ChildProcess([], output=tmp_path / "output", environment=os.environ)
    monkeypatch.setattr("isles.ops.processes.child_process.count_oom_kills", lambda: oom_kills)
    child.kill()
    child.wait(WAIT_SECONDS)
    child.close()
    assert child.poll() == code
    assert ("--batch-size" in (tmp_path / "output").read_text()) == bool(oom_kills)
