"""Keep BLAS on its calling thread while any merge whitens. Idle BLAS threads would spin on the merges' cores."""

import threading
from contextlib import ExitStack
from functools import cache
from typing import Final

from threadpoolctl import ThreadpoolController


class _SingleThreaded:
    """The limit belongs to the process, so the first merge to enter sets it and the last to leave lifts it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._num_users = 0
        self._limit = ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._num_users:
                self._limit.enter_context(_blas_libraries().limit(limits=1))
            self._num_users += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._num_users -= 1
            if not self._num_users:
                self._limit.close()


SINGLE_THREADED_BLAS: Final = _SingleThreaded()


@cache
def _blas_libraries() -> ThreadpoolController:
    return ThreadpoolController().select(user_api="blas")
