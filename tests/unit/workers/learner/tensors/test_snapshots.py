"""Background snapshots hold the parameters of the step boundary."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from threading import Event, get_ident
from threading import enumerate as enumerate_threads
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, Optimizer

from isles.proto.errors import UnreachableError
from isles.proto.run.manifest import Manifest
from isles.proto.runtime.clock import ManualClock
from isles.workers.learner.tensors import snapshots
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.learner.tensors.snapshots import SnapshotJob, Snapshotter, SnapshotThread
from support.wait import WAIT_SECONDS


class IdleThread(SnapshotThread):
    """A thread that never starts its jobs."""

    def hand(self, one: object) -> None:
        pass


class Kit:
    """A model with two parameter fragments and a buffer fragment, and its snapshotter."""

    def __init__(self, thread: SnapshotThread | None = None, dtype: torch.dtype = torch.float32, **given: Any) -> None:
        torch.manual_seed(1)
        self.model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3)).to(dtype)
        self.inputs = torch.randn(4, 3).to(dtype)
        tensors = describe(self.model)
        self.flat = FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 2))
        self.optimizer: Optimizer = given.get("optimizer") or SGD(self.model.parameters(), lr=0.5)
        self.clock = given.get("clock") or ManualClock()
        self.copies = Snapshotter(self.flat, self.optimizer, self.clock, thread)
        self.copies.start()
        self.threads: list[int] = []
        """The threads that finished a snapshot."""

    def backward(self) -> None:
        self.model.zero_grad()
        self.model(self.inputs).cos().sum().backward()  # cos has a non-zero gradient here

    def step(self) -> None:
        self.backward()
        self.optimizer.step()

    def take(
        self, fragment: int = 0, then: Callable[[], None] = lambda: None
    ) -> tuple[list[torch.Tensor], torch.Tensor]:
        """Request a snapshot. Return the list that will receive it, and its expected values."""
        copies: list[torch.Tensor] = []

        def end(copy: torch.Tensor) -> None:
            copies.append(copy)
            self.threads.append(get_ident())
            then()

        self.copies.take(fragment, end)
        return copies, self.flat.gather(fragment)


@pytest.fixture
def make() -> Iterator[Callable[..., Kit]]:
    kits: list[Kit] = []

    def make_one(*given: Any, **more: Any) -> Kit:
        kits.append(Kit(*given, **more))
        return kits[-1]

    yield make_one
    for kit in kits:
        kit.copies.close()


def is_deferred(kit: Kit, fragment: int = 0) -> bool:
    """Return whether a snapshot requested now is deferred. The thread must be idle."""
    kit.threads.clear()
    kit.take(fragment)
    return not kit.threads


@pytest.mark.parametrize("has_begun", [True, False])
def test_a_snapshot_holds_the_parameters_before_the_next_step(make: Callable[..., Kit], has_begun: bool) -> None:
    kit = make(None if has_begun else IdleThread())
    kit.step()
    for _ in range(20):
        kit.backward()
        copies, expected = kit.take()
        kit.optimizer.step()
        assert torch.equal(copies[0], expected)
        assert not torch.equal(kit.flat.gather(0), expected)
    assert len(kit.threads) == 20
    assert has_begun or set(kit.threads) == {get_ident()}


def test_a_step_waits_for_a_running_snapshot_and_counts_the_time(make: Callable[..., Kit]) -> None:
    class Waiting(ManualClock):
        def now(self) -> float:
            may_end.set()
            self.advance(1.0)
            return super().now()

    begun, may_end = Event(), Event()
    live_values: list[torch.Tensor] = []

    def end() -> None:
        begun.set()
        assert may_end.wait(WAIT_SECONDS)
        live_values.append(kit.flat.gather(0))

    kit = make(clock=Waiting())
    kit.step()
    _, expected = kit.take(then=end)
    assert begun.wait(WAIT_SECONDS)
    kit.step()
    assert torch.equal(live_values[0], expected)
    assert kit.copies.seconds_waited == 1.0


def test_finish_completes_pending_snapshots(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    kit.step()
    copies, expected = kit.take()
    kit.copies.finish()
    nn.init.zeros_(kit.model[0].weight)
    assert torch.equal(copies[0], expected)


def test_deferral_needs_a_hooked_step_first(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    assert not is_deferred(kit)
    kit.step()
    assert is_deferred(kit)
    assert not is_deferred(kit, 1)


def test_buffers_and_foreign_parameters_are_copied_at_once(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    kit.step()
    assert not is_deferred(kit, 2)
    names = [fragment.tensor_names for fragment in kit.flat.fragments]
    parameters = dict(kit.model.named_parameters())
    kit.copies.close()
    kit.copies = Snapshotter(kit.flat, SGD([parameters[name] for name in names[0]], lr=0.5), kit.clock, IdleThread())
    kit.copies.start()
    kit.copies._optimizers[0].step()
    assert not is_deferred(kit, 1)
    kit.copies._optimizers[0].step()
    assert is_deferred(kit, 0)


def test_deferral_needs_all_optimizers_hooked(make):
    kit = make(IdleThread())
    kit.copies.close()
    first, second = (SGD(part.parameters(), lr=0.5) for part in (kit.model[:1], kit.model[1:]))
    kit.copies = Snapshotter(kit.flat, [first, second], kit.clock, IdleThread())
    kit.copies.start()
    first.step()
    assert not is_deferred(kit, 0)
    first.step()
    second.step()
    copies, expected = kit.take()
    assert not copies
    kit.backward()
    second.step()
    assert torch.equal(copies[0], expected)


def test_low_precision_parameters_are_copied_at_once(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread(), dtype=torch.bfloat16)
    kit.step()
    copies, expected = kit.take()
    assert kit.threads
    assert torch.equal(copies[0], expected)


def test_an_optimizer_wrapper_disables_deferral(make: Callable[..., Kit]) -> None:
    class Wrapper(Optimizer):
        def __init__(self, optimizer: Optimizer) -> None:
            self.optimizer = optimizer
            self.param_groups = optimizer.param_groups

        def step(self, closure: Any = None) -> Any:
            return self.optimizer.step(closure)

    inner = make(IdleThread())
    outside = make(IdleThread(), optimizer=Wrapper(inner.optimizer))
    outside.step()
    assert not is_deferred(outside)
    assert is_deferred(inner)


def test_a_step_with_a_closure_and_scheduler_waits(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    schedule = torch.optim.lr_scheduler.StepLR(kit.optimizer, 1)
    for _ in range(3):
        copies, expected = kit.take()
        kit.optimizer.step(partial(_loss_of, kit))
        schedule.step()
        assert torch.equal(copies[0], expected)
    assert is_deferred(kit)


def _loss_of(kit: Kit) -> float:
    kit.backward()
    return 0.0


def test_a_skipped_scaler_step_leaves_the_snapshot_pending(make: Callable[..., Kit]) -> None:
    kit, scaler = make(IdleThread()), torch.amp.GradScaler("cpu")
    kit.step()
    copies, expected = kit.take()
    for factor in (float("inf"), 1.0):
        assert not copies
        scaler.scale(kit.model(torch.randn(4, 3)).sum() * factor).backward()
        scaler.step(kit.optimizer)
        scaler.update()
        kit.optimizer.zero_grad()
    assert torch.equal(copies[0], expected)
    assert not torch.equal(kit.flat.gather(0), expected)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # raised inside torch
def test_a_compiled_step_disables_deferral(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    step = torch.compile(kit.optimizer.step, backend="eager")
    for _ in range(2):
        kit.backward()
        step()
        assert not is_deferred(kit)


def test_a_snapshot_error_is_raised_by_steps_but_not_by_close(make: Callable[..., Kit]) -> None:
    def fail() -> None:
        raise MemoryError("none left")

    kit = make()
    kit.step()
    _, expected = kit.take(then=fail)
    for _ in range(2):
        with pytest.raises(MemoryError, match="none left"):
            kit.step()
    assert torch.equal(kit.flat.gather(0), expected)
    kit.copies.close()
    kit.step()


def test_a_hung_snapshot_times_out(make: Callable[..., Kit], monkeypatch: pytest.MonkeyPatch) -> None:
    begun, may_end = Event(), Event()

    def hang() -> None:
        begun.set()
        assert may_end.wait(WAIT_SECONDS)

    monkeypatch.setattr("isles.workers.learner.tensors.snapshots.COPY_SECONDS", 0.0)
    kit = make()
    kit.step()
    kit.take(then=hang)
    assert begun.wait(WAIT_SECONDS)
    with pytest.raises(UnreachableError, match="did not finish within 0 s"):
        kit.step()
    may_end.set()


def test_an_interrupted_snapshot_is_taken_by_the_next_step(make: Callable[..., Kit]) -> None:
    interrupts = [KeyboardInterrupt()]

    def interrupt() -> None:
        if interrupts:
            raise interrupts.pop()

    kit = make(IdleThread())
    kit.step()
    copies, expected = kit.take(then=interrupt)
    with pytest.raises(KeyboardInterrupt):
        kit.step()
    copies.clear()
    kit.step()
    assert torch.equal(copies[0], expected)


@pytest.mark.parametrize("is_closed", [False, True], ids=["next-step", "end"])
@pytest.mark.parametrize("moment", ["begun", "taken"])
def test_a_signal_during_a_snapshot_causes_no_deadlock(
    moment: str, is_closed: bool, make: Callable[..., Kit], monkeypatch: pytest.MonkeyPatch
) -> None:
    """CPython handles signals between any two instructions, also where nothing can be cleaned up."""
    interrupts = [KeyboardInterrupt()]

    class Interrupted(SnapshotJob):
        def begin(self) -> bool:
            is_own = super().begin()
            if moment == "taken":
                self.take()
            if interrupts:
                raise interrupts.pop()
            return is_own

    monkeypatch.setattr("isles.workers.learner.tensors.snapshots.SnapshotJob", Interrupted)
    monkeypatch.setattr("isles.workers.learner.tensors.snapshots.COPY_SECONDS", 0.0)
    kit = make(IdleThread())
    kit.step()
    copies, expected = kit.take()
    with pytest.raises(KeyboardInterrupt):
        kit.step()
    if is_closed:
        kit.copies.close()
    else:
        kit.step()
        assert {torch.equal(copy, expected) for copy in copies} == {True}


FORK = """
import os, threading
import torch
from isles.proto.runtime.clock import SystemClock
from isles.proto.run.manifest import Manifest
from isles.workers.learner.tensors.snapshots import Snapshotter
from isles.workers.learner.tensors.inspection import describe
from isles.workers.learner.tensors.flat import FlatModel

model = torch.nn.Linear(3, 3)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
tensors = describe(model)
copies = Snapshotter(FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, 1)), optimizer, SystemClock())
begun, may_end = threading.Event(), threading.Event()
copies.start()
optimizer.step()
copies.take(0, lambda copy: (begun.set(), may_end.wait()))
begun.wait()
child = os.fork()
if child == 0:
    optimizer.step()
    copies.finish()
    copies.close()
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), len(copies._ordered))
may_end.set()
copies.finish()
"""


@pytest.mark.long
def test_a_forked_child_waits_for_no_snapshot() -> None:
    result = subprocess.run(
        [sys.executable, "-P", "-c", FORK], check=False, capture_output=True, text=True, timeout=WAIT_SECONDS
    )
    assert result.stdout == "0 1\n", result.stderr


def test_close_waits_for_the_running_snapshot_and_drops_the_rest(make: Callable[..., Kit]) -> None:
    begun, may_end = Event(), Event()

    class Last(SnapshotJob):
        def begin(self) -> bool:
            is_first = super().begin()
            may_end.set()
            return is_first

    def end() -> None:
        begun.set()
        assert may_end.wait(WAIT_SECONDS)

    kit = make()
    kit.step()
    copies, _ = kit.take(then=end)
    assert begun.wait(WAIT_SECONDS)
    dropped = [SnapshotJob(copies.clear), SnapshotJob(copies.clear), Last(copies.clear)]
    for copy in dropped:
        kit.copies._ordered.append(copy)
        kit.copies._thread.hand(copy)
    kit.copies.close()
    assert not any(copy.is_over for copy in dropped)
    assert len(copies) == 1


def test_close_removes_the_hooks_and_ends_deferral(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    kit.step()
    kit.take()
    kit.copies.close()
    kit.copies.close()
    kit.step()
    assert not kit.threads
    assert not is_deferred(kit)


@pytest.mark.parametrize(("bytes_min", "is_closed"), [(0, False), (0, True), (1 << 20, False)])
def test_large_buffers_are_freed_in_the_background(
    make: Callable[..., Kit], monkeypatch: pytest.MonkeyPatch, bytes_min: int, is_closed: bool
) -> None:
    class CachedVersion:
        """Records which thread drops the last reference to it."""

        def __del__(self) -> None:
            droppers.append(get_ident())
            is_gone.set()

    monkeypatch.setattr(snapshots, "MAPPED_BYTES_MIN", bytes_min)
    droppers, is_gone, may_begin, kit = list[int](), Event(), Event(), make()
    if is_closed:
        kit.copies.close()
    kit.copies._thread.hand(SnapshotJob(lambda: may_begin.wait(WAIT_SECONDS)))
    kit.copies.free_in_background(0, CachedVersion())
    may_begin.set()
    assert is_gone.wait(WAIT_SECONDS)
    assert (droppers == [get_ident()]) == (bytes_min > 0 or is_closed)


def test_the_thread_finishes_its_queue_before_it_ends() -> None:
    thread, may_end, takers = SnapshotThread(), Event(), list[int]()

    def wait() -> None:
        assert may_end.wait(WAIT_SECONDS)

    copies = [SnapshotJob(wait), SnapshotJob(lambda: takers.append(get_ident())), SnapshotJob(lambda: takers.append(0))]
    assert copies[2].begin()
    thread.hand(None)  # None is not a stop signal
    for copy in copies:
        thread.hand(copy)
    thread.end()
    assert not copies[1].wait(0.0)
    may_end.set()
    assert copies[1].wait(WAIT_SECONDS)
    assert [copy.begin() for copy in copies] == [False, False, True]
    (taker,) = takers
    for one in enumerate_threads():
        if one.ident == taker:
            one.join(WAIT_SECONDS)
            assert not one.is_alive()
