"""Concurrent tasks: order, errors and missing threads."""

import threading
from functools import partial
from unittest.mock import Mock

import pytest

from isles.proto.codec import parallel
from support.wait import WAIT_SECONDS


@pytest.fixture(autouse=True)
def _three_cores(monkeypatch):
    monkeypatch.setattr(parallel, "available_cores", lambda: 3)


def test_each_core_gets_a_thread_that_ends_with_the_call():
    barrier = threading.Barrier(3, timeout=WAIT_SECONDS)

    def task(number):
        barrier.wait()
        return number, threading.current_thread()

    numbers, threads = zip(*parallel.run_all(partial(task, number) for number in range(9)), strict=True)
    assert numbers == tuple(range(9))
    assert sorted(thread.is_alive() for thread in set(threads)) == [False, False, True]


def test_the_error_of_the_first_task_wins_even_if_it_comes_later():
    second_failed = threading.Event()

    def first():
        assert second_failed.wait(WAIT_SECONDS)
        raise KeyError

    def second():
        second_failed.set()
        raise ValueError

    with pytest.raises(KeyError):
        parallel.run_all([first, second])


def test_the_caller_does_all_work_if_no_thread_can_start(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
        assert parallel.run_all([int, str]) == [0, ""]
