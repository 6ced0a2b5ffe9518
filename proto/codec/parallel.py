"""Run tasks that release the GIL on all available cores.

Threads live for one call, so a forked process inherits no pool. Work is divided by size and never by thread count, so
results do not depend on the number of cores.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

import numpy as np

from isles.proto.codec.chunks import Vector, spans
from isles.proto.digests import begin_digest
from isles.proto.runtime.cores import available_cores

_Result = TypeVar("_Result")

TASK_VALUES: Final = 15 << 16
"""Values per task: the least common multiple of a step codec's block and a chunk of `sums.sum_of_squares`."""


def run_all(tasks: Iterable[Callable[[], _Result]]) -> list[_Result]:
    """Run `tasks` concurrently and return their results in order, or raise the error of the first that fails."""
    waiting = deque(enumerate(tasks))
    results: dict[int, _Result] = {}
    errors: dict[int, Exception] = {}

    def work() -> None:
        while not errors:
            try:
                index, task = waiting.popleft()
            except IndexError:
                return
            try:
                results[index] = task()
            except Exception as error:  # noqa: BLE001 # raised in the calling thread
                errors[index] = error

    num_tasks, threads = len(waiting), []
    try:
        with suppress(RuntimeError):  # no thread can start at the process limit or during interpreter shutdown
            for _ in range(min(available_cores(), num_tasks) - 1):
                thread = threading.Thread(target=work, name="isles-kernel")
                thread.start()
                threads.append(thread)
        work()
    finally:
        waiting.clear()
        for thread in threads:
            thread.join()
    try:
        if errors:
            raise errors[min(errors)]
    finally:
        errors.clear()  # a cycle through the traceback would keep the tasks' vectors alive
    return [results[index] for index in range(num_tasks)]


def run_spans(task: Callable[[int, int], _Result], size: int) -> list[_Result]:
    """Call `task(first, last)` concurrently for consecutive ranges that cover `size` values."""
    return run_all(partial(task, first, last) for first, last in spans(size, TASK_VALUES))


def vector_digest(*vectors: Vector) -> str:
    """Hash the little-endian float32 bytes of `vectors`, on all cores if they are large."""
    num_tasks = sum(vector.size for vector in vectors) // TASK_VALUES
    digest = begin_digest(min(available_cores(), num_tasks) if num_tasks else 1)
    for vector in vectors:
        digest.update(np.ascontiguousarray(vector, "<f4").view(np.uint8).data)
    return digest.hexdigest()
