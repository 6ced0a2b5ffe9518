"""Downloads through a relay: each payload is fetched from the home broker once."""

from typing import Any

import pytest

from isles.proto.client.protocol import FetchFailed, Send
from isles.proto.messages import (
    AskHeads,
    Channel,
    Fetch,
)
from support.broker_harness import blob_of

LONG_SECONDS = 30.0
PARAMETERS = (b"parameters of fragment 0" * 40, b"parameters of fragment 1" * 40)
"""The initial parameters that the `harness` fixture uploads."""


def test_a_blob_crosses_the_link_once_for_all_clients(harness: Any) -> None:
    workers = [harness.new_client(f"us-{number}", incarnation=f"{number:016x}").join() for number in range(5)]
    for worker in workers:
        worker.execute(worker.client.fetch(blob_of(PARAMETERS[0]), harness.now, bytes_max=1 << 20))
    harness.settle()
    assert [worker.fetched() for worker in workers] == [[PARAMETERS[0]]] * 5
    assert harness.payload_bytes["down"] == len(PARAMETERS[0])


def test_the_cache_works_offline_and_after_a_restart(harness: Any) -> None:
    worker = harness.new_client().join()
    worker.fetch(blob_of(PARAMETERS[0]))
    harness.restart()
    worker.ask(AskHeads())
    harness.is_link_up = False
    worker.fetch(blob_of(PARAMETERS[0]))
    assert worker.fetched() == [PARAMETERS[0]] * 2


def test_a_missing_blob_is_reported_to_the_client(harness: Any) -> None:
    worker = harness.new_client().join()
    worker.fetch(blob_of(b"nowhere"))
    [failed] = worker.events_of(FetchFailed)
    assert failed.code == "not-found"


def test_a_wrong_blob_size_affects_no_other_client(harness: Any) -> None:
    blob = blob_of(PARAMETERS[0])
    wrong_size = harness.new_client("us-2", incarnation="b2" * 8).join()
    worker = harness.new_client().join()
    for number, size_bytes in enumerate([1, blob.size_bytes + 1, 1 << 20]):
        fetch = Fetch(transfer=100 + number, digest=blob.digest, size_bytes=size_bytes)
        harness.receive_from_client(
            wrong_size, Send(Channel.BULK, fetch.addressed(request=100 + number, session=wrong_size.client.session))
        )
    worker.fetch(blob)
    assert worker.fetched() == [PARAMETERS[0]]
    assert wrong_size.fetched() == []


@pytest.mark.parametrize("data", [b"", b"y" * len(PARAMETERS[0]), None], ids=["empty", "flipped", "lost"])
def test_a_damaged_cache_file_is_fetched_again(harness: Any, data: bytes | None) -> None:
    blob = blob_of(PARAMETERS[0])
    worker = harness.new_client().join()
    worker.fetch(blob)
    if data is None:
        del harness.disk.blobs.blobs[blob.digest]
    else:
        harness.disk.blobs.blobs[blob.digest] = data
    worker.fetch(blob)
    harness.advance(LONG_SECONDS)
    assert worker.fetched() == [PARAMETERS[0]] * 2
    assert harness.payload_bytes["down"] == 2 * len(PARAMETERS[0])


def test_a_full_cache_evicts_the_least_recently_used_blob(make_harness: Any) -> None:
    harness = make_harness(cache_bytes_max=len(PARAMETERS[0]) + 10)
    worker = harness.new_client().join()
    for data in PARAMETERS:
        worker.fetch(blob_of(data))
    assert set(harness.disk.blobs.blobs) == {blob_of(PARAMETERS[1]).digest}
    assert "cache.evicted" in harness.events()
    assert worker.fetched() == list(PARAMETERS)


def test_eviction_spares_the_outbox(make_harness: Any, offer_of: Any) -> None:
    harness = make_harness(cache_bytes_max=1)
    worker = harness.new_client().join()
    offer, data = offer_of()
    harness.is_link_up = False
    worker.ask(offer, data)
    harness.advance(5.0)
    assert offer.contribution.blob.digest in harness.disk.blobs.blobs


def test_fetches_of_an_expired_session_are_dropped(harness: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    worker.fetch(blob_of(PARAMETERS[0]))
    worker.die()
    assert harness.relay.state.fetches.num_asked(worker.client.session) == 1
    harness.advance(200.0)
    assert harness.relay.state.fetches.num_asked(worker.client.session) == 0
