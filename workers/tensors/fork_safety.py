"""Keep a forked child from waiting for the learner's threads, which do not exist there.

Their locks stay held and their work never completes. Every object that waits for a thread therefore implements
`abandon` and registers with `abandon_after_fork`.
"""

from __future__ import annotations

import os
from typing import Final, Protocol
from weakref import WeakSet


class ForkAware(Protocol):
    """An object that waits for a thread."""

    def abandon(self) -> None:
        """Stop waiting for threads. Runs first in the forked child."""


_REGISTERED: Final = WeakSet[ForkAware]()
"""The registered objects. They share one fork hook, because hooks cannot be unregistered."""


def abandon_after_fork(one: ForkAware) -> None:
    """Call `one.abandon` in every forked child, for as long as `one` is alive."""
    _REGISTERED.add(one)


def _abandon_all() -> None:
    for one in _REGISTERED:
        one.abandon()


os.register_at_fork(after_in_child=_abandon_all)
