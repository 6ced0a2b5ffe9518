"""Rounds against a real broker: merges, rejections and replay."""

from typing import Any

import numpy as np
import pytest

from isles.outer.merge.nesterov import FragmentState, make_version, parameters_digest
from isles.proto.codec import decode, encode
from isles.proto.codec.frame import pack
from isles.proto.codec.registry import codec_named


def not_finite(num_values: int) -> bytes:
    """Return a well-formed fp32 payload of NaN, which the encoder refuses to write."""
    vector = np.full(num_values, np.nan, np.float32)
    planes = np.ascontiguousarray(vector.view(np.uint8).reshape(-1, 4).T)
    return pack(codec_named("fp32"), num_values=num_values, scale_exponent=0, raw=planes.tobytes())


def test_contributions_become_a_version(cluster: Any, learners: Any) -> None:
    cluster.outer("first")
    for seed, learner in enumerate(learners):
        learner.contribute(cluster.delta(seed))
    cluster.until(lambda: all(learner.row().state == "merged" for learner in learners))
    versions = learners[0].history()
    assert [info.version for info in versions] == list(range(len(versions)))
    assert sum(info.num_participants for info in versions) == 2
    assert versions[-1].tokens_total == 200


def test_a_learner_follows_the_updates_to_the_committed_digest(cluster: Any, learners: Any) -> None:
    cluster.outer("first")
    parameters = cluster.first_parameters()[0]
    for turn in range(4):
        for learner in learners:
            learner.contribute(cluster.delta(10 * turn + learner.number))
        cluster.until(lambda: all(learner.row().state == "merged" for learner in learners))
    for info in learners[0].history()[1:]:
        parameters = parameters + decode(learners[0].fetch(info.update), num_values=parameters.size)
        assert parameters_digest(parameters) == info.parameters_digest


def test_versions_recompute_from_merge_records_bit_for_bit(cluster: Any, learners: Any) -> None:
    cluster.outer("first")
    payloads: dict[str, bytes] = {}
    for turn in range(3):
        for learner in learners:
            payload = encode("fp32", cluster.delta(10 * turn + learner.number))
            payloads[str(learner.contribute(payload))] = payload
        cluster.until(lambda: all(learner.row().state == "merged" for learner in learners))
    versions = learners[0].history()
    assert len(versions) > 1
    state = FragmentState(cluster.first_parameters()[0])
    for info in versions[1:]:
        deltas = [decode(payloads[str(part.id)], num_values=state.parameters.size) for part in info.recipe.ingredients]
        computed = make_version(state, deltas, info.recipe, cluster.record.sync, cluster.manifest.slices(0))
        assert computed.parameters_digest == info.parameters_digest
        assert computed.optimizer_digest == info.optimizer_digest
        assert computed.update == learners[0].fetch(info.update)
        state = computed.state


def test_fragments_advance_independently(cluster: Any, learners: Any) -> None:
    cluster.outer("first")
    learners[0].contribute(cluster.delta(1, fragment=1), fragment=1)
    cluster.until(lambda: learners[0].head(1) == 1)
    assert learners[0].head(0) == 0


def test_partial_round_takes_a_fractional_step(cluster: Any, learners: Any) -> None:
    cluster.outer("first")
    learners[0].contribute(cluster.delta(1))
    cluster.until(lambda: learners[0].head() == 1)
    assert learners[0].history()[1].recipe.fraction < 1


def test_merging_waits_for_required_learners(cluster: Any, learners: Any) -> None:
    _, logger, _ = cluster.outer("first", require_learners=3)
    learners[0].contribute(cluster.delta(1))
    cluster.run(5.0)
    assert learners[0].head() == 0
    assert learners[0].row().state == "pending"
    assert logger.events().count("learners.missing") == 1
    cluster.learner("c")
    cluster.until(lambda: learners[0].row().state == "merged")
    assert "learners.complete" in logger.events()


def test_an_outer_waits_until_there_is_a_run(empty_cluster: Any) -> None:
    empty_cluster.outer("first")
    empty_cluster.run(20.0)
    learner = empty_cluster.learner("a")
    learner.init(empty_cluster.record, empty_cluster.first_parameters())
    learner.contribute(empty_cluster.delta(1))
    empty_cluster.until(lambda: learner.row().state == "merged")


def test_outer_rarely_polls_for_a_run(empty_cluster: Any) -> None:
    empty_cluster.outer("first")
    empty_cluster.run(100.0)
    assert empty_cluster.broker_logger.events().count("client.joined") <= 8


def test_non_finite_delta_is_rejected_and_the_rest_merged(cluster: Any, learners: Any) -> None:
    cluster.outer("first")
    learners[0].contribute(not_finite(cluster.delta(0).size))
    learners[1].contribute(cluster.delta(1))
    cluster.until(lambda: learners[0].row().state == "rejected" and learners[1].row().state == "merged")
    tensor = cluster.manifest.slices(0)[0].name
    assert f"worker a, fragment 0: tensor {tensor} is not finite" in learners[0].row().reason


@pytest.mark.parametrize("payload", ["garbage", "another length", "another codec"])
def test_invalid_payload_is_rejected(payload: str, cluster: Any, learners: Any) -> None:
    cluster.outer("first")
    invalid = {
        "garbage": b"arbitrary bytes, not a delta." * 9,
        "another length": encode("fp32", np.ones(3, np.float32)),
        "another codec": encode("int4", cluster.delta(1)),
    }
    learners[0].contribute(invalid[payload])
    cluster.until(lambda: learners[0].row().state == "rejected")
    assert learners[0].head() == 0


def test_round_of_only_bad_payloads_is_abandoned(cluster: Any, learners: Any) -> None:
    _, logger, _ = cluster.outer("first")
    for learner in learners:
        learner.contribute(not_finite(cluster.delta(0).size))
    cluster.until(lambda: all(learner.row().state == "rejected" for learner in learners))
    assert "round.abandoned" in logger.events()
    for learner in learners:
        learner.contribute(cluster.delta(learner.number))
    cluster.until(lambda: all(learner.row().state == "merged" for learner in learners))


def test_lost_payload_is_rejected(cluster: Any, learners: Any) -> None:
    contribution_id = learners[0].contribute(cluster.delta(1))
    cluster.store.blobs.delete(cluster.store.index.row("a", 0).contribution.blob.digest)
    _, logger, _ = cluster.outer("first")
    cluster.until(lambda: learners[0].row().state == "rejected")
    assert learners[0].row().id == contribution_id
    assert "its payload is unavailable" in learners[0].row().reason
    assert "blob.unavailable" in logger.events()


def test_overflowing_step_rejects_one_contribution(cluster: Any, learners: Any) -> None:
    _, logger, _ = cluster.outer("first")
    huge = np.full(cluster.delta(0).size, 3e38, np.float32)
    learners[0].contribute(huge)
    learners[1].contribute(cluster.delta(1))
    cluster.until(lambda: learners[0].row().state == "rejected" and learners[1].row().state == "merged")
    assert "round.abandoned" in logger.events()


def test_merge_survives_a_broker_restart(cluster: Any, learners: Any) -> None:
    _, _, jobs = cluster.outer("first")
    cluster.run(1.0)
    jobs.is_holding = True
    learners[0].contribute(cluster.delta(9))
    cluster.until(lambda: jobs.num_held > 0)
    cluster.restart_broker()
    jobs.release()
    cluster.until(lambda: learners[0].row().state == "merged")
    versions = learners[0].history()
    assert [info.version for info in versions] == list(range(len(versions)))


def test_head_state_is_fetched_once(cluster: Any, learners: Any) -> None:
    outer, _, _ = cluster.outer("first")
    fetched: list[str] = []
    fetch = outer.fetch
    outer.fetch = lambda blob, then, *, bytes_max: (fetched.append(blob.digest), fetch(blob, then, bytes_max=bytes_max))
    for turn in range(3):
        learners[0].contribute(cluster.delta(turn))
        cluster.until(lambda: learners[0].row().state == "merged")
    versions = learners[0].history()
    assert len(versions) == 4
    assert fetched.count(versions[0].parameters.digest) == 1
    assert len(fetched) == len(cluster.manifest.fragments) + 3
