"""Run simulator seeds, optionally in parallel processes."""

import gc
import multiprocessing
import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

from isles.ops.simulation.mutations import without
from isles.ops.simulation.simulator import Report, Simulator


def run_seed(seed: int, missing_rule: str = "") -> Report:
    """Run one seed. `missing_rule` optionally names a mutation from `isles.ops.simulation.mutations`."""
    with without(missing_rule) if missing_rule else nullcontext(), _deferred_gc():
        return Simulator(seed).run()


def explore(seeds: Iterable[int], *, num_jobs: int, missing_rule: str = "") -> Iterator[Report]:
    """Run the seeds and yield their reports in completion order."""
    run = partial(run_seed, missing_rule=missing_rule)
    if num_jobs == 1:
        yield from map(run, seeds)
        return
    with multiprocessing.get_context("spawn").Pool(num_jobs, _prepare_process) as pool:
        yield from pool.imap_unordered(run, seeds)


@contextmanager
def _deferred_gc() -> Iterator[None]:
    """Defer garbage collection to the end of a run, which creates few cycles and many long-lived objects.

    Existing objects are frozen: in a test process, scanning them would take as long as the run itself.
    """
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.collect()
        gc.unfreeze()
        gc.enable()


def _prepare_process() -> None:
    """Ignore SIGINT in a pool worker. The parent terminates it, which avoids one traceback per worker."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.freeze()
