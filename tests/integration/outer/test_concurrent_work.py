"""One outer works on several fragments at once, and a stop lasts as long as that work makes progress."""

import threading
from unittest.mock import patch

import pytest

from isles.outer.drivers.checkpointer import Checkpointer
from isles.outer.drivers.compute import with_blob_ref
from isles.outer.drivers.context import SharedResources
from isles.outer.merge.numpy_backend import NumpyBackend, TensorMerge
from isles.outer.service import Outer, make_hello
from isles.outer.settings import OuterSettings
from isles.proto.client.connection import Connection
from isles.proto.codec import dispatch
from isles.proto.messages import Stored, Upload
from isles.proto.observability.logs import ListLogger
from support.wait import WAIT_SECONDS, until


def contribute_to_both(cluster, learner):
    for fragment in (0, 1):
        learner.contribute(cluster.delta(1, fragment), fragment)


def stop(cluster, outer, before_poll):
    """Stop an outer on this thread, and return the simulated seconds that it took."""
    cluster.outers.remove(outer)
    poll, should_stop, began = outer._connection.poll, threading.Event(), cluster.clock.now()
    should_stop.set()
    with patch.object(outer._connection, "poll", lambda _: before_poll() or poll(0.0)):
        outer.run(should_stop)
    return cluster.clock.now() - began


def replayed_by_a_successor(cluster):
    _, logger, _ = cluster.outer("successor")
    cluster.until(lambda: logger.events().count("state.recovered") == 2)
    recovered = [fields for _, event, fields in logger.records if event == "state.recovered"]
    assert [fields["version"] for fields in recovered] == [1, 1]
    return sum(fields["num_versions"] for fields in recovered)


@pytest.mark.parametrize(
    ("owner", "name"), [(NumpyBackend, "decode_part"), (TensorMerge, "finish"), (NumpyBackend, "encode_part")]
)
def test_two_fragments_compute_at_the_same_time(cluster, learners, owner, name):
    barrier, method = threading.Barrier(2, timeout=WAIT_SECONDS), getattr(owner, name)

    def together(*arguments):
        barrier.wait()
        return method(*arguments)

    def is_checkpointed():
        for _ in range(10):
            cluster.turn(0.002)
        return logger.events().count("checkpoint.stored") == 2

    contribute_to_both(cluster, learners[0])
    settings, logger = OuterSettings(id="first", checkpoint_versions=1), ListLogger()
    connection = Connection(make_hello(settings), cluster.transport.connect(), cluster.clock)
    outer = Outer(settings, connection, logger, cluster.clock)
    outer.start()
    cluster.outers.append(outer)
    with patch.object(owner, name, together):
        until(is_checkpointed, "both checkpoints")
    stop(cluster, outer, cluster.turn)
    assert replayed_by_a_successor(cluster) == 0


@pytest.mark.long
def test_a_stop_outlasts_its_timeout_while_it_computes_and_uploads(cluster, learners, monkeypatch):
    monkeypatch.setattr(dispatch, "LARGE_VALUES", 1)  # encode the checkpoints like large ones
    monkeypatch.setattr(dispatch, "_load_kernels", lambda: False)
    outer, _, jobs = cluster.outer("first", stop_seconds=1)
    jobs.is_holding = True
    contribute_to_both(cluster, learners[0])
    cluster.until(lambda: jobs.num_held == 2)
    computed_at = cluster.clock.now() + 5

    def slow_turn():
        cluster.turn(0.2)
        if cluster.clock.now() > computed_at:
            jobs.release()

    assert stop(cluster, outer, slow_turn) > 7
    assert replayed_by_a_successor(cluster) == 0


def test_a_stop_without_progress_ends(cluster, learners):
    outer, logger, _ = cluster.outer("first", stop_seconds=1)
    contribute_to_both(cluster, learners[0])
    cluster.until(lambda: logger.events().count("round.merged") == 2)
    cluster.broker = None
    assert stop(cluster, outer, cluster.turn) < 4
    cluster.restart_broker()
    assert replayed_by_a_successor(cluster) == 2


def test_fragments_may_upload_equal_parts_at_the_same_time(cluster):
    outer, logger, _ = cluster.outer("first")
    cluster.until(lambda: "outer.leased" in logger.events())
    part, replies = with_blob_ref(bytes(100_000)), []
    for fragment in (0, 1):
        outer.ask(Upload(blob=part.blob, checkpoint_of=fragment), replies.append, part.payload)
    cluster.until(lambda: len(replies) == 2)
    assert [type(reply) for reply in replies] == [Stored, Stored]


def test_checkpoints_after_a_kill_wait_for_the_queued_recoveries(cluster, learners):
    contribute_to_both(cluster, learners[0])
    first, logger, _ = cluster.outer("first")
    cluster.until(lambda: logger.events().count("round.merged") == 2)
    cluster.outers.remove(first)
    num_recovered, begin = [], Checkpointer.begin

    def one_recovery_at_a_time(*arguments):
        resources = SharedResources(*arguments)
        resources.recoveries.num_max = 1
        return resources

    def record(checkpointer, epoch):
        num_recovered.append(logger.events().count("state.recovered"))
        begin(checkpointer, epoch)

    with (
        patch("isles.outer.service.SharedResources", one_recovery_at_a_time),
        patch.object(Checkpointer, "begin", record),
    ):
        _, logger, _ = cluster.outer("successor")
        cluster.until(lambda: logger.events().count("checkpoint.stored") == 2)
    assert num_recovered == [2, 2]
