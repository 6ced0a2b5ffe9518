"""Copy live parameters in a background thread while training continues.

    learner.step              forward, backward          optimizer.step
    requests a snapshot  ->   a thread copies it    ->   a pre-hook waits for unfinished copies

Parameters do not change between optimizer steps, so a snapshot completed before the next step equals one taken at the
boundary. If it has not started by then, the training thread takes it itself, and so waits only for a running copy.

Code that changes parameters in between, for example to evaluate averaged weights, must first call
`Learner.wait_for_snapshot`. Otherwise the snapshot may mix old and new values, and the run trains with them until the
next contribution corrects them. Even then no work is lost or counted twice, because exactly the decoded payload is
subtracted from the pending delta on merge.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from queue import SimpleQueue
from threading import Lock, Thread, get_ident
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import HangError
from isles.proto.runtime.clock import Clock
from isles.workers.learner.devices.fork_safety import abandon_after_fork, never_free
from isles.workers.learner.tensors.copier import Copier
from isles.workers.learner.tensors.flat import FlatModel

COPY_SECONDS: Final = 60.0
"""Longest wait for a running copy. 10 GB take a few seconds, even on a busy machine."""
MAPPED_BYTES_MIN: Final = 32 << 20
"""From this size, freed memory always returns to the system, which takes half as long as filling it."""
_END: Final = object()
"""Queue sentinel that stops the thread."""


class SnapshotJob:
    """One copy, to be taken by whichever thread begins it first."""

    __slots__ = ("_ended", "_owner", "error", "is_over", "take")

    def __init__(self, take: Callable[[], None]) -> None:
        self.take = take
        """Performs the copy. Call it only if `begin` returned True."""
        self._owner: dict[str, int] = {}
        """The owning thread. `setdefault` is atomic, so the first caller wins."""
        self._ended = Lock()
        self._ended.acquire()
        self.is_over = False
        self.error: BaseException | None = None
        """The error raised in the background thread, if any."""

    def begin(self) -> bool:
        """Claim the copy, and return whether the calling thread owns it.

        The owner may call again, for example after an interrupt or an error.
        """
        return self._owner.setdefault("thread", get_ident()) == get_ident()

    def end(self) -> None:
        """Mark the copy as finished and wake the waiting thread."""
        self.is_over = True
        self._ended.release()

    def wait(self, timeout_seconds: float) -> bool:
        """Wait for a started copy. Return False on timeout."""
        return self.is_over or self._ended.acquire(timeout=timeout_seconds)


class SnapshotThread:
    """A daemon thread that runs copies in order.

    Submitting to a thread pool would cost the training thread 50% more time with cold CPU caches.
    """

    def __init__(self) -> None:
        self._queue: SimpleQueue[object] = SimpleQueue()
        self._thread: Thread | None = None
        self._is_ending = False

    def hand(self, one: object) -> None:
        """Queue a copy to run, or any other object to free. Does nothing after `end`."""
        if self._is_ending:
            return
        if self._thread is None:
            self._thread = Thread(target=self._run, name="copies", daemon=True)
            self._thread.start()
        self._queue.put(one)

    def end(self) -> None:
        """Stop the thread after the queued items, without waiting."""
        self._is_ending = True
        self._queue.put(_END)

    def _run(self) -> None:
        while (one := self._queue.get()) is not _END:
            if isinstance(one, SnapshotJob) and one.begin():
                try:
                    one.take()
                except BaseException as error:  # noqa: BLE001 - re-raised in the waiting thread
                    one.error = error
                one.end()
            del one  # free the fragment now; the next item may be far off


class BackgroundCopies:
    """Runs copies of parameters in a thread, and makes optimizer steps wait for them. Use it on the training thread."""

    def __init__(
        self,
        optimizer: Optimizer | Sequence[Optimizer],
        copier: Copier,
        device: torch.device,
        wait_factor: float,
        clock: Clock,
        thread: SnapshotThread | None = None,
    ) -> None:
        """Set up the copies. By default a thread is started at the first one. `wait_factor` scales the time limit."""
        self._optimizers = optimizer if isinstance(optimizer, Sequence) else [optimizer]
        self._copier, self._device = copier, device
        self._wait_factor = wait_factor
        self._clock = clock
        self._trained = {id(one) for each in self._optimizers for group in each.param_groups for one in group["params"]}
        self._thread = thread or SnapshotThread()
        self._ordered: deque[SnapshotJob] = deque()
        self._hooks: list[RemovableHandle] = []
        self._waited: set[int] = set()
        """IDs of the optimizers that have run the hook since the last copy."""
        self._is_captured = False
        """Whether an optimizer step is part of a graph, whose replays run no hook."""
        self.seconds_waited = 0.0
        """Time that steps of the optimizer had to wait."""
        abandon_after_fork(self)

    def start(self) -> None:
        """Install the hook that makes optimizer steps wait. An optimizer wrapper may not support hooks."""
        for optimizer in self._optimizers:
            if hasattr(optimizer, "_optimizer_step_pre_hooks"):
                self._hooks.append(optimizer.register_step_pre_hook(self._before_step))

    @property
    def will_wait(self) -> bool:
        """Whether all optimizers have run the hook since `forget_steps`. Compiled and captured steps do not."""
        return len(self._waited) >= len(self._optimizers) and not self._is_captured

    def forget_steps(self) -> None:
        self._waited.clear()

    def guards(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Return whether these optimizers train all of the parameters."""
        return self._trained.issuperset(map(id, parameters))

    def submit(self, take: Callable[[], None]) -> None:
        """Run a copy in the background, before the next optimizer step."""
        copy = SnapshotJob(take)
        self._ordered.append(copy)
        self._thread.hand(copy)

    def finish(self) -> None:
        """Block until the parameters may be changed.

        Raises HangError if a running copy times out. A background error is raised on every call, because its
        fragment would never be contributed again.
        """
        while self._ordered:
            copy = self._ordered[0]
            if copy.is_over or not copy.begin():
                self._wait_for(copy)
            else:
                copy.take()  # if this is interrupted or fails, the next call tries again
            self._ordered.popleft()

    def _wait_for(self, copy: SnapshotJob) -> None:
        seconds = COPY_SECONDS * self._wait_factor
        if not copy.wait(seconds):
            raise HangError(
                f"A parameter snapshot did not finish within {seconds:g} s. Check whether the machine is out of memory."
            )
        if copy.error is not None:
            raise copy.error

    def close(self) -> None:
        """Drop unstarted copies and remove the hook. Idempotent; later snapshots are synchronous."""
        while self._hooks:
            self._hooks.pop().remove()
        self._waited.clear()
        running = [copy for copy in self._ordered if not copy.begin()]
        self._ordered.clear()
        for copy in running:
            copy.wait(COPY_SECONDS)
        self._thread.end()

    def abandon(self) -> None:
        """Drop all copies in a forked child, where no other thread reads the parameters."""
        never_free(*self._ordered)  # they hold device events
        self._ordered.clear()
        self.close()

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling():
            return
        self._waited.add(id(optimizer))
        self._is_captured |= self._copier.is_capturing(self._device)
        if self._ordered:
            begun = self._clock.now()
            self.finish()
            self.seconds_waited += self._clock.now() - begun


class Snapshotter(BackgroundCopies):
    """Takes a learner's parameter snapshots. Use it only on the training thread."""

    def __init__(
        self,
        flat: FlatModel,
        optimizer: Optimizer | Sequence[Optimizer],
        clock: Clock,
        thread: SnapshotThread | None = None,
    ) -> None:
        super().__init__(optimizer, flat.copier, flat.device, flat.wait_factor, clock, thread)
        self._flat = flat
        self._guarded = frozenset(
            fragment.fragment_id
            for fragment in flat.fragments
            if not fragment.is_buffers and self.guards(flat.parameters(fragment.fragment_id))
        )
        """Fragments that nothing but these optimizers change: buffers change in the forward pass."""

    def take(self, fragment: int, then: Callable[[torch.Tensor], None], *, is_last: bool = True) -> None:
        """Call `then` with a new copy of a fragment's exact values, [num_values] float32 on the host.

        This runs in the background if another thread can read the values, only the optimizer changes them, and its last
        step ran the hook (compiled and captured steps do not). Otherwise it completes before returning. `is_last` is
        false if another snapshot follows at the same step boundary.
        """
        read = self._flat.background_reader(fragment) if self.will_wait and fragment in self._guarded else None
        if is_last:
            self.forget_steps()

        def take() -> None:
            memory = torch.empty(self._flat.num_values[fragment], dtype=torch.float32, device=HOST)
            if read is None:
                self._flat.gather(fragment, memory)
            else:
                read(memory)
            then(memory)

        if read is None:
            take()
        else:
            self.submit(take)

    def free_in_background(self, fragment: int, held: object) -> None:
        """Free a fragment's buffer in the background, if it is large enough for that to be slow."""
        if 4 * self._flat.num_values[fragment] >= MAPPED_BYTES_MIN:
            self._thread.hand(held)
