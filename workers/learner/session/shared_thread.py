"""Find learners that take turns on one thread. They never wait, which would also stop the one that they wait for."""

import threading
from typing import Final

from isles.workers.learner.devices.fork_safety import abandon_after_fork

_THREADS: Final[dict[ThreadUse, threading.Thread]] = {}
"""The learners of this process that are in a run."""


class ThreadUse:
    """The thread of one learner: the one that has started it, and later the one of its last step."""

    def __init__(self) -> None:
        self.is_shared = False
        """Whether another learner used the same thread at the last `claim`. Any thread may read it."""
        abandon_after_fork(self)

    def claim(self) -> None:
        """Record that the learner runs on the calling thread."""
        thread = _THREADS[self] = threading.current_thread()
        self.is_shared = len(_THREADS) > 1 and list(_THREADS.copy().values()).count(thread) > 1

    def release(self) -> None:
        """Record that the learner has left its run."""
        _THREADS.pop(self, None)

    def abandon(self) -> None:
        """Forget the parent's learner in a forked child."""
        self.release()
