"""Tests on `cuda` devices. `pytest tests/gpu` runs them on two emulated GPUs, and with `--real-gpu` on the machine's.

They need a process of their own, so a plain `pytest` leaves this folder out. `make long` runs it. All use local files,
so each fails if any of its processes contacts the Hub.
"""

import os

import pytest

from support import emulated_gpu
from support.recording_hub import RecordingHub

HUB = pytest.StashKey[RecordingHub]()


def pytest_addoption(parser):
    parser.addoption("--real-gpu", action="store_true", help="use this machine's GPUs instead of emulated ones")


def pytest_configure(config):
    hub = config.stash[HUB] = RecordingHub().__enter__()
    config.add_cleanup(hub.__exit__)
    os.environ.update(hub.environment)  # the libraries read it when they are imported
    if not config.getoption("--real-gpu"):
        emulated_gpu.start()


@pytest.fixture(autouse=True)
def hub(request, tmp_path, monkeypatch):
    """The mock Hub. A test that expects requests clears them."""
    hub = request.config.stash[HUB]
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf-home"))
    hub.requests.clear()
    yield hub
    assert hub.requests == []


@pytest.fixture
def is_emulated(request):
    return not request.config.getoption("--real-gpu")


@pytest.fixture
def emulator(is_emulated):
    """The module `support.emulated_gpu`, for a test that counts operations or needs a certain card."""
    if not is_emulated:
        pytest.skip("needs the emulated GPU")
    yield emulated_gpu
    emulated_gpu.configure()
    emulated_gpu.on_sync(None)
    emulated_gpu.cudnn_plans.clear()
