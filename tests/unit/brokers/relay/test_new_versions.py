"""A quick round through a relay: an update crosses the long link once, and each worker gets its own status."""

import pytest

from isles.proto.client.protocol import Announced
from isles.proto.messages import Accepted, AskHeads, Chunk, Fetch, Offer, Upload
from support.broker_harness import blob_of

SMALL = 1000


@pytest.fixture
def finish_round(outer, commit_of, offer_of):
    """Return a function that merges a contribution of each of these workers, without delivering the version."""

    def run(workers, update):
        offers = [offer_of(one.client.hello.id, size=SMALL) for one in workers]
        for worker, (offer, data) in zip(workers, offers, strict=True):
            worker.ask(offer, data)
        outer.send(Upload(blob=blob_of(update)), update)
        outer.ask(commit_of([offer.contribution for offer, _ in offers], update=update))

    return run


def test_a_small_payload_goes_with_its_offer_on_both_links(harness, offer_of):
    worker = harness.new_client().join()
    worker.ask(*offer_of(size=SMALL))
    assert len(worker.answers(Accepted)) == 1
    assert [type(one) for one in harness.sent_upstream if isinstance(one, Offer | Chunk)] == [Offer]
    assert harness.payload_bytes["up"] == SMALL


@pytest.mark.parametrize("num_links", [1, 3])
@pytest.mark.parametrize("size", [100, 20_000], ids=["one chunk", "several"])
@pytest.mark.parametrize("is_disk_slow", [False, True])
def test_a_relay_gets_each_update_once_and_unasked(make_harness, finish_round, num_links, size, is_disk_slow):
    harness, update = make_harness(upstream_connections=num_links), b"u" * size
    workers = harness.join_all(4)
    finish_round(workers[:3], update)
    harness.is_disk_slow = is_disk_slow
    harness.advance(0.1)
    for worker in workers:
        worker.fetch(blob_of(update))
    harness.is_disk_slow = False
    harness.work()
    assert [one.fetched() for one in workers] == [[update]] * 4
    assert harness.payload_bytes["down"] == size
    assert not any(isinstance(one, Fetch) for one in harness.sent_upstream)
    assert harness.home.router.state.downloads.memory.total == 0


def test_each_worker_gets_its_own_status_and_no_session_of_another(harness, finish_round):
    workers = harness.join_all(3)
    finish_round(workers[:2], b"update")
    harness.advance(0.1)
    versions = [event.version for one in workers for event in one.events_of(Announced)]
    assert [one.row and one.row.id.learner for one in versions] == ["us-0", "us-1", None]
    assert [(one.recipients, one.is_at_relay) for one in versions] == [({}, True)] * 3


def test_a_relay_without_a_contributor_gets_no_payload(harness, outer, offered, merge):
    idle = harness.new_client("us-9").join()
    merge(outer, [offered(0)])
    harness.advance(0.1)
    assert [one.version.is_at_relay for one in idle.events_of(Announced)] == [False]
    assert harness.payload_bytes["down"] == 0


@pytest.mark.parametrize("num_links", [1, 3])
def test_a_lost_push_is_fetched(make_harness, finish_round, num_links):
    harness = make_harness(upstream_connections=num_links)
    [worker] = harness.join_all(1)
    finish_round([worker], b"update")
    harness.is_link_up = False
    harness.advance(0.1)
    harness.is_link_up = True
    worker.ask(AskHeads())
    worker.fetch(blob_of(b"update"))
    assert (worker.events_of(Announced), worker.fetched()) == ([], [b"update"])
    assert harness.home.router.state.downloads.memory.total == 0


def test_a_fetch_that_crosses_the_push_is_served_once(harness, finish_round):
    [worker] = harness.join_all(1)
    finish_round([worker], b"update")
    worker.fetch(blob_of(b"update"))
    assert worker.fetched() == [b"update"]
    assert (harness.relay.state.fetches.num_asked(worker.client.session), harness.ends) == (0, [])
    assert harness.home.router.state.downloads.memory.total == 0
