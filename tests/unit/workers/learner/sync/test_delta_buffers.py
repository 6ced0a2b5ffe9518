"""In-place delta updates match the reference arithmetic bit for bit."""

import copy
import threading
from typing import Any

import pytest
import torch
from torch import nn

from isles.proto.codec.torch_codec import decode, encode
from isles.proto.errors import UnreachableError
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Accounting, ApplyRule, SyncSettings
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.delta_buffers import DeltaBuffers
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from support.wait import WAIT_SECONDS

RULES: tuple[ApplyRule, ...] = ("rebase", "overwrite", "blend", "hybrid")
OWN = ContributionId("us-0", 0, "aaaaaaaa", 1)


def make_flat(model: nn.Module) -> FlatModel:
    tensors = describe(model)
    return FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 1))


class DeltaHarness:
    """A learner's fragment, and a twin that follows the unchunked reference arithmetic."""

    def __init__(
        self,
        rule: ApplyRule = "rebase",
        accounting: Accounting = "exact",
        dtype: torch.dtype = torch.float32,
        codec: str = "step1.5",
    ) -> None:
        torch.manual_seed(1)
        model = nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7), nn.Linear(7, 2)).to(dtype)
        model.register_parameter("empty", nn.Parameter(torch.empty(0, dtype=dtype)))
        self.flat, self.twin = make_flat(model), make_flat(copy.deepcopy(model))
        self.count = self.flat.num_values[0]
        sync = SyncSettings(apply_rule=rule, accounting=accounting)
        self.deltas = DeltaBuffers(self.flat, sync)
        anchor = self.flat.gather(0) + 0.01 * torch.randn(self.count)
        self.deltas.open(0, anchor, version=3)
        self.reference: PendingDelta[torch.Tensor] = PendingDelta.under(sync, anchor.clone(), version=3)
        self.payload = encode(codec, 0.01 * torch.randn(self.count))

    def advance(self, version: int, *, is_own: bool = False) -> None:
        values = self.reference.anchor + 0.1 * torch.randn(self.count)
        merged = (OWN, self.payload) if is_own else (None, None)
        self.deltas.advance(0, version, values.clone(), *merged)
        self.reference.advance(version, values, decode(self.payload, num_values=self.count) if is_own else None)

    def follow(self, *, is_own: bool = False) -> None:
        self.deltas.follow(0, is_own=is_own)
        correction = self.reference.residual
        theta = self.reference.follow(self.twin.gather(0), is_own=is_own)
        if not self.reference.is_rebased(is_own=is_own):
            self.twin.scatter(0, theta)
        elif correction is not None:
            self.twin.subtract(0, self.twin.views(0, correction))

    def check(self) -> None:
        """Check that both hold the same bits."""
        assert torch.equal(self.flat.gather(0), self.twin.gather(0))
        check_equal(self.deltas.snapshots()[0], self.reference)


def check_equal(one: PendingDelta[torch.Tensor], other: PendingDelta[torch.Tensor]) -> None:
    assert one.version == other.version
    assert torch.equal(one.anchor, other.anchor)
    assert (one.residual is None) is (other.residual is None)
    assert one.residual is None or other.residual is None or torch.equal(one.residual, other.residual)


@pytest.fixture(autouse=True)
def short_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("isles.workers.learner.sync.delta_buffers.CHUNK_VALUES", 8)
    monkeypatch.setattr("isles.workers.learner.tensors.flat.BUCKET_VALUES", 1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("accounting", ["exact", "published"])
@pytest.mark.parametrize("rule", RULES)
def test_chunks_and_buckets_do_not_affect_the_result(
    rule: ApplyRule, accounting: Accounting, is_own: bool, dtype: torch.dtype
) -> None:
    harness = DeltaHarness(rule, accounting, dtype)
    for version in (4, 5, 6):
        harness.deltas.borrow(OWN)
        harness.deltas.release(OWN)
        harness.advance(version, is_own=is_own)
        harness.follow(is_own=is_own)
        harness.check()


@pytest.mark.parametrize("codec", ["fp32", "int4", "step1", "step2"])
def test_a_contribution_in_any_codec_is_subtracted(codec: str) -> None:
    harness = DeltaHarness(codec=codec)
    harness.deltas.borrow(OWN)
    harness.advance(4, is_own=True)
    harness.check()


def test_several_versions_are_followed_at_once() -> None:
    harness = DeltaHarness()
    harness.deltas.borrow(OWN)
    harness.advance(4)
    harness.advance(5, is_own=True)
    harness.advance(6)
    harness.follow(is_own=True)
    harness.follow()
    harness.check()


def test_a_contribution_is_subtracted_once_and_only_if_it_is_open() -> None:
    harness = DeltaHarness()
    harness.deltas.borrow(OWN)
    harness.advance(4, is_own=True)
    for version in (4, 5):  # the version again, for its row; and a newer one whose row still says "merged"
        values = harness.reference.anchor.clone()
        harness.deltas.advance(0, version, values, OWN, harness.payload)
        harness.reference.advance(version, values)
        harness.check()
    harness.deltas.borrow(OWN)
    harness.deltas.reset(0)
    harness.deltas.advance(0, 6, harness.reference.anchor, OWN, harness.payload)
    assert torch.equal(harness.deltas.snapshots()[0].contribution(harness.flat.gather(0)), torch.zeros(harness.count))


@pytest.mark.parametrize("rule", RULES)
def test_borrowed_delta_is_immutable(rule: ApplyRule) -> None:
    harness = DeltaHarness(rule)
    harness.advance(4)
    harness.follow(is_own=True)
    borrowed, kept = harness.deltas.borrow(OWN), harness.deltas.snapshots()[0]
    before = [copy.deepcopy(one) for one in (borrowed, kept)]
    for version in (5, 6):
        harness.advance(version, is_own=version == 6)
        harness.follow(is_own=True)
        harness.deltas.release(OWN)
    for one, other in zip((borrowed, kept), before, strict=True):
        check_equal(one, other)
    harness.check()


def test_a_pending_version_reuses_the_old_anchors_memory() -> None:
    harness = DeltaHarness()
    older = harness.deltas.held[0].values
    harness.deltas.borrow(OWN)
    harness.deltas.release(OWN)
    harness.advance(4, is_own=True)
    (reference,) = harness.deltas.snapshots().values()
    assert reference.residual is older


def test_following_a_version_allocates_nothing() -> None:
    harness = DeltaHarness()
    harness.advance(4)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as seen:
        harness.deltas.follow(0, is_own=False)
    assert sum(max(0, event.self_cpu_memory_usage) for event in seen.key_averages()) == 0


def test_a_reset_adopts_the_first_version() -> None:
    harness = DeltaHarness("blend")
    deltas = DeltaBuffers(harness.flat, SyncSettings(apply_rule="blend"))
    values = torch.ones(harness.count)
    deltas.advance(0, 9, values, None, None)
    deltas.reset(0)
    assert torch.equal(harness.flat.gather(0), values)
    assert deltas.held[0].version == 9


def test_buffers_are_always_rebased() -> None:
    harness = DeltaHarness("blend")
    deltas = DeltaBuffers(harness.flat, SyncSettings(apply_rule="blend"))
    for fragment, count in enumerate(harness.flat.num_values):
        deltas.advance(fragment, 1, torch.ones(count), None, None)
    assert [one.rule for one in deltas.snapshots().values()] == ["blend", "rebase"]


def test_a_failed_update_marks_the_state_inconsistent(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = DeltaHarness()

    def fail(*_: Any, **__: Any) -> None:
        raise MemoryError

    monkeypatch.setattr("isles.workers.learner.sync.delta_buffers.add_decoded", fail)
    harness.deltas.borrow(OWN)
    with pytest.raises(MemoryError):
        harness.advance(4, is_own=True)
    assert harness.deltas.is_inconsistent


def test_a_held_lock_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("isles.workers.learner.sync.delta_buffers.WAIT_SECONDS", 0.01)
    harness = DeltaHarness()
    has_begun, may_end = threading.Event(), threading.Event()

    def hold() -> None:
        with harness.deltas._locks[0]:
            has_begun.set()
            may_end.wait(WAIT_SECONDS)

    thread = threading.Thread(target=hold)
    thread.start()
    assert has_begun.wait(WAIT_SECONDS)
    with pytest.raises(UnreachableError, match=r"fragment 0 within 0\.01 s"):
        harness.deltas.follow(0, is_own=False)
    may_end.set()
    thread.join(WAIT_SECONDS)
    harness.deltas.follow(0, is_own=False)


@pytest.mark.parametrize("is_own", [False, True])
def test_rebase_makes_no_copy_of_the_live_parameters(monkeypatch: pytest.MonkeyPatch, is_own: bool) -> None:
    harness = DeltaHarness()
    harness.deltas.borrow(OWN)
    harness.advance(4, is_own=is_own)
    with monkeypatch.context() as patch:
        patch.setattr(harness.flat, "gather_bucket", lambda *_: pytest.fail("the live parameters were read"))
        harness.follow(is_own=is_own)
    harness.check()
