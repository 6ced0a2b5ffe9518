"""The limits on a step's time. A tick is one second."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from isles.proto.observability.logs import SilentLogger
from isles.workers.trainer.training import watchdog as module
from support.wait import WAIT_SECONDS


@pytest.fixture
def watchdog(monkeypatch):
    def end(code):
        raise SystemExit(code)

    monkeypatch.setattr(module.os, "_exit", end)
    return module.StepWatchdog("us-0", SilentLogger())


def seconds_survived(watchdog, seconds):
    """Block this thread for so many ticks. Return after how many the process would exit, or infinity."""
    is_waiting = threading.Event()

    def tick():
        assert is_waiting.wait(WAIT_SECONDS)
        for number in range(seconds):
            try:
                watchdog.tick()
            except SystemExit:
                return number
        return math.inf

    with ThreadPoolExecutor(1) as pool:
        ticking = pool.submit(tick)
        is_waiting.set()
        return ticking.result()


@pytest.mark.parametrize(("first", "is_loading", "limit"), [(1, False, 300), (70, False, 700), (1, True, 1800)])
def test_the_limit_follows_the_longest_step(watchdog, capfd, first, is_loading, limit):
    with watchdog.watching():
        seconds_survived(watchdog, first)
    with watchdog.watching(is_loading=is_loading):
        assert seconds_survived(watchdog, 2000) == limit
    assert "Worker us-0 has hung" in capfd.readouterr().err


def test_a_first_step_hangs_only_if_it_stands_still(watchdog):
    with watchdog.watching():
        assert 1800 <= seconds_survived(watchdog, 10_000) < math.inf


def test_compiling_and_the_time_between_steps_have_no_limit(watchdog):
    survived = []

    def slow_backend(graph, _):
        survived.append(seconds_survived(watchdog, 400))
        return graph

    with watchdog.watching():
        pass
    survived.append(seconds_survived(watchdog, 2000))
    with watchdog.watching():
        torch.compile(lambda values: values + 1, backend=slow_backend)(torch.ones(1))
        survived.append(seconds_survived(watchdog, 400))
    assert survived == [math.inf, math.inf, 300]
