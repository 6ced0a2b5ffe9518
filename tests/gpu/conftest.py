"""Tests on `cuda` devices. `pytest tests/gpu` runs them on two emulated GPUs, and with `--real-gpu` on the machine's.

They need a process of their own, so a plain `pytest` leaves this folder out. `make long` runs it.
"""

import pytest

from support import emulated_gpu


def pytest_addoption(parser):
    parser.addoption("--real-gpu", action="store_true", help="use this machine's GPUs instead of emulated ones")


def pytest_configure(config):
    if not config.getoption("--real-gpu"):
        emulated_gpu.start()


@pytest.fixture
def emulator(request):
    """The module `support.emulated_gpu`, for a test that counts operations or needs a certain card."""
    if request.config.getoption("--real-gpu"):
        pytest.skip("needs the emulated GPU")
    yield emulated_gpu
    emulated_gpu.configure()
    emulated_gpu.on_sync(None)
    emulated_gpu.cudnn_plans.clear()
