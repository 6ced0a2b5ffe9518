"""A pytest plugin that turns the fork server on or off for each test, together with the fixtures that it sets up."""

import os
import sys
from importlib.util import find_spec

import pytest

from support.fork_server.client import Client

CLIENT = pytest.StashKey[Client]()
IS_AVAILABLE = sys.platform == "linux" and bool(find_spec("peft")) and not os.environ.get("TEST_COLD_START")


def pytest_configure(config):
    client = config.stash[CLIENT] = Client()
    client.is_enabled = False
    if IS_AVAILABLE:
        client.install()
        config.add_cleanup(client.close)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Keep the cold start also on GPUs, and in soak tests, many of which measure memory or time."""
    is_marked = item.get_closest_marker("cold_start") or item.get_closest_marker("soak")
    item.config.stash[CLIENT].is_enabled = not is_marked and not item.nodeid.startswith("tests/gpu/")
