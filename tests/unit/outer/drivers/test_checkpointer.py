"""Tests for checkpoint scheduling and failure handling."""

from typing import Any

import numpy as np
import pytest

from isles.outer.drivers.checkpointer import Checkpointer
from isles.outer.drivers.compute import CachedState
from isles.outer.drivers.context import SharedResources
from isles.outer.drivers.state_cache import StateCache
from isles.outer.merge.nesterov import FragmentState
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.rounds.recovery import StatePoint
from isles.proto.codec import decode
from isles.proto.messages import Checkpoint, Done, Error, Fenced, Message, Stored, Upload
from isles.proto.observability.logs import ListLogger
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings

BACKEND = NumpyBackend([TensorSlice("a", 0, 4, (4,))], SyncSettings())
STORED = Stored(digest="0" * 64)
REFUSAL = Error(code="internal", text="disk")


class CheckpointHarness:
    """A checkpointer and the head that it sees."""

    def __init__(self, context: Any, resources: SharedResources) -> None:
        self.context, self.resources = context, resources
        self.logger = ListLogger()
        self.num_ended = 0
        self.held: CachedState | None = None
        self.checkpointer = self.make()

    def make(self, versions_max: int = 4, **options: Any) -> Checkpointer:
        return Checkpointer(
            0,
            self.context,
            self.resources,
            BACKEND,
            self.logger,
            versions_max=versions_max,
            bytes_max=100,
            head=lambda: self.held,
            then=self.count,
            **options,
        )

    def count(self) -> None:
        self.num_ended += 1

    def commit(self, version: int, payload_bytes: int = 1, *, has_momentum: bool = True) -> None:
        vectors = [np.full(4, version + part, np.float32) for part in (0.0, 0.25, 0.5)]
        state = FragmentState(vectors[0], vectors[1] if has_momentum else None, vectors[2])
        old, self.held = (
            self.held,
            CachedState(StatePoint(version, "1" * 64, "2" * 64), self.resources.states.put(state)),
        )
        if old is not None:
            self.resources.states.drop(old.slot)
        self.checkpointer.count({version: payload_bytes})

    @property
    def bytes_held(self) -> int:
        assert isinstance(self.resources.states, StateCache)
        return self.resources.states.bytes_in_memory

    def payload(self) -> bytes:
        [payload] = [payload for message, _, payload in self.context.asked if isinstance(message, Upload)]
        assert payload is not None
        return payload


@pytest.fixture
def harness(context: Any, resources: SharedResources) -> CheckpointHarness:
    harness = CheckpointHarness(context, resources)
    harness.checkpointer.learn(2)
    harness.commit(3)
    return harness


def test_the_version_limit_makes_a_checkpoint_due(harness: CheckpointHarness) -> None:
    harness.commit(5)
    assert not harness.checkpointer.is_due
    harness.commit(6)
    assert harness.checkpointer.is_due


def test_the_byte_limit_makes_a_checkpoint_due(harness: CheckpointHarness) -> None:
    harness.commit(4, 98)
    assert not harness.checkpointer.is_due
    harness.commit(5, 1)
    assert harness.checkpointer.is_due
    harness.checkpointer.learn(4)
    assert not harness.checkpointer.is_due
    assert harness.checkpointer.is_behind


def test_nothing_is_due_before_the_first_listing(context: Any, resources: SharedResources) -> None:
    harness = CheckpointHarness(context, resources)
    harness.commit(100, 10**6)
    assert not harness.checkpointer.is_due
    assert not harness.checkpointer.is_behind


def test_parts_are_uploaded_in_turn_and_then_confirmed(harness: CheckpointHarness) -> None:
    harness.checkpointer.begin(7)
    for value in (3.0, 3.25, 3.5):
        assert decode(harness.payload(), num_values=4).tolist() == [value] * 4
        harness.context.answer(Upload, STORED)
    message = harness.context.answer(Checkpoint, Done())
    assert (message.epoch, message.version, harness.checkpointer.version, harness.num_ended) == (7, 3, 3, 1)
    assert len({message.parameters.digest, message.momentum.digest, message.remainder.digest}) == 3
    assert not harness.checkpointer.is_busy


def test_absent_momentum_is_omitted(harness: CheckpointHarness) -> None:
    harness.commit(4, has_momentum=False)
    harness.checkpointer.begin(7)
    for _ in range(2):
        harness.context.answer(Upload, STORED)
    message = harness.context.answer(Checkpoint, Done())
    assert message.momentum is None
    assert message.remainder is not None


def test_a_checkpoint_finishes_its_version_while_the_head_advances(harness: CheckpointHarness) -> None:
    harness.checkpointer.begin(7)
    harness.context.answer(Upload, STORED)
    harness.commit(4)
    assert decode(harness.payload(), num_values=4).tolist() == [3.25] * 4
    assert harness.bytes_held == 2 * 48
    for _ in range(2):
        harness.context.answer(Upload, STORED)
    assert harness.context.answer(Checkpoint, Done()).version == 3
    assert harness.bytes_held == 48


def test_one_checkpoint_runs_at_a_time(harness: CheckpointHarness) -> None:
    harness.checkpointer.begin(7)
    harness.checkpointer.begin(7)
    other = harness.make()
    other.begin(7)
    assert harness.context.asks(Upload) == 1
    harness.checkpointer.drop()
    assert harness.context.asks(Upload) == 2


def test_a_queued_checkpoint_takes_the_newest_head(harness: CheckpointHarness) -> None:
    other = harness.make()
    other.begin(7)
    harness.checkpointer.begin(7)
    harness.commit(4)
    other.drop()
    harness.context.asked.pop(0)
    assert decode(harness.payload(), num_values=4).tolist() == [4.0] * 4


@pytest.mark.parametrize("num_stored", range(4))
def test_a_dropped_checkpoint_stops_at_any_stage(num_stored: int, harness: CheckpointHarness) -> None:
    harness.checkpointer.begin(7)
    for _ in range(num_stored):
        harness.context.answer(Upload, STORED)
    harness.checkpointer.drop()
    last = Checkpoint if num_stored == 3 else Upload
    harness.context.answer(last, Done() if num_stored == 3 else STORED)
    assert harness.context.asked == []
    assert (harness.checkpointer.version, harness.num_ended) == (2, 0)
    assert harness.resources.checkpoints.num_started == 0
    assert harness.bytes_held == 48


@pytest.mark.parametrize(
    ("num_stored", "answer"),
    [(0, REFUSAL), (0, Fenced(epoch=9)), (0, Done()), (3, REFUSAL), (3, Fenced(epoch=9)), (3, STORED)],
)
def test_a_failed_checkpoint_can_be_retried(num_stored: int, answer: Message, harness: CheckpointHarness) -> None:
    asked = Checkpoint if num_stored == 3 else Upload
    harness.checkpointer.begin(7)
    for _ in range(num_stored):
        harness.context.answer(Upload, STORED)
    harness.context.answer(asked, answer)
    assert not harness.checkpointer.is_busy
    assert harness.logger.events() == ([] if isinstance(answer, Fenced) else ["message.refused"])
    assert harness.bytes_held == 48
    harness.checkpointer.begin(7)
    assert harness.context.asks(Upload) == 1


def test_a_checkpoint_without_a_cached_state_is_abandoned(harness: CheckpointHarness) -> None:
    harness.held = None
    harness.checkpointer.begin(7)
    assert not harness.checkpointer.is_busy
    assert harness.resources.checkpoints.num_started == 0


@pytest.mark.parametrize(
    ("merge_seconds", "checkpoint_seconds", "interval"), [(10, 1, 4), (10, 65, 7), (10, 900, 16), (0.1, 0.01, 16)]
)
def test_a_checkpoint_is_due_once_a_replay_would_cost_more(
    context, resources, merge_seconds, checkpoint_seconds, interval
):
    harness = CheckpointHarness(context, SharedResources(resources.states, resources.payloads, now=context.now))
    checkpointer = harness.checkpointer = harness.make(16, replay_seconds_min=5)
    harness.commit(1)
    checkpointer.begin(7)
    context.clock.advance(checkpoint_seconds)
    for _ in range(3):
        context.answer(Upload, STORED)
    context.answer(Checkpoint, Done())
    for count in range(1, interval + 1):
        assert not checkpointer.is_due
        harness.commit(1 + count)
        checkpointer.time_merge(1000 if count == 2 else merge_seconds)
    assert checkpointer.is_due
