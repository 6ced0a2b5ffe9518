"""Transfers and alerts when connections are reset or ports are closed. No test waits for a retry timer."""

import pytest

from isles.brokers.relay.events import LinkChanged
from isles.proto.client.window import Window
from isles.proto.messages import Accepted, AskStatus, Channel, Fetch, Progress, Upload
from isles.proto.transport.link_state import LinkState
from support.broker_harness import blob_of

RESET = LinkState(control_resets=1, bulk_resets=1)
CLOSED = LinkState(closed_ports=("tcp://home:7701", "tcp://home:7702"))
DATA = bytes(range(256)) * 100


def alerts(worker):
    return {one.subject: one.text for one in worker.ask(AskStatus()).warnings if one.name == "client.blocked"}


def test_a_relay_resumes_both_directions_when_its_link_is_back(harness, outer, offer_of):
    outer.send(Upload(blob=blob_of(DATA)), DATA)
    client = harness.new_client().join()
    harness.home.is_disk_slow = True
    client.ask(*offer_of())
    client.fetch(blob_of(DATA))
    harness.home.is_disk_slow = harness.is_link_up = False
    harness.home.run_disk_io()
    harness.receive_from_home()  # loses the first chunks and credits
    harness.is_link_up = True
    assert (client.answers(Accepted), client.fetched()) == ([], [])
    harness.handle(LinkChanged(0, RESET))
    harness.settle()
    assert (len(client.answers(Accepted)), client.fetched()) == (1, [DATA])


def test_credits_that_a_reset_has_lost_do_not_block_the_next_download(broker, worker, outer):
    outer.send(Upload(blob=blob_of(DATA)), DATA)
    worker.deliver(Fetch(transfer=1, digest=blob_of(DATA).digest), channel=Channel.BULK)
    reconnected = broker.client("worker", worker.id, "bb" * 8)
    reconnected.session, reconnected.num_requests = worker.session, 9
    assert reconnected.fetch(blob_of(DATA)) == DATA
    assert broker.router.state.downloads.memory.total == 0


def test_home_names_the_closed_ports_of_a_relay_until_they_open(harness, worker):
    harness.handle(LinkChanged(0, CLOSED))
    harness.advance(4)
    assert "Relay relay-us cannot connect to tcp://home:7701 and tcp://home:7702," in alerts(worker)["relay-us"]
    harness.handle(LinkChanged(0, LinkState(bulk_resets=1)))
    harness.advance(4)
    assert alerts(worker) == {}
    assert [one for one in harness.home.events() if "blocked" in one] == ["client.blocked", "client.unblocked"]


def test_the_heartbeat_of_a_worker_brings_its_closed_ports_home(harness, worker):
    client = harness.new_client().join()
    client.execute(client.client.follow(CLOSED, harness.now))
    client.ask(Progress())
    harness.advance(4)
    assert "Worker us-1 cannot connect to tcp://home:7701" in alerts(worker)["us-1"]
    assert "tcp://home:7701" in client.client.traffic.advice


@pytest.mark.parametrize(("silent_seconds", "named"), [(20, {"first"}), (40, set())])
def test_the_worker_that_starts_a_run_is_named_until_it_is_gone(empty_broker, silent_seconds, named):
    first = empty_broker.client("worker", "first")
    first.join()
    first.ask(Upload(blob=blob_of(DATA), closed_ports=CLOSED.closed_ports))
    empty_broker.advance(2)
    empty_broker.advance(silent_seconds)
    assert alerts(first).keys() == named
    assert "client.unblocked" not in empty_broker.events()


def test_arrival_times_reach_the_sender_in_both_directions_of_both_hops(harness, outer, offer_of, monkeypatch):
    times = {}
    monkeypatch.setattr(Window, "take", lambda window, _piece, _now, at: times.update({id(window): at}))
    outer.send(Upload(blob=blob_of(DATA)), DATA)
    harness.advance(3)
    client = harness.new_client().join()
    client.ask(*offer_of())
    client.fetch(blob_of(DATA))
    assert list(times.values()) == [3.0] * 4
