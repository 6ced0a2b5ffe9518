"""Run tasks that release the GIL on all available cores.

Threads live for one call, unless the process asks to keep them. Work is divided by size and never by thread count, so
results do not depend on the number of cores.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import numpy as np

from isles.proto.codec.chunks import Vector, spans
from isles.proto.runtime.cores import available_cores
from isles.proto.runtime.digests import begin_digest

TASK_VALUES: Final = 15 << 16
"""Values per task: the least common multiple of a step codec's block and a chunk of `sums.sum_of_squares`."""

_kept: Final[list[ThreadPoolExecutor]] = []
_helpers: Final[set[object]] = set()
"""A token for each running helper. Concurrent and nested calls start only as many more as there are cores left."""
os.register_at_fork(after_in_child=_helpers.clear)
os.register_at_fork(after_in_child=_kept.clear)


def run_all[Result](tasks: Iterable[Callable[[], Result]]) -> list[Result]:
    """Run `tasks` concurrently and return their results in order, or raise the error of the first that fails."""
    waiting = deque(enumerate(tasks))
    results: dict[int, Result] = {}
    errors: dict[int, Exception] = {}

    def run_next() -> None:
        try:
            index, task = waiting.popleft()
        except IndexError:
            return
        try:
            results[index] = task()
        except Exception as error:  # noqa: BLE001 # raised in the calling thread
            errors[index] = error

    def assist() -> None:
        while waiting and not errors:
            run_next()

    num_tasks, num_cores = len(waiting), available_cores()
    joins: list[Callable[[], object]] = []
    try:
        while waiting and not errors:
            joins += _start_helpers(assist, min(num_cores - len(_helpers), len(waiting)) - 1)
            run_next()
    finally:
        waiting.clear()
        for join in joins:
            join()
    try:
        if errors:
            raise errors[min(errors)]
    finally:
        errors.clear()  # a cycle through the traceback would keep the tasks' vectors alive
    return [results[index] for index in range(num_tasks)]


def _start_helpers(assist: Callable[[], None], count: int) -> Iterator[Callable[[], object]]:
    """Run `assist` on up to `count` threads, and yield for each a function that waits for it."""

    def run(helper: object) -> None:
        try:
            assist()
        finally:
            _helpers.discard(helper)

    def join(helper: object, future: Future[None]) -> None:
        if not future.cancel():  # in a nested call, all threads could otherwise wait for the queue
            future.result()
        _helpers.discard(helper)

    for _ in range(count):
        _helpers.add(helper := object())
        try:
            if _kept:
                yield partial(join, helper, _kept[-1].submit(run, helper))
            else:
                thread = threading.Thread(target=run, args=(helper,), name="isles-kernel")
                thread.start()
                yield thread.join
        except RuntimeError:  # no thread can start at the process limit or during interpreter shutdown
            _helpers.discard(helper)
            return


@contextmanager
def keeping_threads() -> Iterator[None]:
    """Reuse the helper threads within this block.

    A thread starts under the GIL, so on many cores the starts would take as long as a pass over a fragment.
    """
    num_helpers, ready = max(1, available_cores() - 1), threading.Event()
    with ThreadPoolExecutor(num_helpers, thread_name_prefix="isles-kernel") as executor:
        try:
            with suppress(RuntimeError):  # start all threads now, since a later failure would leave a task queued
                for _ in range(num_helpers):
                    executor.submit(ready.wait)
                _kept.append(executor)
            ready.set()
            yield
        finally:
            ready.set()
            _kept[:] = [other for other in _kept if other is not executor]


def run_spans[Result](task: Callable[[int, int], Result], size: int) -> list[Result]:
    """Call `task(first, last)` concurrently for consecutive ranges that cover `size` values."""
    return run_all(partial(task, first, last) for first, last in spans(size, TASK_VALUES))


def vector_digest(*vectors: Vector) -> str:
    """Hash the little-endian float32 bytes of `vectors`, on all cores if they are large."""
    num_tasks = sum(vector.size for vector in vectors) // TASK_VALUES
    digest = begin_digest(min(available_cores(), num_tasks) if num_tasks else 1)
    for vector in vectors:
        digest.update(np.ascontiguousarray(vector, "<f4").view(np.uint8).data)
    return digest.hexdigest()
