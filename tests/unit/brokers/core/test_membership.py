"""Learner liveness, throughput and shard leases."""

from collections.abc import Callable

import pytest

from isles.brokers.core.membership import Membership
from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex
from isles.proto.messages import (
    COUNT_MAX,
    Alive,
    Contribution,
    LearnerInfo,
    Leave,
    Offer,
    Progress,
    Shards,
    ShardsLeased,
    Welcome,
)
from support.broker_harness import BrokerHarness, FakeClient

Make = Callable[..., Contribution]
Payload = Callable[[FakeClient, int], bytes]


def info_of(broker: BrokerHarness, learner: str) -> LearnerInfo:
    [info] = [info for info in broker.router.state.membership.infos() if info.learner == learner]
    return info


def shards_of(answer: object) -> dict[int, int]:
    assert isinstance(answer, ShardsLeased | Welcome)
    return answer.shards


def test_a_silent_learner_expires_and_returns(broker: BrokerHarness, worker: FakeClient) -> None:
    broker.advance(broker.settings.learner_lease_seconds + 0.1)
    assert not info_of(broker, "us-1").is_live
    assert broker.events()[-1] == "learner.expired"
    worker.ask(Progress())
    assert info_of(broker, "us-1").is_live
    assert broker.events()[-1] == "client.joined"


def test_progress_returns_the_median_step_time_of_live_learners(broker: BrokerHarness, worker: FakeClient) -> None:
    def typical(step_seconds: float) -> float:
        answer = worker.ask(Progress(step_seconds=step_seconds))
        assert isinstance(answer, Alive)
        return answer.typical_step_seconds

    assert typical(0.0) == 0.0
    for number, seconds in enumerate((0.1, 0.4, 0.8)):
        other = broker.client("worker", f"eu-{number}", f"{number:02}" * 8)
        other.join()
        other.ask(Progress(step_seconds=seconds))
    assert typical(0.2) == pytest.approx(0.3)
    broker.advance(broker.settings.learner_lease_seconds + 0.1)
    assert typical(0.2) == 0.2


def test_heartbeats_keep_a_learner_live(broker: BrokerHarness, worker: FakeClient) -> None:
    for _ in range(40):
        broker.advance(1.0)
        worker.ask(Progress())
    assert info_of(broker, "us-1").is_live


def test_after_a_restart_a_learner_stays_live_for_one_lease(broker: BrokerHarness, worker: FakeClient) -> None:
    broker.advance(5.0)
    broker.restart()
    assert info_of(broker, "us-1").is_live
    broker.advance(broker.settings.learner_lease_seconds + 0.1)
    assert not info_of(broker, "us-1").is_live


def test_the_rate_uses_the_brokers_clock(broker: BrokerHarness, worker: FakeClient) -> None:
    for second in range(60):
        worker.ask(Progress(tokens=500 * second, steps=10 * second, step_seconds=0.1))
        broker.advance(1.0)
    info = info_of(broker, "us-1")
    assert info.tokens_per_second == pytest.approx(500, rel=0.01)
    assert (info.tokens, info.steps, info.step_seconds) == (500 * 59, 590, 0.1)


@pytest.mark.long
@pytest.mark.parametrize("step_seconds", [7, 60, 300])
def test_the_rate_is_steady_with_long_steps(broker: BrokerHarness, worker: FakeClient, step_seconds: int) -> None:
    rates = []
    for second in range(5 * step_seconds):
        steps = (second + 2) // step_seconds  # the first step had begun before the first heartbeat
        worker.ask(Progress(tokens=900 * steps, steps=steps, step_seconds=step_seconds if steps else 0.0))
        rates += [info_of(broker, "us-1").tokens_per_second] if steps else []
        broker.advance(1.0)
    assert rates == pytest.approx([900 / step_seconds] * len(rates), rel=0.2)


def test_the_rate_is_right_after_a_long_first_step_and_a_restart(broker: BrokerHarness, worker: FakeClient) -> None:
    average = 0.0
    for steps in range(1, 21):  # the first step compiled the model for ten minutes
        average += (600.0 - average) if steps == 1 else 0.1 * (1.0 - average)
        broker.advance(1.0)
        worker.ask(Progress(tokens=900 * steps, steps=steps, step_seconds=average))
    assert info_of(broker, "us-1").tokens_per_second == pytest.approx(900, rel=0.2)
    for second in range(100):
        if second == 55:
            broker.restart()
            worker.join()
        broker.advance(1.0)
        steps = 20 + second // 60
        worker.ask(Progress(tokens=900 * steps, steps=steps, step_seconds=60.0))
    assert info_of(broker, "us-1").tokens_per_second == pytest.approx(15, rel=0.2)


def test_the_rate_of_a_stalled_learner_falls(broker: BrokerHarness, worker: FakeClient) -> None:
    for second in range(200):
        steps = min(second, 100) // 10
        worker.ask(Progress(tokens=900 * steps, steps=steps, step_seconds=10.0 if steps else 0.0))
        broker.advance(1.0)
    assert info_of(broker, "us-1").tokens_per_second < 1.0


def test_counters_add_up_over_incarnations_and_restarts(broker: BrokerHarness, worker: FakeClient) -> None:
    worker.ask(Progress(tokens=1000, steps=10))
    newer = broker.client("worker", "us-1", "a2" * 8)
    newer.join()
    newer.ask(Progress(tokens=300, steps=3))
    newer.ask(Progress(tokens=200, steps=2))
    assert (info_of(broker, "us-1").tokens, info_of(broker, "us-1").steps) == (1300, 13)
    broker.advance(broker.settings.flush_seconds)
    broker.restart()
    assert info_of(broker, "us-1").tokens == 1300
    assert broker.router.state.membership.tokens_produced == 1300


def test_counters_are_stored_with_each_contribution(
    broker: BrokerHarness,
    worker: FakeClient,
    contribute: Callable[..., Contribution],
    payload: Callable[[FakeClient, int], bytes],
) -> None:
    worker.ask(Progress(tokens=700))
    worker.send(Offer(contribution=contribute(worker, 0)), payload(worker, 0))
    broker.restart()
    assert broker.router.state.membership.tokens_produced == 700


def test_counters_survive_a_leave(broker: BrokerHarness, worker: FakeClient) -> None:
    worker.ask(Progress(tokens=700))
    worker.ask(Leave())
    broker.restart()
    assert broker.router.state.membership.tokens_produced == 700


def test_accepted_tokens_count_as_produced(
    broker: BrokerHarness,
    worker: FakeClient,
    outer: FakeClient,
    contribute: Make,
    payload: Payload,
    merge: Callable[..., object],
) -> None:
    worker.ask(Progress(tokens=150))
    for number in range(3):
        contribution = contribute(worker, number, base=number, tokens=100)
        worker.send(Offer(contribution=contribution), payload(worker, number))
        merge(outer, [contribution], base=number)
    same_tokens = contribute(worker, 0, fragment=1, tokens=250)
    worker.send(Offer(contribution=same_tokens), payload(worker, 0))
    assert broker.router.state.membership.tokens_produced == 300, "each fragment counts each token"
    broker.restart()
    assert broker.router.state.membership.tokens_produced == 300
    worker.join()
    worker.ask(Progress(tokens=320))
    assert broker.router.state.membership.tokens_produced == 320


# -------------------------------------------------------------------------------------------------------------- shards


def test_each_shard_is_held_by_one_learner(broker: BrokerHarness, worker: FakeClient) -> None:
    other = broker.client("worker", "eu-1")
    other.join()
    mine = shards_of(worker.ask(Shards(num_wanted=5)))
    theirs = shards_of(other.ask(Shards(num_wanted=5)))
    assert (len(mine), len(theirs)) == (5, 3), "there are 8"
    assert not mine.keys() & theirs.keys()
    assert shards_of(worker.ask(Shards(num_wanted=5))) == mine, "asking again changes nothing"


def test_returned_shards_keep_their_cursors_and_the_least_read_go_first(
    broker: BrokerHarness, worker: FakeClient
) -> None:
    held = shards_of(worker.ask(Shards(num_wanted=8)))
    returned = {shard: 10 * (8 - shard) for shard in held}
    assert shards_of(worker.ask(Shards(num_wanted=0, returned=returned))) == {}
    assert shards_of(worker.ask(Shards(num_wanted=3))) == {5: 30, 6: 20, 7: 10}


def test_another_learners_shard_cannot_be_returned(broker: BrokerHarness, worker: FakeClient) -> None:
    mine = shards_of(worker.ask(Shards(num_wanted=2)))
    other = broker.client("worker", "eu-1")
    other.join()
    other.ask(Shards(num_wanted=0, returned=dict.fromkeys(mine, 99)))
    assert shards_of(worker.ask(Shards(num_wanted=2))) == mine


def test_shards_are_free_again_when_a_learner_leaves_or_expires(broker: BrokerHarness, worker: FakeClient) -> None:
    worker.ask(Shards(num_wanted=8))
    broker.advance(broker.settings.learner_lease_seconds + 0.1)
    other = broker.client("worker", "eu-1")
    other.join()
    assert len(shards_of(other.ask(Shards(num_wanted=8)))) == 8
    other.ask(Leave())
    assert len(shards_of(worker.ask(Shards(num_wanted=8)))) == 8


def test_a_newer_incarnation_keeps_the_shards(broker: BrokerHarness, worker: FakeClient) -> None:
    mine = shards_of(worker.ask(Shards(num_wanted=3)))
    assert shards_of(broker.client("worker", "us-1", "a2" * 8).join()) == mine


def test_a_cursor_advances_with_the_contribution_that_carries_it(
    broker: BrokerHarness,
    worker: FakeClient,
    contribute: Callable[..., Contribution],
    payload: Callable[[FakeClient, int], bytes],
) -> None:
    worker.ask(Shards(num_wanted=2))
    worker.ask(Shards(num_wanted=2, returned={}))
    contribution = contribute(worker, 0, cursor={0: 40, 1: 50, 7: 60})
    worker.send(Offer(contribution=contribution), payload(worker, 0))
    assert shards_of(worker.ask(Shards(num_wanted=2))) == {0: 40, 1: 50}
    broker.restart()
    assert shards_of(worker.join()) == {0: 40, 1: 50}, "and is durable"
    other = broker.client("worker", "eu-1")
    other.join()
    assert shards_of(other.ask(Shards(num_wanted=8)))[7] == 0, "only shards that it holds"


def test_a_cursor_never_decreases() -> None:
    membership = Membership(SqliteIndex(IN_MEMORY), lease_seconds=10, num_shards=2, now=0.0)
    membership.join("us-1", "a1" * 8, "us", 0.0, 0.0)
    membership.shards.lease("us-1", 2, {})
    membership.shards.advance("us-1", {0: 30})
    membership.shards.advance("us-1", {0: 20})
    assert membership.shards.lease("us-1", 2, {0: 10}) == {0: 30, 1: 0}


def test_huge_counters_do_not_break_the_status(broker: BrokerHarness, worker: FakeClient) -> None:
    worker.ask(Progress(tokens=COUNT_MAX))
    newer = broker.client("worker", "us-1", "a2" * 8)
    newer.join()
    newer.ask(Progress(tokens=COUNT_MAX))
    assert info_of(broker, "us-1").tokens == COUNT_MAX
    assert broker.router.state.membership.tokens_produced == COUNT_MAX


def training_at(speeds):
    """Return the membership after ten seconds in which each learner took this many steps per second."""
    membership = Membership(SqliteIndex(IN_MEMORY), lease_seconds=30, num_shards=1, now=0)
    for number, speed in enumerate(speeds):
        membership.join(f"l{number}", "aa" * 8, "us", 0, 0)
        for now in (0, 10):
            membership.progress(f"l{number}", Progress(steps=speed * now, tokens=speed * now), now)
    return membership


@pytest.mark.parametrize(
    ("speeds", "expected"),
    [([19, 20, 20, 21], 4), ([20, *[1] * 7], 1.8), ([20, 20, 0], 2), ([0, 0, 0], 3)],
    ids=["about equal", "seven slow", "one idle", "before the first steps"],
)
def test_step_scaling_counts_learners_by_their_work(speeds, expected):
    assert training_at(speeds).scaling.num_learners == expected


def test_step_scaling_counts_no_stalled_draining_or_rejected_learner():
    membership = training_at([20] * 5)
    membership.mark_stalled(["l0"])
    membership.progress("l1", Progress(is_draining=True), 10)
    membership.work.report("l2", Progress())
    membership.work.reject("l2", 0)
    assert membership.scaling.num_learners == 2


def test_the_peak_rate_never_falls_and_outlives_the_broker(broker, worker):
    for rate in (1e-4, 3e-3, 3e-4):
        worker.ask(Progress(peak_rate=rate))
    broker.restart()
    assert broker.router.state.membership.scaling.peak_rate == 3e-3
