"""Tests for payload prefetching."""

import random
from typing import Any

import numpy as np
import pytest

from isles.outer.drivers.context import Unavailable
from isles.outer.drivers.prefetch import AHEAD_MAX, AT_ONCE_MAX, PayloadPrefetcher, PrefetchFailure
from isles.outer.merge.numpy_backend import DeltaDecoder
from isles.outer.merge.rules import Vector
from isles.outer.screening.payload_cache import Payload
from isles.proto.codec import encode
from isles.proto.messages import BlobRef


class RecordingAccumulator:
    """An accumulator that records the first value of each delta, and the size of each batch."""

    def __init__(self) -> None:
        self.added: list[float] = []
        self.at_once: list[int] = []

    def add(self, *deltas: Vector) -> None:
        self.added += [float(delta[0]) for delta in deltas]
        self.at_once.append(len(deltas))

    def result(self) -> Vector:
        raise NotImplementedError


class PrefetchHarness:
    """A prefetcher of some payloads, and its results. All values of payload n are n + 1."""

    def __init__(self, context: Any, num: int, cached: tuple[int, ...] = ()) -> None:
        self.context = context
        self.accumulator = RecordingAccumulator()
        self.ended: list[PrefetchFailure | None] = []
        self.payloads = [encode("fp32", np.full(4, n + 1, np.float32)) for n in range(num)]
        self.decoder = DeltaDecoder(self.accumulator, 4)
        self.prefetcher = PayloadPrefetcher(
            self.decoder,
            [BlobRef(digest=f"{n:064x}", size_bytes=len(self.payloads[n])) for n in range(num)],
            context,
            bytes_max=1000,
            find=lambda index: self.payloads[index] if index in cached else None,
            then=self.ended.append,
        )
        self.prefetcher.start()

    def deliver(self, index: int, found: Payload | Unavailable | None = None) -> None:
        self.context.deliver(self.payloads[index] if found is None else found, f"{index:064x}")

    @property
    def fetching(self) -> list[int]:
        return [int(blob.digest, 16) for blob, _ in self.context.fetched]


@pytest.mark.parametrize("seed", range(30))
def test_payloads_are_added_in_order_with_bounded_prefetch(seed: int, context: Any) -> None:
    rng = random.Random(seed)
    num = rng.randint(1, 12)
    cached = tuple(index for index in range(num) if rng.random() < 0.3)
    harness = PrefetchHarness(context, num, cached)
    while harness.fetching:
        assert len(harness.fetching) <= 1 + AHEAD_MAX
        harness.deliver(rng.choice(harness.fetching))
    assert harness.accumulator.added == [n + 1 for n in range(num)]
    assert max(harness.accumulator.at_once) <= AT_ONCE_MAX
    assert len(harness.decoder.take_memory()) == max(harness.accumulator.at_once)
    assert harness.ended == [None]


@pytest.mark.long
def test_many_cached_payloads_need_no_recursion(context: Any) -> None:
    harness = PrefetchHarness(context, 3000, tuple(range(3000)))
    assert len(harness.accumulator.added) == 3000
    assert len(harness.ended) == 1


@pytest.mark.parametrize(("code", "is_lost"), [("not-found", True), ("damaged", True), ("internal", False)])
def test_an_unavailable_payload_fails_and_reports_whether_it_is_lost(code: str, is_lost: bool, context: Any) -> None:
    harness = PrefetchHarness(context, 4)
    harness.deliver(1, Unavailable(code, "said the broker"))
    assert harness.ended == [PrefetchFailure(1, "its payload is unavailable: said the broker", is_lost)]
    harness.deliver(0)
    assert harness.accumulator.added == []


def test_an_unreadable_payload_fails(context: Any) -> None:
    harness = PrefetchHarness(context, 2)
    harness.deliver(0, encode("fp32", np.ones(5, np.float32)))
    [failure] = harness.ended
    assert isinstance(failure, PrefetchFailure)
    assert (failure.index, failure.is_lost, failure.is_unreadable) == (0, True, True)


def test_the_unreadable_payload_of_a_batch_is_named(context: Any) -> None:
    harness = PrefetchHarness(context, 4)
    harness.deliver(2, encode("fp32", np.ones(5, np.float32)))
    harness.deliver(1)
    harness.deliver(0)
    [failure] = harness.ended
    assert isinstance(failure, PrefetchFailure)
    assert failure.index == 2
    assert harness.accumulator.added == [1.0, 2.0]


def test_payloads_that_arrive_early_are_batched(context: Any) -> None:
    harness = PrefetchHarness(context, 3)
    harness.deliver(1)
    harness.deliver(2)
    assert harness.accumulator.at_once == []
    harness.deliver(0)
    assert harness.accumulator.at_once == [2, 1]


def test_memory_is_handed_over_once(context: Any) -> None:
    harness = PrefetchHarness(context, 2, (0, 1))
    assert [vector.size for vector in harness.decoder.take_memory()] == [4] * max(harness.accumulator.at_once)
    assert harness.decoder.take_memory() == []


def test_cancel_suppresses_callbacks(context: Any) -> None:
    harness = PrefetchHarness(context, 2)
    harness.prefetcher.cancel()
    harness.deliver(0)
    harness.deliver(1, Unavailable("damaged", "said the broker"))
    assert harness.accumulator.added == []
    assert harness.ended == []
