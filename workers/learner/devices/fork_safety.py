"""Protect a forked child, such as a `DataLoader` worker, from the threads and device resources of its parent.

The learner's threads do not exist in the child: their locks stay held and their work never completes. Every object that
waits for a thread therefore implements `abandon` and registers with `abandon_after_fork`.

CUDA calls fail in the child, and one that fails in a destructor aborts the process. So the child must never free an
inherited event, stream or pinned buffer. Their owners register with `keep_after_fork`, and the child's garbage
collector ignores all inherited objects, which may include a closed learner that the parent has not collected yet.
"""

import gc
import os
from threading import get_ident
from typing import Final, Protocol
from weakref import WeakSet


class ForkAware(Protocol):
    """An object that waits for a thread."""

    def abandon(self) -> None:
        """Stop waiting for threads. Runs first in the forked child."""


_REGISTERED: Final = WeakSet[ForkAware]()
"""The registered objects. They share one fork hook, because hooks cannot be unregistered."""
_KEPT: Final = WeakSet[object]()
_PAUSED_BY: Final = set[int]()
"""Threads that have disabled the garbage collector for their fork."""


def abandon_after_fork(one: ForkAware) -> None:
    """Call `one.abandon` in every forked child, for as long as `one` is alive."""
    _REGISTERED.add(one)


def keep_after_fork(owner: object) -> None:
    """Never free `owner` in a child that is forked while it is alive."""
    _KEPT.add(owner)


def _pause_collector() -> None:
    """Prevent a collection in the fork hooks that run before `_enter_child`."""
    if gc.isenabled():
        _PAUSED_BY.add(get_ident())
        gc.disable()


def _resume_collector() -> None:
    if get_ident() in _PAUSED_BY:
        _PAUSED_BY.remove(get_ident())
        gc.enable()


def _enter_child() -> None:
    try:
        kept: list[object] = [*_KEPT, *_REGISTERED]
        kept.append(kept)  # only the garbage collector could free this cycle, and it is frozen below
        for one in _REGISTERED:
            one.abandon()
    finally:
        gc.freeze()
        if _PAUSED_BY:
            _PAUSED_BY.clear()
            gc.enable()


os.register_at_fork(before=_pause_collector, after_in_parent=_resume_collector, after_in_child=_enter_child)
