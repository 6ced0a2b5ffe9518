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
from isles.proto.manifest import Manifest
from isles.proto.runtime.clock import ManualClock
from isles.workers.tensors import snapshots
from isles.workers.tensors.flat import FlatModel
from isles.workers.tensors.inspection import describe
from isles.workers.tensors.snapshots import SnapshotJob, Snapshotter, SnapshotThread

WAIT_SECONDS = 60.0


class IdleThread(SnapshotThread):
    """One that has not come to its work yet."""

    def hand(self, one: object) -> None:
        pass


class Kit:
    """A model of two fragments and one of buffers, with copies of it."""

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
        """Those that ended a copy."""

    def backward(self) -> None:
        self.model.zero_grad()
        self.model(self.inputs).cos().sum().backward()  # whose gradient is not zero anywhere

    def step(self) -> None:
        self.backward()
        self.optimizer.step()

    def take(
        self, fragment: int = 0, then: Callable[[], None] = lambda: None
    ) -> tuple[list[torch.Tensor], torch.Tensor]:
        """Orders a copy; a list that it comes to, and what it has to hold."""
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


def is_late(kit: Kit, fragment: int = 0) -> bool:
    """Whether a copy that is ordered now may be taken after the call; its thread must be idle."""
    kit.threads.clear()
    kit.take(fragment)
    return not kit.threads


@pytest.mark.parametrize("has_begun", [True, False])
def test_a_copy_holds_what_the_parameters_were_before_the_next_step(make: Callable[..., Kit], has_begun: bool) -> None:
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


def test_a_step_waits_for_a_copy_that_is_under_way_and_the_wait_is_counted(make: Callable[..., Kit]) -> None:
    class Waiting(ManualClock):
        def now(self) -> float:
            may_end.set()
            self.advance(1.0)
            return super().now()

    begun, may_end = Event(), Event()
    lives: list[torch.Tensor] = []

    def end() -> None:
        begun.set()
        assert may_end.wait(WAIT_SECONDS)
        lives.append(kit.flat.gather(0))

    kit = make(clock=Waiting())
    kit.step()
    _, expected = kit.take(then=end)
    assert begun.wait(WAIT_SECONDS)
    kit.step()
    assert torch.equal(lives[0], expected)
    assert kit.copies.seconds_waited == 1.0


def test_who_changes_parameters_otherwise_can_have_the_copies_finished_first(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    kit.step()
    copies, expected = kit.take()
    kit.copies.finish()
    nn.init.zeros_(kit.model[0].weight)
    assert torch.equal(copies[0], expected)


def test_only_after_a_step_that_was_seen_to_wait_may_a_copy_be_late(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    assert not is_late(kit)
    kit.step()
    assert is_late(kit)
    assert not is_late(kit, 1)


def test_buffers_and_what_another_optimizer_trains_are_copied_at_once(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    kit.step()
    assert not is_late(kit, 2)
    names = [fragment.tensor_names for fragment in kit.flat.fragments]
    parameters = dict(kit.model.named_parameters())
    kit.copies.close()
    kit.copies = Snapshotter(kit.flat, SGD([parameters[name] for name in names[0]], lr=0.5), kit.clock, IdleThread())
    kit.copies.start()
    kit.copies._optimizers[0].step()
    assert not is_late(kit, 1)
    kit.copies._optimizers[0].step()
    assert is_late(kit, 0)


def test_with_several_optimizers_a_copy_is_deferred_only_if_all_wait_for_it(make):
    kit = make(IdleThread())
    kit.copies.close()
    first, second = (SGD(part.parameters(), lr=0.5) for part in (kit.model[:1], kit.model[1:]))
    kit.copies = Snapshotter(kit.flat, [first, second], kit.clock, IdleThread())
    kit.copies.start()
    first.step()
    assert not is_late(kit, 0)
    first.step()
    second.step()
    copies, expected = kit.take()
    assert not copies
    kit.backward()
    second.step()
    assert torch.equal(copies[0], expected)


def test_values_that_a_copy_alone_does_not_tell_are_read_at_once(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread(), dtype=torch.bfloat16)
    kit.step()
    copies, expected = kit.take()
    assert kit.threads
    assert torch.equal(copies[0], expected)


def test_a_mere_wrapper_of_an_optimizer_is_served_at_once_and_the_wrapped_one_late(make: Callable[..., Kit]) -> None:
    class Wrapper(Optimizer):
        def __init__(self, optimizer: Optimizer) -> None:
            self.optimizer = optimizer
            self.param_groups = optimizer.param_groups

        def step(self, closure: Any = None) -> Any:
            return self.optimizer.step(closure)

    inner = make(IdleThread())
    outside = make(IdleThread(), optimizer=Wrapper(inner.optimizer))
    outside.step()
    assert not is_late(outside)
    assert is_late(inner)


def test_a_step_with_a_closure_under_a_schedule_waits_too(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    schedule = torch.optim.lr_scheduler.StepLR(kit.optimizer, 1)
    for _ in range(3):
        copies, expected = kit.take()
        kit.optimizer.step(partial(_loss_of, kit))
        schedule.step()
        assert torch.equal(copies[0], expected)
    assert is_late(kit)


def _loss_of(kit: Kit) -> float:
    kit.backward()
    return 0.0


def test_a_step_that_a_scaler_leaves_out_leaves_the_copy_to_the_next_one(make: Callable[..., Kit]) -> None:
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


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch, by torch
def test_a_compiled_step_runs_no_hook_so_copies_are_taken_at_once(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    step = torch.compile(kit.optimizer.step, backend="eager")
    for _ in range(2):
        kit.backward()
        step()
        assert not is_late(kit)


def test_what_a_copy_raised_is_raised_by_every_step_and_not_at_the_end(make: Callable[..., Kit]) -> None:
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


def test_a_copy_that_does_not_end_is_an_error_that_says_so(
    make: Callable[..., Kit], monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, may_end = Event(), Event()

    def hang() -> None:
        begun.set()
        assert may_end.wait(WAIT_SECONDS)

    monkeypatch.setattr("isles.workers.tensors.snapshots.COPY_SECONDS", 0.0)
    kit = make()
    kit.step()
    kit.take(then=hang)
    assert begun.wait(WAIT_SECONDS)
    with pytest.raises(UnreachableError, match="did not finish within 0 s"):
        kit.step()
    may_end.set()


def test_a_copy_that_was_interrupted_is_taken_by_the_next_step(make: Callable[..., Kit]) -> None:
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
def test_nobody_waits_for_a_copy_of_their_own_that_a_signal_interrupted(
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

    monkeypatch.setattr("isles.workers.tensors.snapshots.SnapshotJob", Interrupted)
    monkeypatch.setattr("isles.workers.tensors.snapshots.COPY_SECONDS", 0.0)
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
from isles.proto.manifest import Manifest
from isles.workers.tensors.snapshots import Snapshotter
from isles.workers.tensors.inspection import describe
from isles.workers.tensors.flat import FlatModel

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


def test_a_fork_of_the_process_waits_for_no_copy() -> None:
    result = subprocess.run([sys.executable, "-P", "-c", FORK], check=False, capture_output=True, text=True, timeout=50)
    assert result.stdout == "0 1\n", result.stderr


def test_the_end_waits_for_the_copy_under_way_and_drops_the_others(make: Callable[..., Kit]) -> None:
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


def test_after_the_end_nothing_is_left_at_the_optimizer_and_nothing_is_late(make: Callable[..., Kit]) -> None:
    kit = make(IdleThread())
    kit.step()
    kit.take()
    kit.copies.close()
    kit.copies.close()
    kit.step()
    assert not kit.threads
    assert not is_late(kit)


@pytest.mark.parametrize(("bytes_min", "is_closed"), [(0, False), (0, True), (1 << 20, False)])
def test_memory_that_takes_long_to_give_back_is_given_back_beside_training(
    make: Callable[..., Kit], monkeypatch: pytest.MonkeyPatch, bytes_min: int, is_closed: bool
) -> None:
    class CachedVersion:
        """Says which thread drops the last reference to it."""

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


def test_the_thread_takes_what_it_was_handed_before_it_ends() -> None:
    thread, may_end, takers = SnapshotThread(), Event(), list[int]()

    def wait() -> None:
        assert may_end.wait(WAIT_SECONDS)

    copies = [SnapshotJob(wait), SnapshotJob(lambda: takers.append(get_ident())), SnapshotJob(lambda: takers.append(0))]
    assert copies[2].begin()
    thread.hand(None)  # which is nothing to let go of, and no end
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
