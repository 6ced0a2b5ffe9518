"""Find learners that take turns on one thread. They never wait, which would also stop the one that they wait for."""

from __future__ import annotations

import threading
from typing import Final
from weakref import WeakKeyDictionary

_THREADS: Final[WeakKeyDictionary[ThreadUse, threading.Thread]] = WeakKeyDictionary()
_LOCK: Final = threading.Lock()


class ThreadUse:
    """The thread of one learner: the one that has started it, and later the one of its last step."""

    def __init__(self) -> None:
        self.is_shared = False
        """Whether another learner used the same thread at the last `claim`. Any thread may read it."""

    def claim(self) -> None:
        """Record that the learner runs on the calling thread."""
        thread = threading.current_thread()
        with _LOCK:
            _THREADS[self] = thread
            self.is_shared = len(_THREADS) > 1 and list(_THREADS.values()).count(thread) > 1

    def release(self) -> None:
        """Record that the learner has left its run."""
        with _LOCK:
            _THREADS.pop(self, None)
