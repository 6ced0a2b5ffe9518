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


def test_kept_threads_serve_every_call_and_end_with_the_block():
    barrier = threading.Barrier(3, timeout=WAIT_SECONDS)

    def task():
        barrier.wait()
        return threading.current_thread()

    with parallel.keeping_threads():
        first, second = (set(parallel.run_all([task] * 3)) for _ in range(2))
    assert first == second
    assert sorted(thread.is_alive() for thread in first) == [False, False, True]
    assert set(parallel.run_all([task] * 3)) & first == {threading.current_thread()}


def test_nested_calls_end_even_if_every_kept_thread_is_busy(monkeypatch):
    with parallel.keeping_threads():
        monkeypatch.setattr(parallel, "available_cores", lambda: 64)
        assert parallel.run_all([partial(parallel.run_all, [int] * 4)] * 8) == [[0] * 4] * 8
    assert not parallel._helpers


def test_nothing_is_kept_if_no_thread_can_start(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
        with parallel.keeping_threads():
            assert parallel.run_all([int, str]) == [0, ""]
