"""`make demo` on one small GPU."""

import pytest
from integration.conftest import small_run, small_runs  # noqa: F401 - fixtures

from isles.ops.launcher.demo import DEMO_VARIABLE

WORKERS = {"us-0", "us-1", "eu-0", "eu-1"}


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_four_workers_share_a_gpu_of_4_gb(emulator, monkeypatch, start_together, small_run, new_fork_server):  # noqa: F811
    emulator.configure(memory_bytes=4e9)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setenv(DEMO_VARIABLE, "1")
    new_fork_server()
    start_together(4)
    summary = small_run.finish(small_run.start("--tokens=10k", "--step-seconds=0.1", "--no-evaluator"))
    events = [event for name in WORKERS for event in small_run.events(name)]
    assert [event["device"] for event in events if event["event"] == "device.selected"] == ["cuda:0"] * 4
    assert small_run.contributors() == WORKERS
    assert summary["restarts"] == 0
