"""A client with several addresses follows the broker that answers."""

import pytest

from isles.proto.messages import Channel
from isles.proto.runtime.clock import ManualClock
from isles.proto.transport.address import Address
from isles.proto.transport.broker_group import SILENT_SECONDS, BrokerGroup
from isles.proto.transport.memory import MemoryBroker


class Pair:
    def __init__(self):
        self.clock = ManualClock()
        self.brokers = {"a": MemoryBroker(), "b": MemoryBroker()}
        self.links = {}
        self.group = BrokerGroup(Address.parse_all("a:1,b:1"), self._dial, self.clock)

    def _dial(self, address):
        self.links[address.host] = self.brokers[address.host].connect()
        return self.links[address.host]

    def received(self):
        self.group.poll(0)
        self.group.poll(0)
        return [[arrival.header for arrival in broker.poll(0)] for broker in self.brokers.values()]

    def is_heard(self, name):
        self.brokers[name].publish(b"beat")
        return bool(self.group.poll(0))


@pytest.fixture
def pair():
    return Pair()


def test_only_the_broker_that_answered_gets_later_messages(pair):
    pair.group.send(Channel.CONTROL, b"hello")
    assert pair.received() == [[b"hello"], [b"hello"]]
    assert pair.is_heard("b")
    pair.group.send(Channel.CONTROL, b"offer")
    pair.group.send(Channel.BULK, b"chunk")
    assert pair.received() == [[], [b"offer", b"chunk"]]


def test_a_frozen_broker_is_abandoned_and_then_ignored(pair):
    assert pair.is_heard("a")
    pair.group.send(Channel.CONTROL, b"offer")
    assert pair.received() == [[b"offer"], []]
    pair.clock.advance(SILENT_SECONDS + 1)
    assert pair.received() == [[], [b"offer"]]
    assert pair.is_heard("b")
    assert not pair.is_heard("a")


def test_a_slow_broker_keeps_its_connection(pair):
    assert pair.is_heard("a")
    link = pair.links["a"]
    pair.clock.advance(100)
    pair.received()
    assert pair.is_heard("a")
    assert pair.links["a"] is link


def test_a_closed_connection_starts_the_search_at_once(pair):
    assert pair.is_heard("a")
    pair.links["a"].close()
    assert not pair.group.send(Channel.CONTROL, b"offer")
    assert pair.received() == [[], [b"offer"]]


def test_a_denial_counts_only_if_no_other_broker_answers(pair):
    pair.links["b"].denial = "revoked"
    assert pair.group.denial is None
    pair.clock.advance(SILENT_SECONDS + 1)
    assert pair.group.denial == "revoked"
    assert pair.is_heard("a")
    assert pair.group.denial is None
