"""Concurrent downloads of one client share one window."""

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from isles.brokers.base.events import Send
from isles.brokers.base.limits import RoutingSettings
from isles.proto.client.protocol import STALL_SECONDS
from isles.proto.client.window import FIRST_BYTES, PIECE_BYTES_MIN
from isles.proto.messages import Channel, Chunk, Credit, Fetch, Initialised, Stored, Upload
from support.broker_harness import BrokerHarness, FakeClient, blob_of

LONG = 6
DATA = [*(bytes([number]) * (1 << 20) for number in range(LONG)), bytes(8 << 20)]


@dataclass
class Downloader:
    """A client that acknowledges chunks on demand."""

    client: FakeClient
    in_flight: list[tuple[int, int]] = field(default_factory=list)
    received: dict[int, int] = field(default_factory=dict)

    def fetch(self, transfer: int) -> None:
        blob = blob_of(DATA[transfer])
        self.received[transfer] = 0
        self.receive(self.client.deliver(Fetch(transfer=transfer + 1, digest=blob.digest), channel=Channel.BULK))

    def receive(self, sends: list[Send]) -> None:
        for send in sends:
            assert isinstance(send.message, Chunk)
            assert send.payload is not None
            transfer = send.message.transfer - 1
            assert send.message.offset == self.received[transfer]
            self.received[transfer] += len(send.payload)
            self.in_flight.append((transfer, self.received[transfer]))

    def take(self) -> None:
        transfer, offset = self.in_flight.pop(0)
        self.receive(self.client.deliver(Credit(transfer=transfer + 1, offset=offset), channel=Channel.BULK))


@pytest.fixture
def downloader(initialise: Callable[[FakeClient], Initialised]) -> Downloader:
    """A client of a broker with default settings."""
    broker = BrokerHarness(RoutingSettings())
    initialise(_joined(broker, "founder"))
    client = _joined(broker, "us-0")
    for data in DATA:
        assert isinstance(client.send(Upload(blob=blob_of(data)), data), Stored)
    return Downloader(client)


def _joined(broker: BrokerHarness, name: str) -> FakeClient:
    client = broker.client("worker", name)
    client.join()
    return client


def test_fetches_of_a_client_share_one_window_and_none_stalls(downloader: Downloader) -> None:
    for transfer in range(len(DATA)):
        downloader.fetch(transfer)
    assert sum(downloader.received.values()) <= FIRST_BYTES
    broker = downloader.client.broker
    moved_at = dict.fromkeys(downloader.received, broker.now)
    while downloader.in_flight:
        broker.now += 0.5  # as on a link of 1 Mbit/s
        moved_at[downloader.in_flight[0][0]] = broker.now
        downloader.take()
        assert len(downloader.in_flight) * PIECE_BYTES_MIN <= FIRST_BYTES + PIECE_BYTES_MIN
        unfinished = [transfer for transfer, num in downloader.received.items() if num < len(DATA[transfer])]
        assert all(broker.now - moved_at[transfer] < STALL_SECONDS / 2 for transfer in unfinished)
    assert list(downloader.received.values()) == [len(data) for data in DATA]


def test_equal_fetches_end_one_after_the_other(downloader: Downloader) -> None:
    for transfer in range(3):
        downloader.fetch(transfer)
    while downloader.received[0] < len(DATA[0]):
        downloader.client.broker.now += 0.15
        downloader.take()
    assert downloader.received[1] + downloader.received[2] <= FIRST_BYTES


def test_a_long_fetch_is_not_starved_by_short_ones_that_fill_the_link(downloader: Downloader) -> None:
    downloader.fetch(LONG)
    for transfer in range(LONG):
        downloader.fetch(transfer)
    num_short = 0
    while downloader.received[LONG] < len(DATA[LONG]):
        downloader.client.broker.now += 0.01
        transfer, offset = downloader.in_flight[0]
        downloader.take()
        if transfer != LONG and offset == len(DATA[transfer]):
            num_short += 1
            assert num_short <= 16 + LONG, "those that began after twice its size have passed it"
            downloader.fetch(transfer)
    assert num_short >= LONG, "short ones go first at the start"


def test_an_idle_fetch_blocks_others_only_until_it_expires(downloader: Downloader) -> None:
    downloader.fetch(0)
    downloader.fetch(1)
    downloader.in_flight.clear()
    assert downloader.received[1] == 0
    broker, before = downloader.client.broker, len(downloader.client.broker.sent)
    broker.advance(broker.settings.upload_idle_seconds + 1.0)
    assert not broker.sent[before:], "both fetches have expired"
    downloader.fetch(2)
    while downloader.in_flight:
        downloader.take()
    assert downloader.received[2] == len(DATA[2])


def test_a_repeated_fetch_releases_its_part_of_the_window(downloader: Downloader) -> None:
    downloader.fetch(0)
    downloader.fetch(1)
    downloader.in_flight.clear()
    downloader.fetch(0)
    assert downloader.received == {0: FIRST_BYTES // 2, 1: FIRST_BYTES // 2}
    while downloader.in_flight:
        downloader.take()
    assert (downloader.received[0], downloader.received[1]) == (len(DATA[0]), len(DATA[1]))


def test_a_fully_acknowledged_fetch_blocks_no_other(downloader: Downloader) -> None:
    downloader.fetch(0)
    assert downloader.received[0] < len(DATA[0])
    downloader.in_flight.clear()
    downloader.receive(downloader.client.deliver(Credit(transfer=1, offset=len(DATA[0])), channel=Channel.BULK))
    downloader.fetch(1)
    while downloader.in_flight:
        downloader.take()
    assert downloader.received[1] == len(DATA[1])
