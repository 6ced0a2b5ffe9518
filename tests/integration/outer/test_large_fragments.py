"""An outer that uses the compiled kernels."""

import pytest

from isles.proto.codec import dispatch
from isles.proto.run_record import FIXED_ORDER_SUMS, SyncSettings
from tests.support.kernels import compiled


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
