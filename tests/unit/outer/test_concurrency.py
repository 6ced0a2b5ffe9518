"""Tests for the concurrency limiter."""

from __future__ import annotations

from collections.abc import Callable

from hypothesis import given
from hypothesis import strategies as st

from isles.outer.concurrency import ConcurrencyLimiter, Release


class Guests:
    """Who has started, by name, with the way to end each."""

    def __init__(self) -> None:
        self.leaves: dict[str, Release] = {}

    def start(self, name: str) -> Callable[[Release], None]:
        return lambda release: self.leaves.__setitem__(name, release)


def test_only_so_many_run_at_a_time_and_the_others_follow_in_order() -> None:
    limiter, guests = ConcurrencyLimiter(2), Guests()
    for name in "abcd":
        limiter.join(guests.start(name))
    assert list(guests.leaves) == ["a", "b"]
    guests.leaves["b"]()
    assert list(guests.leaves) == ["a", "b", "c"]
    guests.leaves["a"]()
    assert list(guests.leaves) == ["a", "b", "c", "d"]


def test_a_turn_ends_once_however_often_that_is_said() -> None:
    limiter, guests = ConcurrencyLimiter(1), Guests()
    for name in "abc":
        limiter.join(guests.start(name))
    guests.leaves["a"]()
    guests.leaves["a"]()
    assert list(guests.leaves) == ["a", "b"]


def test_a_turn_that_ends_at_once_makes_room_without_deep_calls() -> None:
    limiter, guests = ConcurrencyLimiter(1), Guests()
    limiter.join(guests.start("first"))
    for _ in range(5000):
        limiter.join(lambda release: release())
    limiter.join(guests.start("last"))
    guests.leaves["first"]()
    assert list(guests.leaves) == ["first", "last"]


def test_one_that_is_larger_than_all_there_is_runs_alone() -> None:
    limiter, guests = ConcurrencyLimiter(9, bytes_max=10), Guests()
    limiter.join(guests.start("small"), 4)
    limiter.join(guests.start("huge"), 100)
    limiter.join(guests.start("next"), 4)
    assert list(guests.leaves) == ["small"]
    guests.leaves["small"]()
    assert list(guests.leaves) == ["small", "huge"]
    guests.leaves["huge"]()
    assert list(guests.leaves) == ["small", "huge", "next"]


@given(st.lists(st.tuples(st.integers(0, 12), st.booleans()), max_size=40), st.integers(1, 4))
def test_the_sums_are_exact_and_nobody_waits_for_ever(joins: list[tuple[int, bool]], num_max: int) -> None:
    limiter = ConcurrencyLimiter(num_max, bytes_max=10)
    running: list[tuple[int, Release]] = []
    for size, should_end in joins:
        limiter.join(lambda release, size=size: running.append((size, release)), size)
        assert limiter.bytes_started == sum(size for size, _ in running) <= max([10, *(size for size, _ in running)])
        assert limiter.num_started == len(running) <= num_max
        if should_end and running:
            _, release = running.pop(0)
            release()
    num_left = 0
    while running:
        _, release = running.pop()
        release()
        num_left += 1
    assert (limiter.num_started, limiter.bytes_started) == (0, 0)
