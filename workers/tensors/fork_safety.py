"""What becomes of a learner in a copy (a fork) of its process, where no other thread is.

A lock that one of them had is taken for ever there, and what it should have done is never done. So whoever waits for a
thread has an `abandon`, and asks for it with `abandon_in_copies` when it is made.
"""

from __future__ import annotations

import os
from typing import Final, Protocol
from weakref import WeakSet


class Abandoned(Protocol):
    """Something that waits for a thread."""

    def abandon(self) -> None:
        """Runs in the copy before anything else does: waits for nothing from now on."""


_HERE: Final = WeakSet[Abandoned]()
"""All of this process, since a hook of its own could never be taken back from something that is gone."""


def abandon_in_copies(one: Abandoned) -> None:
    """Has it abandoned in every copy of this process, for as long as it is there."""
    _HERE.add(one)


def _abandon_all() -> None:
    for one in _HERE:
        one.abandon()


os.register_at_fork(after_in_child=_abandon_all)
