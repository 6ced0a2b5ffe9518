"""The congestion window on simulated links."""

import heapq
import random
from collections import deque
from dataclasses import dataclass, field

import pytest

from isles.brokers.base.limits import RoutingSettings
from isles.proto.client.window import LARGE_BYTES, LEAST_BYTES, LOSS_SECONDS_MAX, QUEUE_SECONDS, Piece, Window

MEGABIT = 125_000.0
"""Bytes a second."""
CREDIT_BYTES = 8 << 20


@dataclass
class Sender:
    """A sender that always has data."""

    window: Window = field(default_factory=Window)
    in_flight: int = 0
    num_taken: int = 0
    pieces: deque[Piece] = field(default_factory=deque)


@dataclass
class Link:
    """A link shared by several senders. Chunks pass in order, and are acknowledged after a round trip."""

    bytes_per_second: float
    round_trip_seconds: float
    num_senders: int = 1
    credit_bytes: int = CREDIT_BYTES
    loss_fraction: float = 0.0
    now: float = 0.0
    free_at: float = 0.0
    queues: list[tuple[float, float]] = field(default_factory=list)
    """When a piece came to the link, and how long it waited there."""

    def __post_init__(self) -> None:
        self.senders = [Sender() for _ in range(self.num_senders)]
        self._rng, self._answered_at = random.Random(1), 0.0
        self._answers: list[tuple[float, int]] = []
        for number in range(self.num_senders):
            self._send(number)

    def _send(self, number: int) -> None:
        sender = self.senders[number]
        while sender.in_flight < self.credit_bytes and sender.window.room(sender.in_flight):
            size = min(1 << 20, sender.window.piece_bytes)
            sender.in_flight += size
            sender.pieces.append(Piece(0, size, self.now, sender.in_flight))
            begin = max(self.now, self.free_at)
            self.queues.append((self.now, begin - self.now))
            self.free_at = begin + size / self.bytes_per_second
            answered_at = self.free_at + self._num_tries(size) * self.round_trip_seconds
            self._answered_at = max(self._answered_at, answered_at)  # TCP delivers in order
            heapq.heappush(self._answers, (self._answered_at, number))

    def _num_tries(self, size: int) -> int:
        """Return how often the unluckiest packet of a chunk is sent."""
        num_tries, num_packets = 1, size // 1448 if self.loss_fraction else 0
        while num_packets := sum(self._rng.random() < self.loss_fraction for _ in range(num_packets)):
            num_tries += 1
        return num_tries

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self._answers[0][0] < until:
            self.now, number = heapq.heappop(self._answers)
            sender = self.senders[number]
            piece = sender.pieces.popleft()
            sender.in_flight -= piece.num_bytes
            sender.num_taken += piece.num_bytes
            sender.window.take(piece, self.now, self.now)
            self._send(number)
        self.now = until

    def utilisation(self, seconds: float) -> float:
        """Run for `seconds`, and return the link's utilisation."""
        before = sum(sender.num_taken for sender in self.senders)
        self.run(seconds)
        taken = sum(sender.num_taken for sender in self.senders) - before
        return taken / (self.bytes_per_second * seconds)

    def longest_queue(self, since: float) -> float:
        return max(seconds for at, seconds in self.queues if at >= since)


@pytest.mark.parametrize("round_trip", [0.001, 0.02, 0.08, 0.3, 0.6])
@pytest.mark.parametrize("rate", [5.0, 20.0, 100.0])
def test_a_link_is_saturated_with_a_short_queue(rate: float, round_trip: float) -> None:
    link = Link(rate * MEGABIT, round_trip)
    link.run(10.0)
    assert link.utilisation(120.0) > 0.9
    least = LEAST_BYTES / link.bytes_per_second
    # After an idle period, a whole window reaches the link at once.
    assert link.longest_queue(10.0) < round_trip + max(QUEUE_SECONDS, least) + 0.1


@pytest.mark.parametrize("num_senders", [2, 4, 8])
def test_senders_share_a_link_fairly(num_senders: int) -> None:
    link = Link(20 * MEGABIT, 0.08, num_senders)
    link.run(60.0)
    before = [sender.num_taken for sender in link.senders]
    assert link.utilisation(300.0) > 0.97
    parts = [sender.num_taken - old for sender, old in zip(link.senders, before, strict=True)]
    assert min(parts) > 0.4 * max(parts)
    assert link.longest_queue(60.0) < num_senders * QUEUE_SECONDS + 0.1


def test_credit_limits_a_fast_link() -> None:
    link = Link(8000 * MEGABIT, 0.001)
    link.run(1.0)
    [sender] = link.senders
    assert sender.window.num_bytes >= CREDIT_BYTES
    assert sender.window.piece_bytes >= 1 << 20


@pytest.mark.parametrize("rate", [2000, 5000])
def test_the_default_credit_fills_the_long_fast_links_of_four_sites(rate: int) -> None:
    link = Link(rate * MEGABIT, 0.08, credit_bytes=RoutingSettings().credit_bytes(4))
    link.run(2.0)
    assert link.utilisation(40.0) > 0.97


def test_more_credit_changes_nothing_on_a_slow_link() -> None:
    small, large = (Link(20 * MEGABIT, 0.08, credit_bytes=credit) for credit in (CREDIT_BYTES, 1 << 30))
    small.run(60.0)
    large.run(60.0)
    assert small.queues == large.queues


def test_a_short_fast_link_leaves_a_large_credit_unused() -> None:
    link = Link(8000 * MEGABIT, 0.001, credit_bytes=1 << 30)
    link.run(2.0)
    assert link.senders[0].in_flight < 1.2 * LARGE_BYTES


def test_the_queue_shrinks_after_the_link_slows_down() -> None:
    link = Link(1000 * MEGABIT, 0.02)
    link.run(5.0)
    link.bytes_per_second = 20 * MEGABIT
    link.run(20.0)
    link.utilisation(20.0)
    assert link.longest_queue(25.0) < 2 * QUEUE_SECONDS


def test_the_link_is_saturated_again_after_the_round_trip_grows() -> None:
    link = Link(20 * MEGABIT, 0.01)
    link.run(30.0)
    link.round_trip_seconds = 0.4
    link.run(90.0)
    assert link.utilisation(60.0) > 0.9


def test_small_chunks_do_not_grow_the_window() -> None:
    window, now = Window(), 0.0
    for _ in range(1000):
        window.take(Piece(1000, 1000, now, 1000), now + 0.01)
        now += 1.0
    assert window.num_bytes < 1 << 20


@pytest.mark.parametrize("loss", [0.001, 0.01, 0.03])
@pytest.mark.parametrize(("rate", "round_trip"), [(100, 0.15), (100, 0.05), (20, 0.3), (5, 0.15)])
def test_retransmissions_are_not_taken_for_a_queue(rate, round_trip, loss):
    link = Link(rate * MEGABIT, round_trip, credit_bytes=64 << 20, loss_fraction=loss)
    link.run(10.0)
    assert link.utilisation(40.0) > 0.8


@pytest.mark.parametrize("rate", [0.5, 2, 20])
def test_heartbeats_pass_a_slow_lossy_link_with_a_deep_queue(rate):
    link = Link(rate * MEGABIT, 0.6, loss_fraction=0.01)
    link.run(300.0)
    assert link.longest_queue(30.0) < 0.6 + QUEUE_SECONDS + LOSS_SECONDS_MAX + 2 * LEAST_BYTES / link.bytes_per_second


def test_the_queue_is_short_again_after_the_losses_end():
    link = Link(20 * MEGABIT, 0.15, loss_fraction=0.01)
    link.run(30.0)
    link.loss_fraction = 0.0
    link.run(90.0)
    assert link.longest_queue(70.0) < 0.15 + 2 * QUEUE_SECONDS


def test_the_bursts_of_a_crowded_link_are_not_taken_for_loss():
    link = Link(200 * MEGABIT, 0.08, num_senders=32)
    link.run(100.0)
    assert link.longest_queue(30.0) < 0.6


@pytest.mark.parametrize(
    ("arrivals", "is_lossy"), [((7.0, 7.4, 7.4), True), ((7.0, 7.1, 7.2), False), ((0, 0, 0), False)]
)
def test_acknowledgements_that_bunch_up_on_their_way_back_are_no_sign_of_loss(arrivals, is_lossy):
    window = Window()
    for now, arrived_at in zip((0.2, 0.6, 0.6), arrivals, strict=True):
        before = window.num_bytes
        window.take(Piece(0, 64 << 10, 0.0, 256 << 10), now, arrived_at)
    assert (window.num_bytes >= before) is is_lossy
