"""A transfer does not stall if the control channel connects before the bulk channel."""

from contextlib import closing

import pytest
import zmq

from isles.brokers.relay.events import LinkChanged, SendUp
from isles.brokers.relay.service import LinkThread
from isles.proto.client import sender
from isles.proto.client.connection import Connection
from isles.proto.messages import AskHeads, BlobRef, Channel, Chunk, Grant, Hello, Limits, Welcome, pack, unpack
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.address import Address
from isles.proto.transport.link_state import LinkState
from isles.proto.transport.memory import MemoryBroker
from isles.proto.transport.zmq_transport import ZmqBroker, ZmqClient
from support.ports import free_ports
from support.wait import until

HELLO = Hello(role="operator", id="me", incarnation="ab" * 8)
WELCOME = Welcome(new_session="cd" * 8, broker_incarnation="ee" * 8, seq=0, limits=Limits())
PAYLOAD = bytes(range(256)) * 600


class Link:
    """An in-memory transport whose bulk channel is closed until `open` is called."""

    def __init__(self):
        self.broker = MemoryBroker()
        self.transport = self.broker.connect()
        send = self.transport.send
        self.transport.send = lambda channel, *rest: channel is not Channel.BULK and send(channel, *rest)

    def open(self):
        del self.transport.send

    def offsets(self):
        return [unpack(one.header).offset for one in self.broker.poll(0) if one.channel is Channel.BULK]


def chunk(offset):
    return Chunk(transfer=1, offset=offset, session=WELCOME.new_session)


def test_an_upload_starts_once_the_bulk_port_answers():
    """The clock stands still, so the protocol never repeats anything."""
    [bulk_port] = free_ports(1)
    with closing(ZmqBroker("127.0.0.1")) as control:
        address = Address("127.0.0.1", control.address.control_port, bulk_port, control.address.events_port)
        with closing(connection := Connection(HELLO, transport := ZmqClient(address), ManualClock())):

            def answer(reply):
                [arrival] = until(lambda: (connection.poll(0), control.poll(0.02))[1], "HELLO", pause_seconds=0)
                reply = reply.addressed(request=unpack(arrival.header).request)
                control.send(Channel.CONTROL, arrival.connection, pack(reply))

            until(lambda: transport._channels[Channel.CONTROL].poll(20, zmq.POLLOUT), "the control channel")
            connection.ask(AskHeads(), PAYLOAD)
            connection.start()
            answer(WELCOME)
            answer(Grant(transfer=1, offset=0, credit_chunks=8))
            until(lambda: (connection.poll(0.02), connection._sender._held)[1], "a held message", pause_seconds=0)
            with closing(ZmqBroker("127.0.0.1", (0, bulk_port, 0))) as bulk:
                received = bytearray()

                def receive():
                    connection.poll(0.02)
                    received.extend(b"".join(one.payload for one in bulk.poll(0)))
                    return len(received) >= len(PAYLOAD)

                until(receive, "the messages", pause_seconds=0)
            assert received == PAYLOAD
            assert connection.take_dropped() == {}


def test_a_relay_holds_its_bulk_messages_too(monkeypatch):
    monkeypatch.setattr(sender, "HOLD_SECONDS", 600)
    link = Link()
    thread = LinkThread(0, link.transport)
    thread.submit(SendUp(0, Channel.BULK, chunk(0), b"x"))
    thread.flush()
    thread._turn()
    link.open()
    thread._turn()
    assert link.offsets() == [0]


def test_held_messages_keep_their_order_and_are_bounded(monkeypatch):
    monkeypatch.setattr(sender, "HELD_MAX", 2)
    link, held = Link(), sender.Sender(ManualClock())
    assert held.send(link.transport, Channel.BULK, chunk(0), b"x")
    assert held.wait(1) == sender.RETRY_SECONDS
    link.open()
    assert [held.send(link.transport, Channel.BULK, chunk(offset), b"x") for offset in (1, 2)] == [True, False]
    held.retry(link.transport)
    assert link.offsets() == [0, 1]
    assert held.wait(1) == 1


@pytest.mark.parametrize("is_rejoining", [False, True])
def test_held_messages_are_dropped_before_their_transfer_restarts(is_rejoining):
    link, held = Link(), sender.Sender(clock := ManualClock())
    held.send(link.transport, Channel.BULK, chunk(0), b"x")
    if is_rejoining:
        held.send(link.transport, Channel.CONTROL, HELLO, None)
    else:
        clock.advance(sender.HOLD_SECONDS)
    link.open()
    assert held.retry(link.transport) == (0 if is_rejoining else 1)
    assert link.offsets() == []


def test_a_relay_hears_of_a_reset_and_drops_what_it_held():
    link = Link()
    thread = LinkThread(0, link.transport)
    thread.submit(SendUp(0, Channel.BULK, chunk(5), b"x"))
    thread.flush()
    thread._turn()
    link.open()
    link.transport.link = LinkState(bulk_resets=1)
    thread._turn()
    assert link.offsets() == []
    assert (thread.take(), thread.take()) == ([LinkChanged(0, link.transport.link)], [])


def test_a_connection_fetches_again_after_a_reset():
    link = Link()
    link.open()
    connection = Connection(HELLO, link.transport, ManualClock())
    connection.client.session = WELCOME.new_session
    connection.fetch(BlobRef(digest="0" * 64, size_bytes=9), bytes_max=9)
    link.transport.link = LinkState(bulk_resets=1)
    connection.poll(0)
    assert link.offsets() == [0, 0]
