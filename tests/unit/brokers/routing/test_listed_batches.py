"""The run's length, as an outer counts it from the broker's listing. A true batch has 10 tokens."""

import pytest

from isles.outer.rounds.automatic import IntervalRule, RunMeasurements
from isles.proto.messages import List, Progress, Rejection, Settle
from isles.proto.run.record import Budget, SyncSettings

RUN_STEPS = 400


def report(client, batch, steps=10):
    client.ask(Progress(steps=steps, tokens=steps * batch, step_seconds=0.1, unmerged=((0, 0), (0, 0))))


@pytest.fixture
def peer(broker, worker):
    peer = broker.client("worker", "founder", "c1" * 8)
    peer.join()
    report(peer, 10)
    return peer


def run_steps(outer):
    """Return the steps of each of two learners, as the interval of a run with one round, which both miss."""
    listing = outer.ask(List(fragment=1))
    run = SyncSettings(), Budget(tokens=2 * 10 * RUN_STEPS), listing.head, (), listing.learners
    return IntervalRule(RunMeasurements(*run, waits_first=True, rounds_wanted=1)).choose()[0]


def test_a_batch_does_not_count_from_a_rejection_until_the_next_merge(broker, worker, peer, outer, offered, merge):
    report(worker, 990)
    outer.ask(Settle(fragment=0, epoch=1, rejections=(Rejection(id=offered(1, base=0).id, reason="too many"),)))
    assert run_steps(outer) == RUN_STEPS
    merge(outer, [offered(2, base=0)])
    assert run_steps(outer) == RUN_STEPS * 20 // 1000


def test_a_batch_from_before_a_restart_does_not_count(broker, worker, peer, outer):
    report(worker, 990)
    restarted = broker.client("worker", worker.id, "b2" * 8)
    restarted.join()
    assert run_steps(outer) == RUN_STEPS
    report(restarted, 10, steps=20)
    assert run_steps(outer) == RUN_STEPS
