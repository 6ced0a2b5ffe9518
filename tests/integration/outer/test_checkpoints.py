"""Outer checkpoints, and recovery from them at start, failover and shutdown."""

import threading
from collections.abc import Callable
from typing import Any

import pytest

from isles.brokers.store.index import RUN_RECORD
from isles.outer.drivers.context import Unavailable
from isles.outer.service import Outer
from isles.proto.errors import StoreError
from isles.proto.messages import AskVersion, Checkpoint, List, Listing, Upload, VersionReply

pytestmark = pytest.mark.long


def merged(learner: Any) -> bool:
    return bool(learner.row().state == "merged")


def merge_one(cluster: Any, learner: Any, seed: int) -> None:
    learner.contribute(cluster.delta(seed))
    cluster.until(lambda: merged(learner))


def suspend(cluster: Any, outer: Any) -> None:
    """Stop running an outer, as after SIGKILL."""
    cluster.outers.remove(outer)


def recoveries(logger: Any, fragment: int = 0) -> list[tuple[int, int]]:
    """Return each recovery's checkpoint and number of recomputed versions."""
    return [
        (fields["checkpoint"], fields["num_versions"])
        for _, event, fields in logger.records
        if event == "state.recovered" and fields["fragment"] == fragment
    ]


def checkpoints(logger: Any) -> list[int]:
    return [
        fields["version"]
        for _, event, fields in logger.records
        if event == "checkpoint.stored" and fields["fragment"] == 0
    ]


def versions(learner: Any) -> list[int]:
    return [info.version for info in learner.history()]


def test_new_outer_recomputes_versions_after_the_checkpoint(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    for seed in range(5):
        merge_one(cluster, learners[0], seed)
    suspend(cluster, outer)
    _, logger, _ = cluster.outer("second")
    merge_one(cluster, learners[0], 9)
    assert recoveries(logger) == [(0, 5)]
    assert versions(learners[1]) == list(range(7))


@pytest.mark.parametrize("num_merged", range(8))
def test_recovery_works_after_any_number_of_commits(num_merged: int, cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first", checkpoint_versions=3)
    cluster.run(0.5)
    for seed in range(num_merged):
        merge_one(cluster, learners[0], seed)
    suspend(cluster, outer)
    _, logger, _ = cluster.outer("second", checkpoint_versions=3)
    cluster.until(lambda: len(recoveries(logger)) == 1)
    [(checkpoint, num_recomputed)] = recoveries(logger)
    assert checkpoint + num_recomputed == num_merged
    assert checkpoint in (num_merged // 3 * 3, max(0, num_merged // 3 * 3 - 3))
    merge_one(cluster, learners[0], 99)


def test_checkpoints_follow_the_version_interval(cluster: Any, learners: Any) -> None:
    _, logger, _ = cluster.outer("first", checkpoint_versions=2)
    for seed in range(6):
        merge_one(cluster, learners[0], seed)
    cluster.until(lambda: len(checkpoints(logger)) == 3)
    assert checkpoints(logger) == [2, 4, 6]
    assert cluster.broker_logger.events().count("version.checkpointed") == 3
    assert "round.abandoned" not in logger.events()


def test_stalled_checkpoint_does_not_delay_rounds(cluster: Any, learners: Any) -> None:
    outer, logger, _ = cluster.outer("first", checkpoint_versions=1)
    ask, held = outer.ask, []

    def hold_back(message: Any, then: Callable[[Any], None], payload: bytes | None = None) -> None:
        is_checkpoint = isinstance(message, Upload) and message.blob.size_bytes > 1500
        held.append(message) if is_checkpoint else ask(message, then, payload)

    outer.ask = hold_back
    for seed in range(5):
        merge_one(cluster, learners[0], seed)
    assert len(held) == 1
    assert checkpoints(logger) == []


def test_payload_bytes_trigger_an_early_checkpoint(cluster: Any, learners: Any) -> None:
    _, logger, _ = cluster.outer("first", checkpoint_bytes=0)
    for seed in range(7):
        merge_one(cluster, learners[0], seed)
    cluster.run(1.0)
    state_bytes = 12 * cluster.manifest.fragments[0].num_values
    sizes = [info.recipe.ingredients[0].size_bytes for info in learners[0].history()[1:]]
    due = next(version for version in range(1, 8) if sum(sizes[:version]) >= state_bytes)
    assert checkpoints(logger)[0] == due > 1


def test_payload_byte_count_survives_failover(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    for seed in range(4):
        merge_one(cluster, learners[0], seed)
    suspend(cluster, outer)
    _, logger, _ = cluster.outer("second", checkpoint_bytes=0)
    cluster.until(lambda: checkpoints(logger) == [4])


def test_graceful_stop_leaves_nothing_to_recompute(cluster: Any, learners: Any) -> None:
    outer, logger, _ = cluster.outer("first")
    for seed in range(3):
        merge_one(cluster, learners[0], seed)
    stop(cluster, outer)
    assert checkpoints(logger) == [3]
    _, second, _ = cluster.outer("second")
    merge_one(cluster, learners[0], 4)
    assert recoveries(second) == [(3, 0)]


def test_stop_during_a_merge_finishes_the_merge(cluster: Any, learners: Any) -> None:
    outer, logger, jobs = cluster.outer("first")
    cluster.run(1.0)
    jobs.is_holding = True
    learners[0].contribute(cluster.delta(1))
    cluster.until(lambda: jobs.num_held > 0)
    outer._drivers[0].stop()
    cluster.run(1.0)
    jobs.release()
    cluster.until(lambda: checkpoints(logger) == [1])
    assert merged(learners[0])


def stop(cluster: Any, outer: Outer) -> None:
    cluster.outers.remove(outer)
    should_stop = threading.Event()
    should_stop.set()
    thread = threading.Thread(target=outer.run, args=(should_stop,))
    thread.start()
    while thread.is_alive():
        cluster.broker.work(0.01)
        cluster.clock.advance(0.001)
    thread.join()


def test_lease_loss_drops_the_checkpoint_in_flight(cluster: Any, learners: Any) -> None:
    outer, logger, _ = cluster.outer("first", checkpoint_versions=1)
    ask, held = outer.ask, []

    def hold_back(message: Any, then: Callable[[Any], None], payload: bytes | None = None) -> None:
        held.append((message, then)) if isinstance(message, Checkpoint) else ask(message, then, payload)

    outer.ask = hold_back
    merge_one(cluster, learners[0], 1)
    cluster.until(lambda: held)
    suspend(cluster, outer)
    _, second, _ = cluster.outer("second", checkpoint_versions=1)
    cluster.until(lambda: "outer.leased" in second.events())
    cluster.outers.append(outer)
    cluster.until(lambda: "outer.standing_by" in logger.events())
    assert not any(driver.is_busy for driver in outer._drivers)
    assert outer._resources.checkpoints.num_started == 0
    [(message, then)] = held
    ask(message, then)
    cluster.run(1.0)
    assert checkpoints(logger) == []
    cluster.until(lambda: checkpoints(second) == [1])


def test_outer_works_with_zero_sized_caches(cluster: Any, learners: Any) -> None:
    outer, logger, _ = cluster.outer("first", state_cache_bytes=0, payload_cache_bytes=0, checkpoint_versions=2)
    for seed in range(4):
        for learner in learners:
            learner.contribute(cluster.delta(10 * seed + learner.number))
        cluster.until(lambda: all(merged(learner) for learner in learners))
    cluster.until(lambda: len(checkpoints(logger)) >= 2)
    assert outer._resources.states.bytes_in_memory == 0
    num_values = sum(fragment.num_values for fragment in cluster.manifest.fragments)
    assert 0 < outer._resources.states.bytes_on_disk <= 12 * num_values
    suspend(cluster, outer)
    _, second, _ = cluster.outer("second")
    cluster.until(lambda: len(recoveries(second)) == 1)


def test_cache_memory_is_released_after_each_version(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first", checkpoint_versions=2)
    for seed in range(6):
        merge_one(cluster, learners[0], seed)
    cluster.run(1.0)
    first, second = cluster.manifest.fragments
    assert outer._resources.states.bytes_in_memory == 12 * first.num_values + 4 * second.num_values
    assert outer._resources.payloads.bytes_held == 0
    limiters = (
        outer._resources.screenings,
        outer._resources.merges,
        outer._resources.recoveries,
        outer._resources.checkpoints,
    )
    assert [limiter.num_started for limiter in limiters] == [0, 0, 0, 0]


def test_returning_outer_recomputes_only_missed_versions(cluster: Any, learners: Any) -> None:
    first, logger, _ = cluster.outer("first")
    for seed in range(3):
        merge_one(cluster, learners[0], seed)
    suspend(cluster, first)
    second, _, _ = cluster.outer("second")
    merge_one(cluster, learners[0], 7)
    suspend(cluster, second)
    cluster.outers.append(first)
    merge_one(cluster, learners[0], 8)
    assert recoveries(logger) == [(0, 0), (0, 1)]


@pytest.mark.parametrize("how", ["deleted", "damaged"])
def test_missing_payload_fails_recovery_and_is_named(how: str, cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    for seed in range(2):
        merge_one(cluster, learners[0], seed)
    suspend(cluster, outer)
    digest = learners[1].history()[1].recipe.ingredients[0].digest
    corrupt(cluster.store.blobs, digest, how)
    _, logger, _ = cluster.outer("second")
    with pytest.raises(
        StoreError, match="the contribution of worker a to version 1 of fragment 0: its payload is unavailable"
    ):
        cluster.run(60.0)
    assert logger.events().count("recovery.failed") == 2


def corrupt(blobs: Any, digest: str, how: str) -> None:
    if how == "deleted":
        blobs.delete(digest)
    else:
        blobs.blobs[digest] = bytes(len(blobs.blobs[digest]))


def test_deferred_recovery_resumes_where_it_stopped(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    for seed in range(5):
        merge_one(cluster, learners[0], seed)
    suspend(cluster, outer)
    second, logger, _ = cluster.outer("second")
    fetch, fetched = second.fetch, []

    def defer_once(blob: Any, then: Any, *, bytes_max: int) -> None:
        fetched.append(blob)
        then(Unavailable("internal", "not now")) if len(fetched) == 6 else fetch(blob, then, bytes_max=bytes_max)

    second.fetch = defer_once
    cluster.until(lambda: len(recoveries(logger)) == 1)
    assert "recovery.failed" in logger.events()
    [(_, num_recomputed)] = recoveries(logger)
    assert 0 < num_recomputed < 5


def test_missing_checkpoint_falls_back_to_an_earlier_one(cluster: Any, learners: Any) -> None:
    outer, logger, _ = cluster.outer("first", checkpoint_versions=2)
    for seed in range(2):
        merge_one(cluster, learners[0], seed)
    cluster.until(lambda: checkpoints(logger) == [2])
    suspend(cluster, outer)
    other = cluster.client("outer", "looks", "cd" * 8)
    cluster.store.blobs.delete(other.ask(List(fragment=0), Listing).checkpoint.momentum.digest)
    _, second, _ = cluster.outer("second")
    cluster.until(lambda: len(recoveries(second)) == 1)
    assert recoveries(second) == [(0, 2)]


def test_damaged_update_triggers_a_checkpoint(cluster: Any, learners: Any) -> None:
    """Learners behind the damaged update submit nothing until then, so a next round may never come."""
    _, logger, _ = cluster.outer("first")
    for seed in range(3):
        merge_one(cluster, learners[0], seed)
    damaged = learners[0].history()[2].update
    cluster.store.blobs.blobs[damaged.digest] = b"rotten"
    learners[1].connection.fetch(damaged, bytes_max=damaged.size_bytes)
    cluster.until(lambda: damaged.digest in learners[1].failed)
    assert checkpoints(logger) == []
    cluster.run(3.0)
    assert checkpoints(logger) == [3]
    reply = learners[1].ask(AskVersion(fragment=0, base_version=1), VersionReply)
    assert (reply.snapshot.version, reply.updates) == (3, ())


def test_recomputed_state_is_checkpointed_at_once(cluster: Any, learners: Any) -> None:
    """A learner blocked by a damaged update then need not wait for the next round."""
    outer, _, _ = cluster.outer("first")
    for seed in range(3):
        merge_one(cluster, learners[0], seed)
    suspend(cluster, outer)
    _, logger, _ = cluster.outer("second")
    cluster.until(lambda: checkpoints(logger) == [3])


def test_recovery_survives_a_broker_restart(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    for seed in range(4):
        merge_one(cluster, learners[0], seed)
    suspend(cluster, outer)
    second, logger, _ = cluster.outer("second")
    fetch, num_fetched = second.fetch, []

    def count(blob: Any, then: Any, *, bytes_max: int) -> None:
        num_fetched.append(blob)
        fetch(blob, then, bytes_max=bytes_max)

    second.fetch = count
    cluster.until(lambda: len(num_fetched) >= 3)
    cluster.restart_broker()
    merge_one(cluster, learners[0], 9)
    assert recoveries(logger)[-1][1] >= 1
    assert versions(learners[1]) == list(range(6))


def test_settings_change_applies_live_and_old_versions_keep_theirs(cluster: Any, learners: Any) -> None:
    first, logger, _ = cluster.outer("first")
    merge_one(cluster, learners[0], 1)
    sync = cluster.record.sync.model_copy(update={"outer_momentum": 0.0, "codec_down": "fp32"})
    cluster.record = cluster.record.model_copy(update={"sync": sync, "past_sync": (cluster.record.sync,)})
    with cluster.store.index.transaction():
        cluster.store.index.put_value(RUN_RECORD, cluster.record.model_dump_json().encode())
    before = first._resources.states
    cluster.restart_broker()
    merge_one(cluster, learners[0], 2)
    assert recoveries(logger) == [(0, 0), (0, 1)]
    assert before.bytes_in_memory == before.bytes_on_disk == 0
    cluster.until(lambda: checkpoints(logger) == [1])
    suspend(cluster, first)
    _, second, _ = cluster.outer("second")
    merge_one(cluster, learners[0], 3)
    assert recoveries(second) == [(1, 1)]
    digests = [info.recipe.settings_digest for info in learners[1].history()[1:]]
    assert digests == [cluster.record.past_sync[0].digest, sync.digest, sync.digest]


def test_commit_uploads_only_the_update(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    ask, uploads = outer.ask, []

    def count(message: Any, then: Callable[[Any], None], payload: bytes | None = None) -> None:
        uploads.extend([message] if isinstance(message, Upload) else [])
        ask(message, then, payload)

    outer.ask = count
    for seed in range(3):
        merge_one(cluster, learners[0], seed)
    assert len(uploads) == 3
