"""Factors and masks on a GPU."""

import math

import pytest
from unit.workers.learner.sync.test_directions import *  # noqa: F403 - they run here too
from unit.workers.learner.sync.test_directions import SHAPE, Table

from isles.proto.codec.factors import read_factors


@pytest.fixture
def device():
    return "cuda"


def test_factors_cross_in_int8_and_never_wait(emulator):
    table, size = Table("cuda", has_room=True), math.prod(SHAPE)
    table.round()
    worker = table.worker
    table.weight.add_(table.dominant.cuda() + table.draw(*SHAPE).cuda())
    with emulator.counting() as counts:
        taken = worker.take(0)
        payload = worker.encode(taken).payload
        worker.receive(0, [worker.update(0)], taken.take.id, payload)
        worker.deltas.follow(0, is_own=True)
    assert read_factors(payload, 7 + size)[0]
    levels, factors = 1 / 3, 3 * sum(SHAPE) / size
    assert counts["sync"] == 0
    assert counts["bytes download"] / size == pytest.approx(levels + factors, abs=0.03)
    assert counts["bytes upload"] / size == pytest.approx(2 * levels + factors, abs=0.03)
