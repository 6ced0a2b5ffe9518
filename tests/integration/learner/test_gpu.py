"""Tests that need a CUDA device."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from isles.ops.doctor.device import examine_device
from isles.workers.learner.devices.selection import choose_device

pytestmark = [pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"), pytest.mark.slow]


def test_all_paths_give_the_values_of_the_cpu():
    findings = examine_device(choose_device(f"cuda:{torch.cuda.device_count() - 1}"))
    torch.cuda.set_device(0)
    assert [one.verdict for one in findings] == ["ok"] * 8, findings


def test_the_doctor_notices_a_copy_that_overtakes_the_optimizer(monkeypatch):
    monkeypatch.setattr(torch.cuda.Stream, "wait_stream", lambda *_: None)
    verdicts = {one.check: one.verdict for one in examine_device(choose_device("cuda:0"))}
    assert (verdicts["float32 blocking"], verdicts["float32 streamed"]) == ("ok", "wrong")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("copies", ["async", "blocking"])
def test_learners_train_and_restart(copies, tmp_path):
    command = [sys.executable, "-P", "-m", "pytest", f"--basetemp={tmp_path}", "test_training.py", "test_restart.py"]
    command += ["-m", "not soak"]
    environment = {**os.environ, "TEST_DEVICE": "cuda:0", "ISLES_WORKER__DEVICE_COPIES": copies}
    subprocess.run(command, cwd=Path(__file__).parent, env=environment, check=True)
