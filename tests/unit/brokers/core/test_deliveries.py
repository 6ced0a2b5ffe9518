"""A worker behind a relay is judged by that relay's transfers."""

import pytest

from isles.brokers.base.sessions import Session
from isles.brokers.core.deliveries import BLOCKED_SECONDS, Deliveries


@pytest.mark.parametrize("moves", [True, False])
@pytest.mark.parametrize("key", ["tokyo.relay", ""])
def test_a_relay_is_found_although_its_name_is_not_that_of_its_key(key, moves):
    relay = Session("1", "relay", "tokyo.relay-3fa2c1", "aa" * 8, "tokyo", 0.0, key_name=key)
    worker = Session("2", "worker", "tokyo-1", "bb" * 8, "tokyo", 0.0, via=key or relay.id)
    deliveries = Deliveries([relay, worker])
    for now in range(int(BLOCKED_SECONDS) + 2):
        worker.heard_at = now
        deliveries.commit(now)
        if moves:
            deliveries.move(relay, "downloads", now)
        blocked = deliveries.find_blocked({worker.id: 0.1}, [], {worker.id}, 1, now)
    assert blocked == ({} if moves else {worker.id: "downloads"})
