"""Run learner tests again with the models on a fake accelerator."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.fake_device import DEVICE
from support.speed import python_path

HERE = Path(__file__).parent


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "files",
    [
        "fake_device_cases.py released_checkpoint_cases.py",
        pytest.param("test_training.py test_restart.py", marks=pytest.mark.soak),
    ],
)
def test_on_a_fake_device(files, tmp_path):
    options = ("-q", "-m", "not soak", "-p", "support.fake_device", "-p", "no:cacheprovider", f"--basetemp={tmp_path}")
    environment = {**os.environ, "TEST_DEVICE": DEVICE, "PYTHONPATH": python_path(HERE.parents[1])}
    subprocess.run(
        [sys.executable, "-P", "-m", "pytest", *options, *files.split()], cwd=HERE, env=environment, check=True
    )
