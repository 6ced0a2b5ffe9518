"""Checkpoints captured between receiving a version and applying it."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from isles.proto.codec.torch_codec import HOST
from isles.proto.messages import Head, Row
from isles.proto.observability.logs import SilentLogger
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import ApplyRule, SyncSettings
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.checkpoint import Checkpoint, read_checkpoint, write_checkpoint
from isles.workers.learner.comm.queues import Mailbox
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.sync.costs import CostMeter
from isles.workers.learner.sync.events import Boundary, StepReport, VersionArrived, Welcomed
from isles.workers.learner.sync.parts import Parts, Quantised
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe

INTERVAL_STEPS = 4


class OnePayload:
    """A comm thread that encodes submitted deltas and sends nothing."""

    def __init__(self, payloads: dict[ContributionId, bytes]) -> None:
        self.mailbox = Mailbox()
        self.costs = CostMeter([1], shares_cpu=True)
        self.payloads = payloads
        self.shards = {}
        self.watch = Mock(updated=lambda _: None)

    def codec_of(self, fragment):
        return "int8"

    def contribute(self, taken: Quantised) -> None:
        self.payloads[taken.take.id] = taken.encode()[0].payload

    def fetch_version(self, fragment: int) -> None: ...
    def drop_payload(self, closed: ContributionId) -> None: ...


class Incarnation:
    """One incarnation of a learner, without its threads."""

    def __init__(self, rule: ApplyRule, incarnation: str, kept: Checkpoint | None = None) -> None:
        torch.manual_seed(3)
        self.model = nn.Linear(6, 5)
        tensors = describe(self.model)
        self.manifest = Manifest.build(tensors.specs, tensors.aliases, 1)
        self.flat = FlatModel(tensors, self.manifest)
        sync = SyncSettings(num_fragments=1, interval_steps=INTERVAL_STEPS, apply_rule=rule)
        self.machine = SyncStateMachine(
            sync,
            "us-0",
            incarnation,
            restored=None if kept is None else kept.books,
            anchor_versions={} if kept is None else kept.anchor_versions,
            num_steps=0 if kept is None else kept.num_steps,
        )
        optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        options = Mock(optimizers=[optimizer], clock=ManualClock(), hello=Mock(incarnation=incarnation))
        parts = Parts.alone(self.flat, sync, HOST)
        self.executor = SyncExecutor(options, self.machine, self.flat, tensors, parts, lambda: False, SilentLogger())
        comm_thread: Any = OnePayload({} if kept is None else dict(kept.payloads))
        self.executor.comm_thread = comm_thread
        self.payloads = comm_thread.payloads

    def welcome(self, version: int, row: Row | None = None) -> None:
        self.executor.dispatch(Welcomed([Head(fragment=0, version=version)], [] if row is None else [row]))

    def receive_version(self, version: int, row: Row | None = None) -> None:
        """Report a version that the comm thread has received."""
        self.executor.dispatch(VersionArrived(0, version, row, tokens_total=version))
        self.executor.dispatch(Boundary())

    def step(self) -> None:
        with torch.no_grad():
            self.model.weight += 0.01 * torch.randn(5, 6)
        self.executor.take_step(StepReport(10, 1.0))

    def capture_checkpoint(self) -> Checkpoint:
        self.executor._encoding.clear()
        record = Mock(run="toy", manifest_digest=self.manifest.digest)
        checkpoint = self.executor.capture_checkpoint(record, "", 0, is_last=False)
        assert checkpoint is not None
        return checkpoint


@pytest.mark.parametrize("rule", ["rebase", "overwrite", "blend", "hybrid"])
def test_a_restarted_learner_matches_an_uninterrupted_one(rule: ApplyRule, tmp_path: Path) -> None:
    original = Incarnation(rule, "aaaaaaaa")
    first = original.flat.gather(0)
    original.executor.deltas.advance(0, 0, first.clone(), None, None)
    original.welcome(0)
    original.receive_version(0)
    while not original.payloads:
        original.step()
    original.step()
    ((own, payload),) = original.payloads.items()
    row = Row(id=own, state="merged", settled_in=1)
    original.executor.deltas.advance(0, 1, first + 0.01, own, payload)
    assert original.machine.versions == {0: 0}

    write_checkpoint(tmp_path, original.capture_checkpoint())
    kept = read_checkpoint(
        tmp_path, learner="us-0", run="toy", manifest_digest=original.manifest.digest, log=SilentLogger()
    )
    assert kept is not None
    again = Incarnation(rule, "bbbbbbbb", kept)
    again.welcome(1, row)
    again.executor.restore(kept)
    again.executor.deltas.advance(
        0, 1, first + 0.01, own, payload
    )  # the comm thread receives the version again, for its row

    for one in (original, again):
        one.receive_version(1, row)
        assert (one.machine.versions, one.machine.fragments[0].open, one.machine.fragments[0].tokens) == (
            {0: 1},
            None,
            10,
        )
    assert torch.equal(original.flat.gather(0), again.flat.gather(0))
    owed = [one.executor.deltas.snapshots()[0].contribution(one.flat.gather(0)) for one in (original, again)]
    assert torch.equal(*owed)
    assert 0 < float(owed[0].abs().max()) < 0.1, "the work since the contribution, and its quantisation error"


def test_the_time_that_the_woken_thread_takes_is_not_counted_twice(monkeypatch) -> None:
    learner = Incarnation("rebase", "aaaaaaaa")
    executor, clock = learner.executor, learner.executor.timeline._clock
    executor.deltas.advance(0, 0, learner.flat.gather(0), None, None)
    learner.welcome(0)
    learner.receive_version(0)
    monkeypatch.setattr(executor, "check_model", lambda: clock.advance(1.0))
    monkeypatch.setattr(executor.comm_thread, "contribute", lambda _: clock.advance(10.0))
    executor.comm_thread.costs = CostMeter([1], shares_cpu=True)
    for _ in range(INTERVAL_STEPS):
        learner.step()
    assert executor.comm_thread.costs.report().cycle_seconds == 1.0
