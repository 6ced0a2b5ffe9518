"""A relay stores and forwards whole payloads, so it must tell its clients that the slow link is moving."""

from collections import deque

import pytest

from isles.brokers.base.events import Tick
from isles.brokers.relay import state
from isles.proto.client.progress import StallTimer
from isles.proto.messages import Channel, Stored, Upload
from support.broker_harness import blob_of


@pytest.mark.long
@pytest.mark.parametrize("kind", ["upload", "offer", "fetch"])
def test_a_client_sees_progress_until_the_link_to_the_home_broker_stops(harness, outer, offer_of, kind):
    offer, data = offer_of(size=400_000)
    worker, carry, held = harness.new_client().join(), harness._send_upstream, deque()
    harness._send_upstream = lambda instruction: (
        held.append(instruction) if instruction.channel is Channel.BULK else carry(instruction)
    )
    if kind == "fetch":
        outer.send(Upload(blob=blob_of(data)), data)
        worker.fetch(blob_of(data))
    else:
        worker.ask(offer if kind == "offer" else Upload(blob=blob_of(data)), data)
    timer = StallTimer(20, lambda: harness.now, worker.client.traffic.moved)
    for _ in range(30):
        carry(held.popleft())
        harness.advance(2)
        assert timer.left() > 0
    assert not worker.answers() + worker.fetched()
    for _ in range(2):
        harness.advance(21)
        left = timer.left()
    assert left < 0


def test_version_0_may_exceed_the_default_cache(make_harness_for, empty_broker, relay_settings, monkeypatch):
    monkeypatch.setattr(state, "CACHE_BYTES", 1000)
    worker = make_harness_for(empty_broker, state.RelayingSettings(**relay_settings)).new_client().join()
    worker.ask(Upload(blob=blob_of(bytes(9000))), bytes(9000))
    assert worker.answers(Stored)


def test_a_cache_that_fills_the_disk_makes_room_for_a_contribution(harness, offer_of):
    worker, cached = harness.new_client().join(), bytes(20_000)
    worker.ask(Upload(blob=blob_of(cached)), cached)
    harness.handle(Tick(harness.relay.state.settings.disk_free_bytes_min + 1))
    assert blob_of(cached).digest in harness.disk.blobs.blobs
    worker.ask(*offer_of())
    assert blob_of(cached).digest not in harness.disk.blobs.blobs
