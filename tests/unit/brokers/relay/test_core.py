"""The relay's state machine: joining, proxying and shutdown."""

from typing import Any

import pytest

from isles.brokers.relay.proxy import PROXIED_REQUESTS_FROM
from isles.brokers.relay.upstream import make_links
from isles.proto.client.protocol import Notified, Refused, Send, Welcomed
from isles.proto.messages import (
    Accepted,
    Alive,
    AskHeads,
    AskStatus,
    AskVersion,
    Channel,
    Done,
    Error,
    Heads,
    Hello,
    Leave,
    Progress,
    RelayBeat,
    Status,
    VersionReply,
)

LONG_SECONDS = 30.0
PARAMETERS = (b"parameters of fragment 0" * 40, b"parameters of fragment 1" * 40)
"""The initial parameters that the `harness` fixture uploads."""


def test_a_joining_worker_gets_the_relays_chunk_size(harness: Any) -> None:
    worker = harness.new_client().join()
    [welcomed] = worker.events_of(Welcomed)
    assert welcomed.welcome.run_record is not None
    assert welcomed.welcome.limits.chunk_bytes == harness.settings.chunk_bytes
    assert harness.home.router.state.sessions.find("worker", "us-1", "a1" * 8) is not None
    assert "client.joined" in harness.events()


def test_equal_request_numbers_get_their_own_replies(harness: Any) -> None:
    workers = [harness.new_client(f"us-{number}", incarnation=f"{number:016x}").join() for number in range(4)]
    for worker in workers:
        worker.ask(Progress(steps=1))
        worker.ask(AskHeads())
        worker.ask(AskVersion(fragment=1))
    for worker in workers:
        assert [type(answer) for answer in worker.answers()] == [Alive, Heads, VersionReply]
    assert len(harness.relay.state.proxy) == 0


def test_proxied_and_own_request_numbers_do_not_overlap(harness: Any) -> None:
    worker = harness.new_client().join()
    worker.ask(AskHeads())
    harness.advance(3.0)
    passed = [message.request for message in harness.sent_upstream if isinstance(message, AskHeads)]
    own = [message.request for message in harness.sent_upstream if isinstance(message, RelayBeat)]
    assert passed
    assert own
    assert min(passed) >= PROXIED_REQUESTS_FROM > max(own)


def test_the_status_passes_without_a_session(harness: Any) -> None:
    observer = harness.new_client("me", "operator")
    observer.ask(AskStatus())
    [status] = observer.answers(Status)
    assert status.run == "trial"
    harness.advance(1.0)
    observer.ask(AskStatus())
    status = observer.answers(Status)[-1]
    assert [(one.relay, one.is_live, one.facts.region) for one in status.relays] == [("relay-us", True, "us")]


def test_notifications_are_forwarded_unchanged(harness: Any) -> None:
    worker = harness.new_client().join()
    harness.advance(3.0)
    notifications = [received.hint for received in worker.events_of(Notified)]
    assert notifications
    assert all(notification in harness.home.notifications for notification in notifications)


@pytest.mark.parametrize("role", ["outer", "relay"])
def test_outers_and_relays_are_sent_to_the_home_broker(harness: Any, role: Any) -> None:
    relay_client = harness.new_client("someone", role).join()
    [refused] = relay_client.events_of(Refused)
    assert refused.code == "denied"
    assert "directly to the home broker" in refused.text


def test_a_client_rejoins_after_a_relay_restart(harness: Any) -> None:
    worker = harness.new_client().join()
    harness.restart()
    worker.ask(AskHeads())
    assert [type(answer) for answer in worker.answers()] == [Heads]
    assert len(worker.events_of(Welcomed)) == 2


def test_clients_rejoin_after_a_home_broker_restart(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.home.restart()
    worker.ask(Progress(steps=1))
    worker.ask(*offer_of())
    harness.advance(3.0)
    assert [type(answer) for answer in worker.answers()] == [Alive, Accepted]


def test_the_relay_rejoins_as_soon_as_a_worker_has_found_a_new_home_broker(harness: Any) -> None:
    worker = harness.new_client().join()
    harness.home.restart()
    worker.ask(Progress(steps=1))
    assert len({line["broker_incarnation"] for line in harness.logged("link.joined")}) == 2


def test_a_request_during_an_outage_is_answered_afterwards(harness: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    worker.ask(AskHeads())
    harness.advance(LONG_SECONDS)
    assert worker.answers() == []
    assert [fields["num_waiting"] for fields in harness.logged("link.lost")] == [0]
    harness.is_link_up = True
    harness.advance(LONG_SECONDS)
    assert [type(answer) for answer in worker.answers()] == [Heads]
    [restored] = harness.logged("link.restored")
    assert LONG_SECONDS <= restored["seconds"] < 2 * LONG_SECONDS


def test_an_unanswered_request_expires(harness: Any) -> None:
    worker = harness.new_client().join()
    harness.is_link_up = False
    worker.ask(AskHeads())
    worker.die()
    assert len(harness.relay.state.proxy) == 1
    harness.advance(120.0)
    assert len(harness.relay.state.proxy) == 0


def test_a_leave_is_forwarded_and_ends_the_session(harness: Any) -> None:
    worker = harness.new_client().join()
    worker.ask(Leave())
    harness.advance(2.0)
    assert [type(answer) for answer in worker.answers()] == [Done]
    assert harness.sent_upstream[-1].facts.num_clients == 0


def test_a_replaced_relay_stops(make_harness: Any) -> None:
    harness = make_harness()
    successor = make_harness()
    successor.restart()  # with an incarnation that the first one has not had
    harness.advance(3.0)
    assert [end.code for end in harness.ends] == ["fenced"]
    assert "--id" in harness.ends[0].text, "two relays of one region may have the same name by mistake"


def test_a_quarantine_stops_the_learner_and_not_the_relay(harness: Any, offer_of: Any) -> None:
    worker = harness.new_client().join()
    harness.home.router.state.quarantined["us-1"] = harness.home.unix + 1000.0
    worker.ask(*offer_of())
    assert [refused.code for refused in worker.events_of(Refused)] == ["quarantined"]
    assert harness.ends == []
    assert harness.disk.offers == {}


def test_uploads_are_spread_over_the_links(make_harness: Any, offer_of: Any) -> None:
    harness = make_harness(upstream_connections=3)
    workers = harness.join_all(6)
    harness.is_link_up = False
    for worker in workers:
        worker.ask(*offer_of(worker.client.hello.id))
    links = {entry.link for entry in harness.relay.state.outbox._in_flight.values()}
    assert links == {0, 1, 2}
    harness.is_link_up = True
    harness.advance(LONG_SECONDS)
    assert [len(worker.answers(Accepted)) for worker in workers] == [1] * 6
    assert harness.payload_bytes["up"] == 60_000


def test_a_message_on_the_wrong_channel_is_refused(harness: Any) -> None:
    worker = harness.new_client().join()
    for number, message in enumerate([AskHeads(), Hello(role="worker", id="us-2", incarnation="c3" * 8)]):
        request = message.addressed(request=100 + number, session=worker.client.session)
        harness.receive_from_client(worker, Send(Channel.BULK, request))
    harness.settle()
    errors = [send.message for send in harness.sent if isinstance(send.message, Error)]
    assert [error.code for error in errors] == ["bad-message", "bad-message"]
    assert harness.ends == []


def test_the_traffic_of_each_run_is_counted_from_zero():
    links, counts = make_links("relay", "ab" * 8, "us", 1), []
    for store in ("first", "first", "next"):
        links.note_store(store)
        links.note_chunk(b"12345")
        counts.append(links.bytes_down)
    assert counts == [5, 10, 5]
