"""Concurrent downloads of one client share one window."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from isles.brokers.core.events import Send
from isles.brokers.core.limits import RoutingSettings
from isles.proto.client.window import FIRST_BYTES, PIECE_BYTES_MIN
from isles.proto.messages import Channel, Chunk, Credit, Fetch, Initialised, Stored, Upload
from support.broker_harness import BrokerHarness, FakeClient, blob_of

DATA = [bytes([number]) * (1 << 20) for number in range(6)]


@dataclass
class Fetching:
    """A client that takes pieces when it is told to."""

    member: FakeClient
    under_way: list[tuple[int, int]] = field(default_factory=list)
    received: dict[int, int] = field(default_factory=dict)

    def fetch(self, transfer: int) -> None:
        blob = blob_of(DATA[transfer])
        self.received[transfer] = 0
        self.hear(self.member.say(Fetch(transfer=transfer + 1, digest=blob.digest), channel=Channel.BULK))

    def hear(self, sends: list[Send]) -> None:
        for send in sends:
            assert isinstance(send.message, Chunk)
            assert send.payload is not None
            transfer = send.message.transfer - 1
            assert send.message.offset == self.received[transfer]
            self.received[transfer] += len(send.payload)
            self.under_way.append((transfer, self.received[transfer]))

    def take(self) -> None:
        transfer, offset = self.under_way.pop(0)
        self.hear(self.member.say(Credit(transfer=transfer + 1, offset=offset), channel=Channel.BULK))


@pytest.fixture
def here(initialise: Callable[[FakeClient], Initialised]) -> Fetching:
    """With the usual settings, which permit each fetch 8 MiB."""
    stage = BrokerHarness(RoutingSettings())
    initialise(_joined(stage, "founder"))
    member = _joined(stage, "us-0")
    for data in DATA:
        assert isinstance(member.send(Upload(blob=blob_of(data)), data), Stored)
    return Fetching(member)


def _joined(stage: BrokerHarness, name: str) -> FakeClient:
    member = stage.member("worker", name)
    member.join()
    return member


def test_fetches_of_a_client_share_what_its_link_is_thought_to_carry_and_take_turns(here: Fetching) -> None:
    for transfer in range(len(DATA)):
        here.fetch(transfer)
    assert sum(here.received.values()) <= FIRST_BYTES
    while here.under_way:
        here.member.stage.now += 0.5  # as on a link of 1 Mbit/s
        here.take()
        assert len(here.under_way) * PIECE_BYTES_MIN <= FIRST_BYTES + PIECE_BYTES_MIN
        unfinished = [num for num, data in zip(here.received.values(), DATA, strict=True) if num < len(data)]
        assert not unfinished or max(unfinished) - min(unfinished) <= FIRST_BYTES + PIECE_BYTES_MIN
    assert list(here.received.values()) == [len(data) for data in DATA]


def test_a_fetch_that_nobody_takes_holds_up_the_others_until_it_is_dropped_and_no_longer(here: Fetching) -> None:
    here.fetch(0)
    here.fetch(1)
    here.under_way.clear()
    assert here.received[1] == 0
    stage, before = here.member.stage, len(here.member.stage.sent)
    stage.advance(stage.settings.upload_idle_seconds + 1.0)
    assert not stage.sent[before:], "both were silent for as long"
    here.fetch(2)
    while here.under_way:
        here.take()
    assert here.received[2] == len(DATA[2])


def test_a_fetch_that_is_asked_for_again_leaves_its_part_to_all(here: Fetching) -> None:
    here.fetch(0)
    here.fetch(1)
    here.under_way.clear()
    here.fetch(0)
    assert here.received == {0: FIRST_BYTES // 2, 1: FIRST_BYTES // 2}
    while here.under_way:
        here.take()
    assert (here.received[0], here.received[1]) == (len(DATA[0]), len(DATA[1]))


def test_a_fetch_whose_bytes_have_all_come_by_an_earlier_one_holds_up_nobody(here: Fetching) -> None:
    here.fetch(0)
    assert here.received[0] < len(DATA[0])
    here.under_way.clear()
    here.hear(here.member.say(Credit(transfer=1, offset=len(DATA[0])), channel=Channel.BULK))
    here.fetch(1)
    while here.under_way:
        here.take()
    assert here.received[1] == len(DATA[1])
