"""Learners train one model despite failures of the broker, the outer and other learners."""

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch

from isles.proto.errors import FencedError, UsageError
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget


def test_learner_trains_submits_all_work_and_leaves(cluster: Any) -> None:
    cluster.start_outer()
    with cluster.make() as toy:
        assert toy.learner.versions == {0: 0, 1: 0}
        toy.train_to(3)
        steps = toy.learner.num_steps
        assert toy.learner.drain()
    totals = cluster.status().totals
    assert totals.tokens_merged == totals.tokens_produced == 10 * steps
    assert (totals.rejected, totals.expired) == (0, 0)
    assert [one.is_live for one in cluster.status().learners] == [False]


@pytest.mark.long
def test_four_learners_train_one_model(cluster: Any) -> None:
    cluster.start_outer()
    toys = [cluster.make(f"us-{index}", seed=index) for index in range(4)]

    def work(toy: Any) -> None:
        with toy:
            toy.train_to(5)

    threads = [threading.Thread(target=work, args=(toy,)) for toy in toys]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    totals = cluster.status().totals
    assert totals.tokens_merged == totals.tokens_produced == sum(10 * toy.learner.num_steps for toy in toys)


@pytest.mark.long
def test_work_during_a_broker_outage_is_merged_later(cluster: Any) -> None:
    cluster.start_outer()
    with cluster.make() as toy:
        toy.train_to(1)
        cluster.kill_broker()
        steps = toy.learner.num_steps
        toy.train(100)
        assert toy.learner.num_steps == steps + 100
        version = toy.version
        cluster.start_broker()
        toy.train_to(version + 2)
        steps = toy.learner.num_steps
    assert cluster.status().totals.tokens_merged == 10 * steps


@pytest.mark.long
def test_work_during_an_outer_outage_is_merged_later(cluster: Any) -> None:
    cluster.start_outer()
    with cluster.make() as toy:
        toy.train_to(1)
        cluster.kill_outer()
        toy.train(100)
        version = toy.version
        cluster.start_outer()
        toy.train_to(version + 2)
        steps = toy.learner.num_steps
    assert cluster.status().totals.tokens_merged == 10 * steps


def test_a_second_incarnation_fences_the_first(cluster: Any) -> None:
    cluster.start_outer()
    first = cluster.make()
    first.learner.start()
    with cluster.make() as second:
        for _ in range(2):  # every later call raises the same error
            with pytest.raises(FencedError):
                first.train_until(lambda: False)
        second.train()
    first.learner.close()


@pytest.mark.long
def test_rejection_resets_the_learner_and_training_continues(cluster: Any) -> None:
    log = ListLogger()
    with cluster.make(log=log) as toy:
        toy.train_until(lambda: cluster.reject_pending(0, "too odd for this test") == 1)
        toy.train_until(lambda: "learner.reset" in log.events())
        cluster.start_outer()
        toy.train_to(2)
    (fields,) = [fields for _, event, fields in log.records if event == "learner.reset"]
    assert (fields["fragment"], fields["reason"]) == (0, "too odd for this test")
    totals = cluster.status().totals
    assert totals.rejected == 1
    assert totals.tokens_produced - totals.tokens_merged == fields["tokens"] / 2


@pytest.mark.long
def test_a_local_nan_is_never_sent_and_training_recovers_from_it(cluster: Any) -> None:
    cluster.start_outer()
    log = ListLogger()
    with cluster.make(log=log) as toy:
        toy.train_to(1)
        with torch.no_grad():
            toy.model[0].weight[0, 0] = float("nan")
        toy.train_until(lambda: "learner.reset" in log.events())
        assert bool(torch.isfinite(toy.values).all())
        resets = log.events().count("learner.reset")
        toy.train(20)
        assert log.events().count("learner.reset") == resets
        assert bool(torch.isfinite(toy.values).all())
    assert cluster.status().totals.rejected == 0


@pytest.mark.long
@pytest.mark.parametrize("rule", ["rebase", "overwrite", "blend", "hybrid"])
def test_every_apply_rule_submits_all_work(make_cluster: Callable[..., Any], rule: str) -> None:
    cluster = make_cluster(apply_rule=rule)
    with cluster.make() as toy:
        toy.train_to(3)
    totals = cluster.status().totals
    assert totals.tokens_merged == totals.tokens_produced


@pytest.mark.long
def test_progress_goes_from_zero_to_one(cluster: Any) -> None:
    cluster.start_outer()
    with cluster.make(budget=Budget(tokens=200)) as toy:
        assert toy.learner.progress == 0.0
        assert not toy.learner.is_finished
        toy.train_until(lambda: toy.learner.is_finished)
        assert toy.learner.progress == 1.0


def test_budget_is_reached_by_unmerged_work_within_one_step(
    cluster: Any,
) -> None:
    with cluster.make(budget=Budget(tokens=195)) as toy:
        toy.train(19)
        assert not toy.learner.budget_reached
        toy.train(1)
        assert toy.learner.budget_reached
        assert not toy.learner.is_finished, "nothing of it is merged"
        cluster.start_outer()
    assert toy.learner.is_finished
    assert cluster.status().totals.tokens_merged == 200


@pytest.mark.long
def test_deterministic_run_is_reproducible(make_cluster: Callable[..., Any]) -> None:
    results = []
    for _ in range(2):
        cluster = make_cluster(is_deterministic=True, overlap_steps=2.0)
        with cluster.make(budget=Budget(tokens=200)) as toy:
            torch.manual_seed(3)
            while not toy.learner.is_finished:
                toy.train()
        results.append([cluster.digests(0), cluster.digests(1)])
    assert results[0] == results[1]
    assert len(results[0][0]) > 4


@pytest.mark.long
def test_data_shards_are_leased_and_returned_with_their_cursors(cluster: Any) -> None:
    cluster.start_outer()
    with cluster.make(num_shards=3) as toy:
        toy.train_until(lambda: len(toy.learner.shards) == 3)
        shard = min(toy.learner.shards)
        toy.train(cursor={shard: 5})
        assert toy.learner.shards[shard] == 5
        for wrong in ({"total": 10_000}, {"num_wanted": -1}, {"num_wanted": 0.5}, {"returned": {4096: 0}}):
            with pytest.raises(UsageError, match="at most 4096 shards"):
                toy.learner.request_shards(**{"num_wanted": 4} | wrong)
        toy.learner.request_shards(2, {shard: torch.tensor(5)})
        toy.train_until(lambda: len(toy.learner.shards) == 2 and shard not in toy.learner.shards)
    with cluster.make("us-1", num_shards=1024) as other:
        other.train_until(lambda: shard in other.learner.shards)
        assert other.learner.shards[shard] == 5


def test_drain_without_an_outer_times_out(cluster: Any) -> None:
    with cluster.make() as toy:
        toy.train()
        assert not toy.learner.drain(timeout_seconds=0.1)


def test_step_is_refused_before_start_and_after_drain(cluster: Any) -> None:
    cluster.start_outer()
    toy = cluster.make()
    with pytest.raises(UsageError, match="has not been started"):
        toy.learner.step(tokens=1)
    with toy:
        toy.learner.drain()
        assert toy.learner.drain()
        with pytest.raises(UsageError, match="has left the run"):
            toy.learner.step(tokens=1)


def test_error_in_the_loop_stops_the_comm_thread(cluster: Any, leak_watch: Any) -> None:
    class OwnError(Exception):
        pass

    def fail() -> None:
        with cluster.make() as toy:
            toy.train()
            raise OwnError

    with pytest.raises(OwnError):
        fail()
    assert not leak_watch.threads("comm_thread")


def test_blocked_time_is_counted(cluster: Any) -> None:
    cluster.start_outer()
    with cluster.make() as toy:
        toy.train()
        assert toy.learner.seconds_blocked > 0.0
