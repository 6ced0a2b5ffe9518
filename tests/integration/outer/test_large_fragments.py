"""An outer that uses the compiled kernels."""

import sys

import pytest

from isles.outer.drivers import preflight
from isles.outer.merge import vector_pool
from isles.proto.codec import dispatch
from isles.proto.run.features import FIXED_ORDER_SUMS
from isles.proto.run.record import SyncSettings
from tests.support.kernels import compiled

pytestmark = pytest.mark.long


@pytest.fixture
def sync():
    return SyncSettings(num_fragments=2, quorum=2, grace_max_seconds=0.1)


@pytest.fixture
def empty_cluster(empty_cluster):
    empty_cluster.record = empty_cluster.record.model_copy(update={"features": (FIXED_ORDER_SUMS,)})
    return empty_cluster


def merge_round(cluster, learners):
    for seed, learner in enumerate(learners):
        learner.contribute(cluster.delta(10 * learner.number + seed))
    cluster.until(lambda: all(learner.row().state == "merged" for learner in learners))


def test_an_outer_with_numpy_takes_over_from_one_that_decoded_each_payload_once(cluster, learners, monkeypatch):
    with compiled():
        from isles.outer.merge import compiled_backend

        reads, read_levels = [], compiled_backend.read_levels
        monkeypatch.setattr(compiled_backend, "read_levels", lambda *given: reads.append(1) or read_levels(*given))
        first, _, _ = cluster.outer("first")
        for _ in range(3):
            merge_round(cluster, learners)
    assert len(reads) == 6
    cluster.outers.remove(first)
    _, log, _ = cluster.outer("second")
    merge_round(cluster, learners)
    assert max(fields["num_versions"] for _, event, fields in log.records if event == "state.recovered") == 3


@pytest.fixture
def mapped(monkeypatch):
    """List the fresh mappings of outers that use the kernels and have ample memory."""
    if sys.platform != "linux":
        pytest.skip("only Linux resizes a mapping")
    sizes, make = [], vector_pool._map
    monkeypatch.setattr(vector_pool, "_map", lambda size: sizes.append(size) or make(size))
    monkeypatch.setattr(vector_pool, "HUGE_PAGE_BYTES", 4)  # the pool's limit follows the tiny model
    monkeypatch.setattr(preflight, "memory_share", lambda: 1 << 40)
    with compiled():
        yield sizes


@pytest.mark.parametrize("settings", [{}, {"state_cache_bytes": 0}], ids=["in memory", "on disk"])
def test_merges_and_replays_reuse_their_vectors(cluster, learners, mapped, settings):
    first, _, _ = cluster.outer("first", **settings)
    for _ in range(3):
        merge_round(cluster, learners)
    assert mapped
    mapped.clear()
    for _ in range(8):
        merge_round(cluster, learners)
    assert not mapped
    cluster.outers.remove(first)
    _, log, _ = cluster.outer("second", **settings)
    cluster.until(lambda: log.events().count("state.recovered") == 2)
    assert max(fields["num_versions"] for _, event, fields in log.records if event == "state.recovered") == 11
    assert len(mapped) <= 7, "two states, and the other fragment's parameters"


@pytest.mark.parametrize("settings", [{}, {"state_cache_bytes": 0}], ids=["in memory", "on disk"])
def test_outers_that_reuse_vectors_take_turns_between_checkpoints(cluster, learners, mapped, settings):
    """A recovery verifies the digests of every state, whether it begins at a checkpoint or at its own old head."""
    outers, logs = [], []
    for turn in range(6):
        if turn < 2:
            outer, log, _ = cluster.outer(f"outer-{turn}", checkpoint_versions=5, **settings)
            outers, logs = [*outers, outer], [*logs, log]
        cluster.outers[:] = [outers[turn % 2]]
        for _ in range(2):
            merge_round(cluster, learners)
    assert learners[0].head() == 12
    assert all("recovery.failed" not in log.events() for log in logs)
    assert any("checkpoint.stored" in log.events() for log in logs)


def test_a_lower_memory_limit_empties_the_pool(cluster, learners, mapped, monkeypatch):
    outer, _, _ = cluster.outer("first")
    for _ in range(2):
        merge_round(cluster, learners)
    cluster.until(lambda: outer._pool.idle_bytes > 0)
    monkeypatch.setattr(preflight, "memory_share", lambda: 0)
    merge_round(cluster, learners)
    assert outer._pool.idle_bytes == 0


def test_a_slow_compilation_comes_before_the_first_lease(cluster, learners, monkeypatch):
    leases_held = []

    def compile_slowly():
        if not leases_held:
            leases_held.append(log.events().count("outer.leased"))
            cluster.outers.remove(outer)
            for _ in range(40):
                cluster.run(1)
                for learner in learners:
                    learner.progress()
            cluster.outers.append(outer)
        return True

    with compiled():
        monkeypatch.setattr(dispatch, "_load_kernels", compile_slowly)
        outer, log, _ = cluster.outer("first")
        cluster.until(lambda: "outer.leased" in log.events())
        assert leases_held == [0]
        merge_round(cluster, learners)
    assert log.events().count("outer.leased") == 1
    assert "broker.lost" not in log.events()
