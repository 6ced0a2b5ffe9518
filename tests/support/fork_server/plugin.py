"""A pytest plugin that turns the fork server on or off for each test, together with the fixtures that it sets up."""

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest

from support.fork_server.client import Client, start_cold

CLIENT = pytest.StashKey[Client]()
IS_AVAILABLE = sys.platform == "linux" and bool(find_spec("peft")) and not os.environ.get("TEST_COLD_START")


@pytest.hookimpl(trylast=True)  # after tests/gpu has set the environment of its emulator
def pytest_configure(config):
    client = config.stash[CLIENT] = Client()
    client.is_enabled = False
    if IS_AVAILABLE:
        client.install()
        config.add_cleanup(client.close)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Keep the cold start also on real GPUs, and in soak tests, many of which measure memory or time."""
    is_marked = item.get_closest_marker("cold_start") or item.get_closest_marker("soak")
    item.config.stash[CLIENT].is_enabled = not is_marked and not item.config.getoption("--real-gpu", False)


@pytest.fixture
def new_fork_server(request, monkeypatch):
    """Return a function that gives the rest of the test a server with the present environment.

    Call it after setting a variable that the libraries read at their import, if many processes follow.
    """

    def start():
        if IS_AVAILABLE and request.config.stash[CLIENT].is_enabled:
            monkeypatch.setattr(subprocess.Popen, "_execute_child", start_cold)  # its undoing restores the usual client
            client = Client()
            client.install()
            request.addfinalizer(client.close)

    return start
