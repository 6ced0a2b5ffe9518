"""Rounds do not wait for a timeout when a process is known to be gone."""

from typing import Any

import pytest

from isles.proto.messages import Done, Leave
from isles.proto.run.record import SyncSettings

LIST_SECONDS = 2.0
"""The outer's default interval between polls of the live learners."""


@pytest.fixture
def sync() -> SyncSettings:
    return SyncSettings(
        num_fragments=2, codec_up="fp32", codec_down="int4", merge_rule="mean", quorum=2, grace_max_seconds=0.1
    )


def test_round_stops_waiting_for_a_learner_that_left(cluster: Any, learners: Any) -> None:
    first, second = learners
    cluster.outer("outer")
    first.contribute(cluster.delta(1))
    cluster.run(3.0)
    first.progress()
    second.progress()
    assert first.head() == 0, "a quorum of two"
    second.ask(Leave(), Done)
    left_at = cluster.clock.now()
    cluster.until(lambda: first.head() == 1)
    assert cluster.clock.now() - left_at < LIST_SECONDS + 1.0


@pytest.mark.long
def test_round_waits_at_most_a_lease_for_a_silent_learner(cluster: Any, learners: Any) -> None:
    first, _ = learners
    cluster.outer("outer")
    first.contribute(cluster.delta(1))

    def is_merged() -> bool:
        first.progress()
        return bool(first.head() == 1)

    silent_at = cluster.clock.now()
    cluster.until(is_merged)
    assert cluster.clock.now() - silent_at < 10.0 + LIST_SECONDS + 1.0


def test_contributions_of_departed_learners_are_merged(cluster: Any, learners: Any) -> None:
    first, second = learners
    first.contribute(cluster.delta(1))
    second.contribute(cluster.delta(2))
    for learner in learners:
        learner.ask(Leave(), Done)
    cluster.outer("outer")
    begun_at = cluster.clock.now()
    reader = cluster.client("operator", "reader", "ef" * 8)
    cluster.until(lambda: reader.head() == 1)
    assert cluster.clock.now() - begun_at < LIST_SECONDS + 1.0


def test_restarted_outer_merges_without_waiting_for_its_lease(cluster: Any, learners: Any) -> None:
    first, second = learners
    cluster.outer("outer")
    first.contribute(cluster.delta(1))
    second.contribute(cluster.delta(2))
    cluster.until(lambda: first.head() == 1)
    cluster.outers.clear()
    first.contribute(cluster.delta(3), base_version=1)
    second.contribute(cluster.delta(4), base_version=1)
    cluster.outer("outer", incarnation="ee" * 8)
    started_at = cluster.clock.now()
    cluster.until(lambda: first.head() == 2)
    assert cluster.clock.now() - started_at < 1.0, "far less than a lease"


def test_restarted_learner_is_counted_once(cluster: Any, learners: Any) -> None:
    first, second = learners
    cluster.outer("outer")
    first.contribute(cluster.delta(1))
    again = cluster.client("worker", second.name, "cd" * 8)
    again.ask(Leave(), Done)
    left_at = cluster.clock.now()
    cluster.until(lambda: first.head() == 1)
    assert cluster.clock.now() - left_at < LIST_SECONDS + 1.0
