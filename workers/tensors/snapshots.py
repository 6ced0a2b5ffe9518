"""Copies of live parameters that another thread takes while training goes on.

    learner.step              forward, backward            optimizer.step
    orders the copy     ->    a thread takes it      ->    a hook before it waits for what is not there yet

Parameters do not change between two steps of the inner optimizer, so a copy that is there before the next one is as
good as one taken at the boundary, and the training thread has nothing to do with it. If nobody has begun it by then,
the training thread takes it itself: it never waits for more than a copy that is under way.

Somebody else may change the parameters in between, say to evaluate averaged ones. A copy may then hold values from
before and from after. No work is lost or counted twice by that: the contribution is made from what was copied, and what
it decodes to is what is subtracted from the account when it is merged. But the run trains with such values until the
next contribution makes up for them, so whoever does it calls `Learner.finish_copies` first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from threading import Lock, Thread, get_ident
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import UnreachableError
from isles.proto.runtime.clock import Clock
from isles.workers.tensors.flat import FlatModel, copy_parts
from isles.workers.tensors.fork_safety import abandon_in_copies

COPY_SECONDS: Final = 60.0
"""Longest wait for a copy that is under way: one of 10 GB takes a few seconds, even on a crowded machine."""
MAPPED_BYTES_MIN: Final = 32 << 20
"""From here on memory always goes back to the system when it is freed, which takes half as long as to fill it."""
_END: Final = object()
"""Handed over last."""


class Copy:
    """One copy, to be taken by whichever thread begins it first."""

    __slots__ = ("_ended", "_taker", "error", "is_over", "take")

    def __init__(self, take: Callable[[], None]) -> None:
        self.take = take
        """To be called by whom `begin` told to."""
        self._taker: dict[str, int] = {}
        """Which thread took it on; the first entry stays, whoever adds one at the same time."""
        self._ended = Lock()
        self._ended.acquire()
        self.is_over = False
        self.error: BaseException | None = None
        """What another thread met when it took it."""

    def begin(self) -> bool:
        """Whether it is for the calling thread to take or drop: that is the first one which asks.

        It may ask again, as after an interrupt or an error.
        """
        return self._taker.setdefault("thread", get_ident()) == get_ident()

    def end(self) -> None:
        """Says that it is over to who waits for it."""
        self.is_over = True
        self._ended.release()

    def wait(self, timeout_seconds: float) -> bool:
        """Whether what somebody has begun is over within that time."""
        return self.is_over or self._ended.acquire(timeout=timeout_seconds)


class CopyThread:
    """A thread that takes one copy after the other, until it is told to end or the process ends.

    To hand something to a pool takes half as long again of a training thread whose caches hold other things by now.
    """

    def __init__(self) -> None:
        self._handed: SimpleQueue[object] = SimpleQueue()
        self._thread: Thread | None = None
        self._is_ending = False

    def hand(self, one: object) -> None:
        """Takes it later, if it is a copy, and then lets go of it, whatever it is. Does nothing after `end`."""
        if self._is_ending:
            return
        if self._thread is None:
            self._thread = Thread(target=self._run, name="copies", daemon=True)
            self._thread.start()
        self._handed.put(one)

    def end(self) -> None:
        """Ends the thread after what it was handed; waits for nothing."""
        self._is_ending = True
        self._handed.put(_END)

    def _run(self) -> None:
        while (one := self._handed.get()) is not _END:
            if isinstance(one, Copy) and one.begin():
                try:
                    one.take()
                except BaseException as error:  # noqa: BLE001 - it is raised by who waits for the copy
                    one.error = error
                one.end()
            del one  # which may hold a fragment, and the next one may be long in coming


class Copies:
    """Those of one learner. Belongs to the training thread."""

    def __init__(self, flat: FlatModel, optimizer: Optimizer, clock: Clock, thread: CopyThread | None = None) -> None:
        """`thread` takes copies; without it there is one of its own, from the first copy on."""
        self._flat = flat
        self._optimizer = optimizer
        self._clock = clock
        trained = {id(one) for group in optimizer.param_groups for one in group["params"]}
        self._guarded = frozenset(
            fragment.fragment_id
            for fragment in flat.fragments
            if not fragment.is_buffers and all(id(one) in trained for one in flat.parameters(fragment.fragment_id))
        )
        """Fragments that nothing but this optimizer changes: buffers change in the forward pass."""
        self._thread = thread or CopyThread()
        self._ordered: deque[Copy] = deque()
        self._hook: RemovableHandle | None = None
        self._has_waited = False
        """Whether a step of the optimizer has run the hook since the last copy."""
        self.seconds_waited = 0.0
        """Time that steps of the optimizer had to wait."""
        abandon_in_copies(self)

    def start(self) -> None:
        """From now on the optimizer's steps wait, if it can be made to: a mere wrapper of one may have no hooks."""
        if hasattr(self._optimizer, "_optimizer_step_pre_hooks"):
            self._hook = self._optimizer.register_step_pre_hook(self._before_step)

    def take(self, fragment: int, then: Callable[[torch.Tensor], None]) -> None:
        """Calls `then` with a copy of a fragment's exact values, [num_values] float32 on the host, in fresh memory.

        That happens later and on another thread if nothing but the optimizer changes them and its last step was seen to
        wait: compiled ones run no hooks. Else, and if they are on another device, it is done when this returns.
        """
        lives = self._flat.held(fragment) if self._has_waited and fragment in self._guarded else None
        self._has_waited = False

        def take() -> None:
            num_values, is_pinned = self._flat.num_values[fragment], self._flat.device.type == "cuda"
            memory = torch.empty(num_values, dtype=torch.float32, device=HOST, pin_memory=is_pinned)
            if lives is None:
                self._flat.gather(fragment, memory)
            else:
                copy_parts(self._flat.parted(fragment, memory), lives)
            then(memory)

        if lives is None:
            take()
        else:
            copy = Copy(take)
            self._ordered.append(copy)
            self._thread.hand(copy)

    def let_go(self, fragment: int, held: object) -> None:
        """Has the other thread drop what holds values of a fragment and is not needed any more, if that takes long."""
        if 4 * self._flat.num_values[fragment] >= MAPPED_BYTES_MIN:
            self._thread.hand(held)

    def finish(self) -> None:
        """Returns when the parameters may be changed.

        Raises UnreachableError if a copy under way does not end in time, and what the other thread met when it took
        one, each time anew: its fragment would never be contributed again.
        """
        while self._ordered:
            copy = self._ordered[0]
            if copy.is_over or not copy.begin():
                self._wait_for(copy)
            else:
                copy.take()  # if this is interrupted or fails, the next call tries again
            self._ordered.popleft()

    @staticmethod
    def _wait_for(copy: Copy) -> None:
        if not copy.wait(COPY_SECONDS):
            raise UnreachableError(
                f"a thread of this worker that copies parameters did not end within {COPY_SECONDS:g} s, so they "
                "cannot be changed: is the machine out of memory?"
            )
        if copy.error is not None:
            raise copy.error

    def close(self) -> None:
        """Drops what nobody has begun, and leaves the optimizer alone; idempotent. Copies are taken at once then."""
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        self._has_waited = False
        running = [copy for copy in self._ordered if not copy.begin()]
        self._ordered.clear()
        for copy in running:
            copy.wait(COPY_SECONDS)
        self._thread.end()

    def abandon(self) -> None:
        """Forgets the copies in a copy of the process, whose optimizer is for nobody else there."""
        self._ordered.clear()
        self.close()

    def _before_step(self, *_: Any) -> None:
        if self._has_waited and not self._ordered:
            return
        if torch.compiler.is_compiling():
            return
        self._has_waited = True
        if self._ordered:
            begun = self._clock.now()
            self.finish()
            self.seconds_waited += self._clock.now() - begun
