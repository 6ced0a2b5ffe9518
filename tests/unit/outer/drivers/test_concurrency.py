"""Tests for the concurrency limiter."""

from collections.abc import Callable

from hypothesis import given
from hypothesis import strategies as st

from isles.outer.drivers.concurrency import ConcurrencyLimiter, Release


class Jobs:
    """The release function of each started job, by name."""

    def __init__(self) -> None:
        self.releases: dict[str, Release] = {}

    def start(self, name: str) -> Callable[[Release], None]:
        return lambda release: self.releases.__setitem__(name, release)


def test_jobs_beyond_the_limit_start_in_order() -> None:
    limiter, jobs = ConcurrencyLimiter(2), Jobs()
    for name in "abcd":
        limiter.join(jobs.start(name))
    assert list(jobs.releases) == ["a", "b"]
    jobs.releases["b"]()
    assert list(jobs.releases) == ["a", "b", "c"]
    jobs.releases["a"]()
    assert list(jobs.releases) == ["a", "b", "c", "d"]


def test_release_is_idempotent() -> None:
    limiter, jobs = ConcurrencyLimiter(1), Jobs()
    for name in "abc":
        limiter.join(jobs.start(name))
    jobs.releases["a"]()
    jobs.releases["a"]()
    assert list(jobs.releases) == ["a", "b"]


def test_immediate_releases_need_no_recursion() -> None:
    limiter, jobs = ConcurrencyLimiter(1), Jobs()
    limiter.join(jobs.start("first"))
    for _ in range(5000):
        limiter.join(lambda release: release())
    limiter.join(jobs.start("last"))
    jobs.releases["first"]()
    assert list(jobs.releases) == ["first", "last"]


def test_an_oversized_job_runs_alone() -> None:
    limiter, jobs = ConcurrencyLimiter(9, bytes_max=10), Jobs()
    limiter.join(jobs.start("small"), 4)
    limiter.join(jobs.start("huge"), 100)
    limiter.join(jobs.start("next"), 4)
    assert list(jobs.releases) == ["small"]
    jobs.releases["small"]()
    assert list(jobs.releases) == ["small", "huge"]
    jobs.releases["huge"]()
    assert list(jobs.releases) == ["small", "huge", "next"]


@given(st.lists(st.tuples(st.integers(0, 12), st.booleans()), max_size=40), st.integers(1, 4))
def test_totals_are_exact_and_no_job_starves(joins: list[tuple[int, bool]], num_max: int) -> None:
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


def test_a_nested_limiter_shares_the_bytes_but_not_its_queue():
    merges, started = ConcurrencyLimiter(4, 10), []
    recoveries = ConcurrencyLimiter(2, within=merges)
    for _ in range(3):
        recoveries.join(lambda release: started.append(("recovery", release)), 5)
    merges.join(lambda release: started.append(("merge", release)), 5)
    assert len(started) == 2
    for _, release in started:
        release()
    assert [kind for kind, _ in started] == ["recovery", "recovery", "merge", "recovery"]
    assert merges.bytes_started == recoveries.num_started == 0


def test_the_shared_clock_divides_time_among_running_tasks(context):
    limiter, releases = ConcurrencyLimiter(2, now=context.now), []
    for _ in range(3):
        context.clock.advance(6)
        limiter.join(releases.append)
    assert limiter.shared_seconds() == 0 + 6 + 3
