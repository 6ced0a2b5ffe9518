"""Notifications only reduce latency: learners work correctly if all of them are lost."""

import threading
from typing import Any

import pytest

from isles.workers.learner.comm import thread as comm_thread
from isles.workers.learner.session import join

pytestmark = pytest.mark.long


@pytest.fixture
def lossy_cluster(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A cluster that drops every notification, with short poll intervals."""
    cluster.transport.publish = lambda header: None
    monkeypatch.setattr(comm_thread, "REFRESH_SECONDS", 0.1)
    monkeypatch.setattr(join, "RUN_POLL_SECONDS", 0.1)
    return cluster


def test_learners_join_and_sync_without_notifications(lossy_cluster: Any) -> None:
    waiting = lossy_cluster.make("us-1", run="", sync=None, budget=None)
    thread = threading.Thread(target=waiting.learner.start)
    thread.start()
    lossy_cluster.start_outer()
    with lossy_cluster.make() as first:
        thread.join()
        first.train_to(2)
        waiting.train_to(first.version)
        waiting.learner.drain()
        waiting.learner.close()
    totals = lossy_cluster.status().totals
    assert totals.tokens_merged == totals.tokens_produced


def test_rejection_reaches_its_learner_without_notifications(lossy_cluster: Any) -> None:
    with lossy_cluster.make() as toy:
        toy.train_until(lambda: lossy_cluster.reject_pending(0, "too odd for this test") == 1)
        toy.train_until(lambda: toy.learner.engine.parts.machine.fragments[0].open is None)
        lossy_cluster.start_outer()
        toy.train_to(1)
    assert lossy_cluster.status().totals.rejected == 1
