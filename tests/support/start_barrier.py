"""Make every worker of a tiny run take part. Otherwise one can spend the budget before the next has joined."""

import json
import os
from pathlib import Path

import pytest

from support.speed import python_path


@pytest.fixture
def start_together(tmp_path_factory, monkeypatch):
    """Return a function that takes a number of learners. Each then waits in its first step until all are there.

    It applies to the processes that the test starts afterwards, through `startup/sitecustomize.py`. A restarted or
    further learner does not wait. With `is_held`, all also wait after that step, until the test calls the result.
    """

    def expect(num_learners, *, is_held=False):
        folder = tmp_path_factory.mktemp("barrier")
        monkeypatch.setenv("TEST_START_BARRIER", f"{num_learners} {folder}")
        monkeypatch.setenv("PYTHONPATH", python_path(os.environ.get("PYTHONPATH"), Path(__file__).parents[1]))
        hold = Path(f"{folder}.hold")
        if is_held:
            hold.touch()
        return hold.unlink

    return expect


def contributors(log):
    """Return the learners whose work a broker has accepted, according to its log file."""
    events = map(json.loads, log.read_text().split("\n")[:-1] if log.exists() else [])
    return {event["learner"] for event in events if event["event"] == "contribution.accepted"}
