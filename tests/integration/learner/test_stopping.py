"""A stop request ends every wait of a learner."""

import threading
from collections.abc import Callable
from typing import Any

import pytest

from isles.proto.errors import UnreachableError
from isles.workers.learner.comm.queues import Mailbox
from support.wait import until

POLLS_MAX = 200
"""Far more calls of `should_stop` than a start makes."""


class StopAfter:
    """Returns True after `num_polls` calls."""

    def __init__(self, num_polls: int) -> None:
        self.num_left = num_polls

    def __call__(self) -> bool:
        self.num_left -= 1
        return self.num_left < 0


def live_learners(cluster: Any) -> set[str]:
    return {one.learner for one in cluster.status().learners if one.is_live}


def has_started(toy: Any) -> bool:
    try:
        toy.learner.start()
    except UnreachableError as error:
        if "stopped before" not in str(error):
            raise
        return False
    return True


@pytest.mark.parametrize("has_run", [False, True])
def test_stop_ends_every_wait_during_start(cluster: Any, monkeypatch: pytest.MonkeyPatch, has_run: bool) -> None:
    take, seen = Mailbox.take, set()

    def take_late(mailbox: Mailbox) -> Any:
        """Deliver nothing at first, so that the learner always has to wait for the parameters."""
        is_first = mailbox not in seen
        seen.add(mailbox)
        return () if is_first else take(mailbox)

    monkeypatch.setattr(Mailbox, "take", take_late)
    cluster.kill_broker()
    cluster.lease_seconds = 0.3
    cluster.start_broker()
    if has_run:
        with cluster.make() as first:
            first.train()
            first.learner.drain(timeout_seconds=0.0)
    for num_polls in range(POLLS_MAX):
        toy = cluster.make(f"eu-{num_polls}", should_stop=StopAfter(num_polls), join_timeout_seconds=3600.0)
        if has_started(toy):
            break
    else:
        pytest.fail("it never started")
    assert num_polls > 2, "the start has several waits"
    # A learner that stopped before its WELCOME stays live for one lease.
    until(lambda: not live_learners(cluster) - {toy.name}, "the stopped workers to leave")
    toy.learner.close()


def test_stop_ends_a_deterministic_wait_for_a_version(
    make_cluster: Callable[..., Any],
) -> None:
    cluster = make_cluster(is_deterministic=True, overlap_steps=2.0)
    stop = threading.Event()
    toy = cluster.make(should_stop=stop.is_set)
    with toy:
        toy.train(2)
        cluster.kill_outer()
        thread = threading.Thread(target=toy.train, args=(20,))
        thread.start()
        waiting = toy.learner.engine.parts.executor
        while not waiting._awaited:
            assert thread.is_alive()
            thread.join(0.01)
        stop.set()
        thread.join()
        assert toy.learner.num_steps == 22
        assert not toy.learner.drain(timeout_seconds=0.1)
