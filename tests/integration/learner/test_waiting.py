"""Learners wait for slow rounds, against a real broker and outer."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from isles import Budget
from isles.proto.errors import BrokerLostError
from isles.proto.messages import Finish, Lease
from isles.proto.observability.logs import ListLogger
from isles.proto.rules import lead
from isles.proto.run.record import SyncSettings
from isles.workers.learner.comm import thread
from isles.workers.learner.sync import outage_wait
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long

STEPS = 400
OPTIONS = {"sync": SyncSettings(num_fragments=2), "budget": Budget(tokens=10 * STEPS), "drain_timeout_seconds": 0.0}


def has_limit(toy):
    lead = toy.learner.engine.parts.comm_thread._lead
    return 0 if lead.is_first else lead.steps


def train_together(toy, together, is_done=lambda: False):
    """Take a step, wait until the broker has seen every learner's, and train until the budget is reached."""
    toy.train()
    together.wait(WAIT_SECONDS)
    until(lambda: has_limit(toy), "the allowed lead")
    while not toy.learner.budget_reached and not is_done():
        toy.train()


def test_steps_that_outrun_rounds_still_leave_the_run_its_rounds(cluster):
    cluster.start_outer()
    together = threading.Barrier(2)
    with cluster.make("a", **OPTIONS) as a, cluster.make("b", **OPTIONS) as b, ThreadPoolExecutor() as pool:
        list(pool.map(train_together, (a, b), (together, together)))
        assert min(a.version, b.version) >= 10
        assert a.learner.seconds_waited + b.learner.seconds_waited > 0
        timing = a.learner.engine.parts.own_progress.message().timing
        assert timing.round_seconds > 0


@pytest.mark.parametrize("role", [pytest.param("none", marks=pytest.mark.soak), "outer", "broker"])
@pytest.mark.in_ci("outer")
def test_learners_that_wait_first_get_whitened_versions_and_survive_a_restart(cluster, monkeypatch, role):
    monkeypatch.setattr(lead, "WAIT_FIRST_RATIO", 0.0)
    monkeypatch.setattr(lead, "OVERLAP_RATIO", 0.0)
    cluster.start_outer()
    together = threading.Barrier(2)

    def train(toy):
        train_together(toy, together, lambda: toy.learner.engine.parts.machine.rounds.waits_to_whiten)
        assert not toy.learner.budget_reached
        if toy.name == "a" and role != "none":
            getattr(cluster, f"kill_{role}")()
            getattr(cluster, f"start_{role}")()
        while not toy.learner.budget_reached:
            toy.train()
        assert toy.learner.load_final_weights()

    options = OPTIONS | {"drain_timeout_seconds": WAIT_SECONDS}
    with cluster.make("a", **options) as a, cluster.make("b", **options) as b, ThreadPoolExecutor() as pool:
        list(pool.map(train, (a, b)))
        assert a.values.equal(b.values)
        assert {head.tokens_total for head in cluster.status().fragments} == {a.num_tokens + b.num_tokens}


class HungOuter:
    """Holds the leases, and merges nothing."""

    def __init__(self, cluster):
        self._connection = cluster.connect("outer", "hung")

    def renew(self):
        self._connection.ask_and_wait(Lease(fragments=(0, 1)), WAIT_SECONDS, address="memory")


@pytest.mark.parametrize("ending", ["stop", "peer"])
def test_a_wait_ends_with_a_stop_request_or_when_the_peer_leaves(cluster, monkeypatch, ending):
    cluster.kill_broker()
    cluster.lease_seconds = 600.0
    cluster.start_broker(outer_lease_seconds=600.0, session_idle_seconds=6000.0)
    monkeypatch.setattr(thread, "LOST_SECONDS", 600.0)
    monkeypatch.setattr("isles.workers.learner.sync.round_wait.FIRST_WAIT_SECONDS", 10 * WAIT_SECONDS)
    stop, together = threading.Event(), threading.Barrier(1)
    with (
        cluster.make("a", should_stop=stop.is_set, **OPTIONS) as a,
        cluster.make("b", **OPTIONS) as b,
        ThreadPoolExecutor() as pool,
    ):
        try:
            # Work that has met an outage waits for a merge, so `a` must first hear that there is an outer.
            comm_thread = a.learner.engine.parts.comm_thread
            until(lambda: comm_thread.outage, "the outage")
            outer = HungOuter(cluster)
            until(lambda: not comm_thread.outage, "the end of the outage", between=outer.renew)
            b.train()
            training = pool.submit(train_together, a, together, stop.is_set)
            until(lambda: a.learner.num_steps > 1 and a.learner.seconds_waited, "a wait", between=outer.renew)
            assert not training.done()
            if ending == "stop":
                stop.set()
            else:
                b.learner.drain()
            training.result(WAIT_SECONDS)
            assert (a.learner.num_steps < STEPS / 2) == (ending == "stop")
        finally:
            stop.set()


@pytest.mark.parametrize(
    ("outage", "ending"),
    [("outer", "return"), ("outer", "stop"), ("outer", "finish"), ("broker", "stop"), ("broker", "timeout")],
)
def test_a_learner_trains_through_a_fifth_of_the_run_in_an_outage(cluster, monkeypatch, outage, ending):
    monkeypatch.setattr(outage_wait, "NOTICE_SECONDS", 0.0)
    monkeypatch.setattr(thread, "LOST_SECONDS", 0.2 if outage == "broker" else 600.0)
    stop, log = threading.Event(), ListLogger()
    with cluster.make(should_stop=stop.is_set, log=log, **OPTIONS) as toy, ThreadPoolExecutor() as pool:

        def train():
            while not toy.learner.budget_reached and not stop.is_set():
                toy.train()

        if outage == "broker":
            cluster.kill_broker()
        until(lambda: toy.learner.engine.parts.comm_thread.outage == outage, "the outage")
        training = pool.submit(train)
        try:
            until(lambda: "learner.waiting" in log.events() and toy.learner.seconds_waited, "the wait")
            assert toy.learner.num_steps == toy.learner.engine.parts.machine.fragments[0].open.taken_at + STEPS // 5
            match ending:
                case "return":
                    cluster.start_outer()
                case "stop":
                    stop.set()
                case "finish":
                    cluster.ask(Finish())
                case "timeout":
                    toy.learner.engine.options.broker_timeout_seconds = 0.1
            assert isinstance(training.exception(WAIT_SECONDS), BrokerLostError if ending == "timeout" else type(None))
            assert (toy.learner.num_steps >= STEPS) == (ending == "return")
        finally:
            stop.set()


def test_a_signal_lets_a_loop_see_its_own_stop_flag_in_an_outage(cluster):
    signals = []
    with cluster.make(**OPTIONS) as toy, ThreadPoolExecutor() as pool:

        def interrupt():
            until(lambda: toy.learner.seconds_waited, "the wait")
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

        until(lambda: toy.learner.engine.parts.comm_thread.outage, "the outage")
        before = signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
        try:
            pool.submit(interrupt)
            while not signals:
                toy.train()
        finally:
            signal.signal(signal.SIGUSR1, before)
        assert toy.learner.num_steps < STEPS / 2


def test_learners_that_take_turns_on_one_thread_never_wait(cluster):
    with cluster.make("a", **OPTIONS) as a, cluster.make("b", **OPTIONS) as b:
        HungOuter(cluster).renew()
        a.train()
        b.train()
        until(lambda: all(one.steps for one in cluster.status().learners), "both reports")
        for toy in (a, b, a):
            toy.train(STEPS // 4)
        assert a.learner.seconds_waited == b.learner.seconds_waited == 0
        assert not has_limit(a)
