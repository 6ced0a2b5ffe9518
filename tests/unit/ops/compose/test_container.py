"""The entry point of worker and evaluator containers."""

import os
import subprocess
import sys

import pytest

from isles.ops.compose import container, mounts
from isles.ops.compose.container import main
from isles.ops.compose.share import Share
from isles.ops.compose.slots import Slots
from isles.proto.runtime import cores
from support.wait import WAIT_SECONDS, until


@pytest.fixture(autouse=True)
def twelve_core_container(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {"REPLICAS": "1 1", "ISLES_WORKER__THREADS": "", "SUPERVISED": "1"})
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(12)), raising=False)
    monkeypatch.setattr(cores, "cgroup_quota", lambda: float("inf"))
    monkeypatch.setattr(mounts, "KEYS_DIR", tmp_path)
    monkeypatch.setattr(mounts, "INPUT_DIR", tmp_path)
    monkeypatch.setattr(mounts, "SLOTS_DIR", tmp_path)
    monkeypatch.setattr(container, "run", lambda _: 0)


@pytest.mark.parametrize(("command", "folder"), [("keys", "."), ("evaluate", "view")])
def test_only_the_service_that_updates_the_view_of_the_input_works_outside_it(command, folder, tmp_path, monkeypatch):
    (tmp_path / "view").mkdir()
    monkeypatch.setattr(mounts, "INPUT_VIEW", tmp_path / "view")
    main([command])
    assert (tmp_path / folder).samefile(".")


def test_a_restarted_worker_takes_the_freed_slot(tmp_path):
    slots = Slots(tmp_path)
    first = slots.hold()
    assert first.__enter__() == 0
    with slots.hold() as second:
        first.__exit__(None, None, None)
        assert slots.count() == 1
        with slots.hold() as restarted:
            assert (second, restarted, slots.count()) == (1, 0, 2)


def test_the_first_worker_leaves_cores_for_the_declared_replicas():
    main(["worker"])
    assert (os.environ["LOCAL_RANK"], os.environ["ISLES_WORKER__THREADS"]) == ("0", "6")


def test_a_scaled_worker_counts_the_running_ones(tmp_path):
    with Slots(tmp_path).hold(), Slots(tmp_path).hold():
        main(["worker"])
    assert (os.environ["LOCAL_RANK"], os.environ["ISLES_WORKER__THREADS"]) == ("2", "4")
    assert os.environ["ISLES_RUN__LEARNERS"] == "3"


def test_an_explicit_thread_count_is_kept():
    os.environ["ISLES_WORKER__THREADS"] = "9"
    main(["worker"])
    assert os.environ["ISLES_WORKER__THREADS"] == "9"


def test_a_given_openmp_thread_count_is_kept():
    os.environ["OMP_NUM_THREADS"] = "9"
    main(["worker"])
    assert not os.environ["ISLES_WORKER__THREADS"]


@pytest.mark.parametrize(("quota", "threads"), [(4, "4"), (0.5, "1"), (8, "6")])
def test_a_worker_takes_the_lower_of_its_own_quota_and_its_share_of_the_host(quota, threads, monkeypatch):
    monkeypatch.setattr(cores, "cgroup_quota", lambda: quota)
    main(["worker"])
    assert os.environ["ISLES_WORKER__THREADS"] == threads


def test_the_evaluator_is_ranked_after_the_workers():
    main(["evaluate"])
    assert (os.environ["LOCAL_RANK"], os.environ["LOCAL_WORKER_DEVICES"]) == ("2", "auto,auto")


@pytest.mark.long
@pytest.mark.parametrize("command", ["worker", "evaluate", "outer"])
@pytest.mark.in_ci("worker")
def test_a_service_that_is_given_up_stays_until_the_next_up_retries_it(command, tmp_path):
    entry = [sys.executable, "-P", "-m", "isles.ops.compose.container", "isles", command, "--no-such-flag"]
    no_broker = {f"ISLES_{role}__KEY": "missing.key" for role in ("WORKER", "EVALUATOR", "OUTER")}
    (tmp_path / "keys").mkdir()
    with (log := tmp_path / "log").open("wb") as file:
        process = subprocess.Popen(entry, env={"CONTAINER_ROOT": str(tmp_path), **no_broker}, stderr=file)
    try:
        until(lambda: log.read_text().count("child.abandoned") == 1, "the failure", [process])
        Share().write(tmp_path / "keys")
        until(lambda: log.read_text().count("child.abandoned") == 2, "another try", [process])
    finally:
        process.terminate()
    assert process.wait(WAIT_SECONDS) == 0


@pytest.mark.parametrize(
    ("data", "is_rejected"), [("./absent", True), ("./present", False), ("./pre*", False), ("owner/name", False)]
)
def test_a_path_outside_the_mount_names_input_dir(data, is_rejected, tmp_path, capsys):
    (tmp_path / "present").touch()
    os.environ["ISLES_TASK__DATA"] = data
    main(["evaluate"])
    assert ("INPUT_DIR" in capsys.readouterr().err) == is_rejected
