"""With keys, a new version goes only to those who may have it, and names a session only to the relay that opened it."""

import pytest

from isles.proto.messages import Accepted, Lease, NewVersion, Offer, Upload
from support.broker_harness import blob_of


@pytest.fixture
def outer(broker, join_as):
    client = join_as("outer-1", "outer")
    client.ask(Lease(fragments=(0, 1)))
    return client


@pytest.fixture
def accepted(relay, worker, contribute, payload):
    contribution = contribute(worker, 0)
    assert isinstance(relay.send(worker.offer(contribution), payload(worker, 0)), Accepted)
    return contribution


def recipients(relay):
    return [list(one.message.recipients) for one in relay.told(NewVersion)]


def test_each_relay_learns_only_its_own_sessions(relay, worker, accepted, join_as, relayed, outer, merge):
    other_relay = join_as("relay-eu", "relay")
    other = relayed(other_relay, "eu-1", name="eu-1")
    other.join()
    direct = join_as("service", "worker")
    merge(outer, [accepted])
    assert [recipients(one) for one in (relay, other_relay, direct)] == [[[worker.session]], [[other.session]], [[]]]
    assert [one.told(NewVersion)[0].payload is not None for one in (relay, other_relay, direct)] == [True, False, False]


def test_a_worker_that_has_failed_over_gets_the_version_directly(relay, worker, accepted, join_as, outer, merge):
    direct = join_as("us-1", "worker", incarnation=worker.incarnation)
    merge(outer, [accepted])
    assert ([one.message.row.id for one in direct.told(NewVersion)], recipients(relay)) == ([accepted.id], [])


@pytest.mark.parametrize("revoked", ["us-1", "relay-us"])
def test_a_revoked_key_gets_no_version_through_a_relay(broker, relay, accepted, without, outer, merge, revoked):
    broker.set_allow_list(without(revoked))
    merge(outer, [accepted])
    assert (broker.index.head_version(0), relay.told(NewVersion)) == (1, [])


@pytest.mark.parametrize("is_push_queued", [False, True])
def test_a_revoked_worker_gets_no_push(broker, join_as, contribute, payload, without, outer, merge, is_push_queued):
    direct = join_as("eu-1", "worker")
    contribution = contribute(direct, 0)
    direct.send(Offer(contribution=contribution), payload(direct, 0))
    if is_push_queued:
        outer.send(Upload(blob=blob_of(b"update 1 ")), b"update 1 ")
        broker.is_disk_slow = True
        merge(outer, [contribution])
        assert broker.waiting
    broker.set_allow_list(without("eu-1"))
    merge(outer, [contribution])
    broker.run_disk_io()
    assert (broker.index.head_version(0), direct.told(NewVersion)) == (1, [])
    assert broker.router.state.downloads.memory.total == 0
