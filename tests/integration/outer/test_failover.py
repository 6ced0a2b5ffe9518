"""Failover between outers, and fencing of the failed one."""

import threading
from typing import Any

import pytest

from isles.outer.merge.nesterov import FragmentState, make_version
from isles.proto.codec import decode, encode
from isles.proto.errors import FencedError, RefusedError, UnreachableError
from isles.proto.messages import AskStatus, BlobRef, Commit, Committed, List, Listing, Status
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.clock import ManualClock

pytestmark = pytest.mark.long


def merged(learner: Any) -> bool:
    return bool(learner.row().state == "merged")


def suspend(cluster: Any, outer: Any) -> None:
    """Stop running an outer, as if it were killed or frozen."""
    cluster.outers.remove(outer)


@pytest.mark.parametrize("sync", [SyncSettings(num_fragments=1, grace_max_seconds=0.1)])
def test_second_outer_stands_by_and_logs_it_once(cluster: Any, learners: Any) -> None:
    _, first, _ = cluster.outer("first")
    cluster.run(0.5)
    _, second, _ = cluster.outer("second")
    for turn in range(3):
        learners[0].contribute(cluster.delta(turn))
        cluster.until(lambda: merged(learners[0]))
    cluster.run(10.0)
    assert first.events().count("round.merged") == 3
    assert second.events().count("outer.standing_by") == 1
    assert "round.merged" not in second.events()


@pytest.mark.parametrize("sync", [SyncSettings(num_fragments=1, grace_max_seconds=0.1)])
def test_standby_takes_over_after_the_lease_expires(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    cluster.run(0.5)
    _, second, _ = cluster.outer("second")
    cluster.run(1.0)
    suspend(cluster, outer)
    killed_at = cluster.clock.now()
    learners[0].contribute(cluster.delta(1))
    cluster.until(lambda: "outer.leased" in second.events())
    assert cluster.clock.now() - killed_at < 1.4 * 3.0
    cluster.until(lambda: merged(learners[0]))


def test_failover_keeps_momentum_and_averages(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    payloads = [encode("fp32", cluster.delta(number)) for number in (1, 2)]
    learners[0].contribute(payloads[0])
    cluster.until(lambda: merged(learners[0]))
    suspend(cluster, outer)
    cluster.outer("second")
    learners[0].contribute(payloads[1])
    cluster.until(lambda: merged(learners[0]))
    _, before, after = learners[0].history()
    assert after.epoch > before.epoch
    state = FragmentState(cluster.first_parameters()[0])
    for info, payload in zip((before, after), payloads, strict=True):
        delta = decode(payload, num_values=state.parameters.size)
        computed = make_version(state, [delta], info.recipe, cluster.record.sync, cluster.manifest.slices(0))
        assert computed.optimizer_digest == info.optimizer_digest
        state = computed.state
    old, new = before.recipe.averages, after.recipe.averages
    assert min(old.quorum_seconds, new.quorum_seconds) > 0


def test_lease_is_renewed_during_a_slow_merge(cluster: Any, learners: Any) -> None:
    _, _, jobs = cluster.outer("first")
    cluster.run(0.5)
    _, second, _ = cluster.outer("second")
    jobs.is_holding = True
    learners[0].contribute(cluster.delta(1))
    cluster.until(lambda: jobs.num_held > 0)
    cluster.run(5 * 3.0)
    assert "outer.leased" not in second.events()
    jobs.release()
    cluster.until(lambda: merged(learners[0]))


def test_resumed_outer_drops_its_round(cluster: Any, learners: Any) -> None:
    frozen, logger, jobs = cluster.outer("first")
    cluster.run(0.5)
    jobs.is_holding = True
    learners[0].contribute(cluster.delta(1))
    cluster.until(lambda: jobs.num_held > 0)
    suspend(cluster, frozen)
    cluster.outer("second")
    cluster.until(lambda: merged(learners[0]))
    jobs.release()
    cluster.outers.append(frozen)
    cluster.until(lambda: "outer.standing_by" in logger.events())
    cluster.run(5.0)
    assert [info.version for info in learners[0].history()] == [0, 1]


def test_commit_of_a_resumed_outer_is_fenced(cluster: Any, learners: Any) -> None:
    clock = ManualClock()  # stands still during the freeze, so the outer thinks that its lease is valid
    frozen, logger, jobs = cluster.outer("first", clock)
    cluster.run(0.5)
    jobs.is_holding = True
    learners[0].contribute(cluster.delta(1))
    cluster.run(0.5)
    clock.advance(0.2)
    cluster.until(lambda: jobs.num_held > 0)
    suspend(cluster, frozen)
    cluster.outer("second")
    cluster.until(lambda: merged(learners[0]))
    jobs.release()
    cluster.outers.append(frozen)
    cluster.until(lambda: "outer.fenced" in cluster.broker_logger.events())
    clock.advance(2.0)
    cluster.until(lambda: "outer.standing_by" in logger.events())
    assert [info.version for info in learners[0].history()] == [0, 1]


def test_stale_commit_is_abandoned_and_rounds_continue(cluster: Any, learners: Any) -> None:
    _, logger, jobs = cluster.outer("first")
    cluster.run(0.5)
    learners[0].contribute(cluster.delta(1))
    cluster.until(lambda: merged(learners[0]))
    jobs.is_holding = True
    learners[0].contribute(cluster.delta(2))
    cluster.until(lambda: jobs.num_held > 0)
    commit_before(cluster, learners)
    jobs.release()
    cluster.until(
        lambda: any("stale" in str(fields) for _, event, fields in logger.records if event == "round.abandoned")
    )
    learners[0].contribute(cluster.delta(3))
    cluster.until(lambda: merged(learners[0]))
    assert [info.version for info in learners[0].history()] == [0, 1, 2, 3]


def commit_before(cluster: Any, learners: Any) -> None:
    """Commit the pending contribution from another client with the current epoch."""
    other = cluster.client("outer", "quicker", "cd" * 8)
    [row] = other.ask(List(fragment=0), Listing).pending
    before = other.history()[-1]
    changes = {"id": row.id, "digest": row.blob.digest, "size_bytes": row.blob.size_bytes}
    merge_input = before.recipe.ingredients[0].model_copy(update=changes)
    record = before.recipe.model_copy(update={"ingredients": (merge_input,)})
    state = FragmentState(cluster.first_parameters()[0])
    for one in (before.recipe, record):
        [part] = one.ingredients
        payload = other.fetch(BlobRef(digest=part.digest, size_bytes=part.size_bytes))
        delta = decode(payload, num_values=state.parameters.size)
        computed = make_version(state, [delta], one, cluster.record.sync, cluster.manifest.slices(0))
        state = computed.state
    commit = Commit(
        commit_id="ef" * 8,
        fragment=0,
        epoch=before.epoch,
        base_version=before.version,
        parameters_digest=computed.parameters_digest,
        optimizer_digest=computed.optimizer_digest,
        update=other.upload(computed.update),
        recipe=record,
    )
    other.ask(commit, Committed)


def test_graceful_stop_releases_leases(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    learners[0].contribute(cluster.delta(1))
    cluster.until(lambda: merged(learners[0]))
    cluster.outers.remove(outer)
    should_stop = threading.Event()
    should_stop.set()
    thread = threading.Thread(target=outer.run, args=(should_stop,))
    thread.start()
    while thread.is_alive():
        cluster.broker.work(0.01)
        cluster.clock.advance(0.001)
    leases = learners[0].ask(AskStatus(), Status).leases
    assert leases
    assert all(lease.expires_seconds <= 0 for lease in leases)


def test_newer_incarnation_fences_the_older_one(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    cluster.run(0.5)
    cluster.outers.remove(outer)
    cluster.client("outer", "first", "cd" * 8)
    cluster.outers.append(outer)
    with pytest.raises(FencedError, match="newer incarnation"):
        cluster.run(5.0)


def test_outer_without_a_broker_times_out_with_advice(empty_cluster: Any) -> None:
    empty_cluster.broker = None
    empty_cluster.outer("first")
    with pytest.raises(UnreachableError, match="Check that it is running"):
        empty_cluster.run(130.0)


def test_outer_refuses_a_different_run(cluster: Any) -> None:
    outer, _, _ = cluster.outer("first")
    cluster.run(0.5)
    outer._record = outer._record.model_copy(update={"run": "another"})
    cluster.restart_broker()
    with pytest.raises(RefusedError, match="another run"):
        cluster.run(5.0)


def test_broker_loss_and_return_are_each_logged_once(cluster: Any) -> None:
    _, logger, _ = cluster.outer("first")
    cluster.run(1.0)
    broker, cluster.broker = cluster.broker, None
    cluster.run(30.0)
    assert logger.events().count("broker.lost") == 1
    cluster.broker = broker
    cluster.run(10.0)
    assert logger.events().count("broker.lost") == 1
    assert logger.events().count("broker.joined") == 2
