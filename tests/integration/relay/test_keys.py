"""A region with keys: admission, revocation and tampering by a relay."""

import signal
from typing import Any

import pytest

from isles.proto.client.protocol import Refused
from isles.proto.messages import Accepted, Offer, pack, unpack
from support.wait import WAIT_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.timeout(480)]
PAYLOAD = b"a delta " * 50_000


def queue_at_relay(region: Any, worker: Any, offer: Any) -> None:
    """Cut the link and make the relay queue an offer."""
    region.cut()
    worker.connection.ask(offer, PAYLOAD)
    worker.poll_until(lambda: bool(region.relay.logs.of("contribution.kept")), "the relay keeping the contribution")


def test_authenticated_worker_contributes_through_a_relay(make_region: Any, initialise: Any, offer_of: Any) -> None:
    region = make_region(has_keys=True)
    worker = region.worker()
    initialise(worker)
    assert isinstance(worker.ask(offer_of(worker, PAYLOAD), PAYLOAD), Accepted)
    status = region.at_home().status()
    assert [(one.learner, one.is_live) for one in status.learners] == [("us-1", True)]
    assert [one.relay for one in status.relays] == ["relay"]


def test_relay_without_an_allow_list_defers_workers(make_region: Any, initialise: Any) -> None:
    region = make_region(has_keys=True)
    region.relay.stop()
    (region.relay.store / "home.keys").unlink(missing_ok=True)
    region.cut()
    region.relay.start()
    worker = region.dial()
    worker.poll_until(lambda: bool(region.relay.logs.of("link.lost")), "the relay missing the home broker")
    assert worker.received == []
    region.heal()
    worker.join()
    initialise(worker)


def strand(region: Any, initialise: Any, offer_of: Any) -> None:
    """Leave an offer on the disk of a killed relay, and disconnect its learner."""
    worker = region.worker()
    initialise(worker)
    queue_at_relay(region, worker, offer_of(worker, PAYLOAD))
    worker.close()
    region.relay.stop(signal.SIGKILL)


def test_offer_altered_by_a_relay_is_refused(make_region: Any, initialise: Any, offer_of: Any) -> None:
    region = make_region(has_keys=True)
    strand(region, initialise, offer_of)
    [path] = (region.relay.store / "offers").iterdir()
    offer = unpack(path.read_bytes())
    assert isinstance(offer, Offer)
    path.write_bytes(pack(offer.changed(contribution=offer.contribution.changed(tokens=1_000_000))))
    region.heal()
    region.relay.start()
    region.relay.logs.wait_for("contribution.forwarded", answer="broken-rule")
    assert region.home.logs.of("contribution.accepted") == []


def test_unaltered_offer_is_accepted_after_a_relay_crash(make_region: Any, initialise: Any, offer_of: Any) -> None:
    region = make_region(has_keys=True)
    strand(region, initialise, offer_of)
    region.heal()
    region.relay.start()
    region.home.logs.wait_for("contribution.accepted", learner="us-1")


def test_revocation_applies_at_relay_and_home(make_region: Any, initialise: Any, offer_of: Any) -> None:
    region = make_region(has_keys=True)
    worker = region.worker()
    initialise(worker)
    other = region.worker("us-2", incarnation="b2" * 8)
    region.keys.revoke("us-1")
    worker.wait_for(lambda event: isinstance(event, Refused) and event.code == "denied")
    region.home.logs.wait_for("client.revoked", id="us-1")
    region.relay.logs.wait_for("client.revoked", id="us-1")
    assert isinstance(other.ask(offer_of(other, PAYLOAD), PAYLOAD), Accepted)


def test_queued_offer_of_a_revoked_key_is_refused(make_region: Any, initialise: Any, offer_of: Any) -> None:
    region = make_region(has_keys=True)
    worker = region.worker()
    initialise(worker)
    queue_at_relay(region, worker, offer_of(worker, PAYLOAD))
    region.keys.revoke("us-1")
    region.home.logs.wait_for("keys.changed", num=2)
    region.heal()
    region.relay.logs.wait_for("contribution.forwarded", answer="broken-rule")
    assert region.home.logs.of("contribution.accepted") == []


def test_revoked_relay_exits(make_region: Any, initialise: Any) -> None:
    region = make_region(has_keys=True)
    initialise(region.worker())
    region.keys.revoke("relay")
    assert region.relay.process.wait(WAIT_SECONDS) == 3
    region.relay.logs.close()
