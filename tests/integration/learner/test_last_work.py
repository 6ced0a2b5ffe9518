"""A loop that ends at `budget_reached` makes up for a peer's lost work, and no other step is held up."""

import math
import signal
from concurrent.futures import ThreadPoolExecutor
from threading import Event, main_thread

import pytest

from isles import Budget
from isles.brokers.core import census, membership
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long

BUDGET = Budget(tokens=200)
"""Twenty steps."""


class Pair:
    """The peer has another thread and six unsent steps. With fourteen of the learner's own, they fill the budget."""

    def __init__(self, cluster, own, peer, pool, stop):
        self.cluster, self.own, self.peer, self.pool, self.stop = cluster, own, peer, pool, stop

    def fill_budget(self):
        self.pool.submit(self.peer.train).result(WAIT_SECONDS)
        for _ in range(14):
            assert not self.own.learner.budget_reached
            self.own.train()
        self.pool.submit(self.peer.train, 5).result(WAIT_SECONDS)
        until(lambda: self.own.learner.progress == 1, "the peer's work")

    def loop(self, action):
        """Run the README's loop, and `action` on the peer's thread once the last step waits."""

        def act():
            until(lambda: self.cluster.status().totals.tokens_merged == 150, "the wait")
            action()

        acting = self.pool.submit(act)
        while not self.own.learner.budget_reached:
            self.own.train()
        acting.result(WAIT_SECONDS)

    def kill_peer(self):
        self.peer.learner.engine.parts.comm_thread.stop(leave_seconds=WAIT_SECONDS)  # as when its lease expires
        self.peer.learner.close()


@pytest.fixture
def pair(make_cluster, monkeypatch):
    monkeypatch.setattr(census, "PAUSE_SECONDS_MIN", math.inf)
    monkeypatch.setattr(membership.Membership, "overdue", [])
    monkeypatch.setattr(
        "isles.brokers.routing.fleet._outage", lambda *_: ""
    )  # a busy machine may delay the outer's lease
    cluster, stop = make_cluster(interval_steps=1000, sync_requests=False), Event()
    with (
        cluster.make("peer", budget=BUDGET) as peer,
        cluster.make(budget=BUDGET, should_stop=stop.is_set) as own,
        ThreadPoolExecutor(1) as pool,
    ):
        peer.learner.engine.options.step_awaits_peers = False
        yield Pair(cluster, own, peer, pool, stop)


def test_the_loop_makes_up_for_a_peer_that_dies_after_the_budget_is_reached(pair):
    pair.fill_budget()
    pair.loop(pair.kill_peer)
    assert pair.own.learner.load_final_weights()
    assert pair.own.learner.num_steps == 20


def test_steps_after_the_wait_still_count(pair):
    pair.fill_budget()
    pair.loop(pair.peer.learner.drain)
    pair.own.train(2)
    assert pair.own.learner.load_final_weights()
    assert pair.cluster.status().totals.tokens_merged == 230


@pytest.mark.parametrize("ending", ["stop", "pause", "signal"])
def test_the_wait_ends_with_the_budget_reached(pair, monkeypatch, ending):
    actions = {
        "stop": pair.stop.set,
        "pause": lambda: monkeypatch.setattr(census, "PAUSE_SECONDS_MIN", 0.0),
        "signal": lambda: signal.pthread_kill(main_thread().ident, signal.SIGUSR1),
    }
    pair.fill_budget()
    before = signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        pair.loop(actions[ending])
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert pair.own.learner.num_steps == 15
    until(lambda: not any(one.is_draining for one in pair.cluster.status().learners), "the end of the flush")


def test_the_budget_is_reached_after_the_next_call_and_not_by_reading_it(pair):
    pair.fill_budget()
    assert [pair.own.learner.budget_reached for _ in range(2)] == [False, False]
    pair.own.learner.flush()
    assert pair.own.learner.budget_reached


def test_a_loop_that_goes_on_does_not_wait_again(pair):
    pair.fill_budget()
    before = signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        pair.loop(lambda: signal.pthread_kill(main_thread().ident, signal.SIGUSR1))
    finally:
        signal.signal(signal.SIGUSR1, before)
    pair.own.train(2)
    assert pair.own.learner.budget_reached
    assert not pair.own.learner.is_finished
