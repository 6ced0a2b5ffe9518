"""In-place delta updates match the reference arithmetic bit for bit."""

from __future__ import annotations

import copy
import threading
from typing import Any

import pytest
import torch
from torch import nn

from isles.proto.codec.torch_codec import decode, encode
from isles.proto.errors import UnreachableError
from isles.proto.ids import ContributionId
from isles.proto.manifest import Manifest
from isles.proto.run_record import ApplyRule, Books, SyncSettings
from isles.workers.sync.delta import PendingDelta, Subtract
from isles.workers.sync.delta_buffers import DeltaBuffers
from isles.workers.tensors.flat import FlatModel
from isles.workers.tensors.inspection import describe

RULES: tuple[ApplyRule, ...] = ("rebase", "overwrite", "blend", "hybrid")
OWN = ContributionId("us-0", 0, "aaaaaaaa", 1)
PATIENCE_SECONDS = 20.0


def make_flat(model: nn.Module) -> FlatModel:
    tensors = describe(model)
    return FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 1))


class World:
    """A learner's fragment, and a twin of it for which the arithmetic is done at once and as a whole."""

    def __init__(
        self,
        rule: ApplyRule = "rebase",
        books: Books = "exact",
        dtype: torch.dtype = torch.float32,
        codec: str = "step1.5",
    ) -> None:
        torch.manual_seed(1)
        model = nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7), nn.Linear(7, 2)).to(dtype)
        model.register_parameter("empty", nn.Parameter(torch.empty(0, dtype=dtype)))
        self.flat, self.twin = make_flat(model), make_flat(copy.deepcopy(model))
        self.count = self.flat.num_values[0]
        sync = SyncSettings(apply_rule=rule, books=books)
        self.accounts = DeltaBuffers(self.flat, sync)
        anchor = self.flat.gather(0) + 0.01 * torch.randn(self.count)
        self.accounts.open(0, anchor, version=3)
        self.account: PendingDelta[torch.Tensor] = PendingDelta.under(sync, anchor.clone(), version=3)
        self.payload = encode(codec, 0.01 * torch.randn(self.count))

    def advance(self, version: int, *, is_own: bool = False) -> None:
        values = self.account.anchor + 0.1 * torch.randn(self.count)
        merged = (OWN, self.payload) if is_own else (None, None)
        self.accounts.advance(0, version, values.clone(), *merged)
        self.account.advance(version, values, decode(self.payload, num_values=self.count) if is_own else None)

    def follow(self, *, is_own: bool = False) -> None:
        self.accounts.follow(0, is_own=is_own)
        theta = self.twin.gather(0)
        change = self.account.follow(lambda: theta, is_own=is_own)
        if isinstance(change, Subtract):
            self.twin.subtract(0, self.twin.views(0, change.correction))
        elif change is not None:
            self.twin.scatter(0, change.values)

    def check(self) -> None:
        """Both hold the same bits."""
        assert torch.equal(self.flat.gather(0), self.twin.gather(0))
        check_equal(self.accounts.snapshots()[0], self.account)


def check_equal(one: PendingDelta[torch.Tensor], other: PendingDelta[torch.Tensor]) -> None:
    assert one.version == other.version
    assert torch.equal(one.anchor, other.anchor)
    assert (one.residual is None) is (other.residual is None)
    assert one.residual is None or other.residual is None or torch.equal(one.residual, other.residual)


@pytest.fixture(autouse=True)
def short_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("isles.workers.sync.delta_buffers.CHUNK_VALUES", 8)
    monkeypatch.setattr("isles.workers.tensors.flat.BUCKET_VALUES", 1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("books", ["exact", "published"])
@pytest.mark.parametrize("rule", RULES)
def test_chunks_and_pieces_leave_no_trace(rule: ApplyRule, books: Books, is_own: bool, dtype: torch.dtype) -> None:
    world = World(rule, books, dtype)
    for version in (4, 5, 6):
        world.accounts.borrow(OWN)
        world.accounts.release(OWN)
        world.advance(version, is_own=is_own)
        world.follow(is_own=is_own)
        world.check()


@pytest.mark.parametrize("codec", ["fp32", "int4", "step1", "step2"])
def test_a_contribution_in_any_codec_is_subtracted(codec: str) -> None:
    world = World(codec=codec)
    world.accounts.borrow(OWN)
    world.advance(4, is_own=True)
    world.check()


def test_versions_that_come_before_the_parameters_may_change_are_followed_at_once() -> None:
    world = World()
    world.accounts.borrow(OWN)
    world.advance(4)
    world.advance(5, is_own=True)
    world.advance(6)
    world.follow(is_own=True)
    world.follow()
    world.check()


def test_a_contribution_is_subtracted_once_and_only_if_it_is_open() -> None:
    world = World()
    world.accounts.borrow(OWN)
    world.advance(4, is_own=True)
    for version in (4, 5):  # the version again, for its row; and a newer one whose row still says "merged"
        values = world.account.anchor.clone()
        world.accounts.advance(0, version, values, OWN, world.payload)
        world.account.advance(version, values)
        world.check()
    world.accounts.borrow(OWN)
    world.accounts.reset(0)
    world.accounts.advance(0, 6, world.account.anchor, OWN, world.payload)
    assert torch.equal(world.accounts.snapshots()[0].contribution(world.flat.gather(0)), torch.zeros(world.count))


@pytest.mark.parametrize("rule", RULES)
def test_what_was_lent_never_changes(rule: ApplyRule) -> None:
    world = World(rule)
    world.advance(4)
    world.follow(is_own=True)
    lent, kept = world.accounts.borrow(OWN), world.accounts.snapshots()[0]
    before = [copy.deepcopy(one) for one in (lent, kept)]
    for version in (5, 6):
        world.advance(version, is_own=version == 6)
        world.follow(is_own=True)
        world.accounts.release(OWN)
    for one, other in zip((lent, kept), before, strict=True):
        check_equal(one, other)
    world.check()


def test_a_version_that_waits_takes_the_memory_of_the_older_anchor() -> None:
    world = World()
    older = world.accounts.held[0].values
    world.accounts.borrow(OWN)
    world.accounts.release(OWN)
    world.advance(4, is_own=True)
    (account,) = world.accounts.snapshots().values()
    assert account.residual is older


def test_following_a_version_takes_no_memory() -> None:
    world = World()
    world.advance(4)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as seen:
        world.accounts.follow(0, is_own=False)
    assert sum(max(0, event.self_cpu_memory_usage) for event in seen.key_averages()) == 0


def test_the_first_version_opens_an_account_and_a_reset_takes_it_as_it_is() -> None:
    world = World("blend")
    accounts = DeltaBuffers(world.flat, SyncSettings(apply_rule="blend"))
    values = torch.ones(world.count)
    accounts.advance(0, 9, values, None, None)
    accounts.reset(0)
    assert torch.equal(world.flat.gather(0), values)
    assert accounts.held[0].version == 9


def test_buffers_are_rebased_whatever_the_rule_of_the_run() -> None:
    world = World("blend")
    accounts = DeltaBuffers(world.flat, SyncSettings(apply_rule="blend"))
    for fragment, count in enumerate(world.flat.num_values):
        accounts.advance(fragment, 1, torch.ones(count), None, None)
    assert [one.rule for one in accounts.snapshots().values()] == ["blend", "rebase"]


def test_an_account_that_was_left_half_changed_is_known_to_be(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()

    def fail(*_: Any, **__: Any) -> None:
        raise MemoryError

    monkeypatch.setattr("isles.workers.sync.delta_buffers.add_decoded", fail)
    world.accounts.borrow(OWN)
    with pytest.raises(MemoryError):
        world.advance(4, is_own=True)
    assert world.accounts.is_inconsistent


def test_a_thread_that_holds_an_account_for_ever_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("isles.workers.sync.delta_buffers.WAIT_SECONDS", 0.01)
    world = World()
    has_begun, may_end = threading.Event(), threading.Event()

    def hold() -> None:
        with world.accounts._locks[0]:
            has_begun.set()
            may_end.wait(PATIENCE_SECONDS)

    thread = threading.Thread(target=hold)
    thread.start()
    assert has_begun.wait(PATIENCE_SECONDS)
    with pytest.raises(UnreachableError, match=r"fragment 0 within 0\.01 s"):
        world.accounts.follow(0, is_own=False)
    may_end.set()
    thread.join(PATIENCE_SECONDS)
    world.accounts.follow(0, is_own=False)
