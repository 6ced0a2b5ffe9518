"""Keep `DataLoader` workers alive through a stop signal that the training process handles.

A terminal, torchrun, SLURM and systemd signal all processes of a job. If the loader's workers died of it, torch would
raise an error at an arbitrary point of the training thread, before the last checkpoint, and a rank without a batch
would leave the others waiting. So the workers take such signals only from their parent, and end with it.

Importing this module covers the workers that are forked while a handler is installed.
"""

import linecache
import multiprocessing
import os
import re
import signal
import sys
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial
from multiprocessing.util import register_after_fork
from threading import Thread
from typing import Any, Final
from weakref import WeakValueDictionary

from torch.utils.data import DataLoader

from isles.workers.learner import private_names
from isles.workers.learner.shared_patch import SharedPatch

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
PARENT_POLL_SECONDS: Final = 1.0
"""How long a worker may outlive a parent that died of the signal."""

_OWNERS: Final = WeakValueDictionary[int, object]()
_FILTERED: Final = set[signal.Signals]()
"""The signals to filter in the latest child. Chosen before the fork, since other fork hooks may reset handlers."""
FORKING: Final = SharedPatch[object](
    begin_loader_pass=lambda former, iterator, loader, *rest, **options: former(
        iterator, prefer_fork(loader), *rest, **options
    )
)
"""Applies `prefer_fork` to every loader."""


def protect_loader_workers(owner: object) -> None:
    """Protect the workers that are forked while `owner` exists from SIGTERM, even if its handler is installed later."""
    _ = private_names.loader_worker_loop  # a forked process could not report that it is missing
    _OWNERS[id(owner)] = owner


def prefer_fork(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Replace Python's default start method, `forkserver`, unless the loader names its own. Return the loader.

    Only a forked worker can filter signals. It also starts without importing the script's libraries again.
    """
    # The first method is the default. Asking for the chosen one without `allow_none` would prevent a later choice.
    method = multiprocessing.get_start_method(allow_none=True) or multiprocessing.get_all_start_methods()[0]
    is_default = loader.multiprocessing_context is None and method == "forkserver"
    if loader.num_workers and is_default and _may_fork(loader.dataset):
        loader.multiprocessing_context = "fork"
    return loader


def _may_fork(dataset: object) -> bool:
    """Return False if the script has chosen `forkserver`, or may read through threads, which a fork would lack."""
    main = vars(sys.modules["__main__"])
    source = "".join(linecache.getlines(main.get("__file__") or ""))
    if source and "__name__" not in source:  # each worker would run the script again, also after its loop
        FORKING.add(main["__file__"])
        return True
    shared = (*main.values(), *getattr(sys.modules.get(type(dataset).__module__), "__dict__", {}).values())
    return not (re.search("[\"']forkserver", source) or any(issubclass(type(one), Executor | Thread) for one in shared))


def shield_spawned_workers(loader: DataLoader[Any]) -> None:
    """Make the loader's workers forked ones, or leave the process group if they cannot filter signals. Idempotent.

    The latter concerns macOS and a script that chose `spawn` or `forkserver`. Such workers still die of a signal that
    is sent to each process, or before they have started up.
    """
    init = loader.worker_init_fn
    if loader.num_workers and _expected_signals() and getattr(init, "func", None) is not _leave_group:
        prefer_fork(loader).worker_init_fn = partial(_leave_group, init)


def _leave_group(init: Callable[[int], None] | None, worker_id: int) -> None:
    if not _FILTERED:
        os.setpgid(0, 0)
    if init is not None:
        init(worker_id)


def _expected_signals() -> set[signal.Signals]:
    """Return the stop signals that this process handles, or is going to."""
    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    handled = {number for number, one in handlers.items() if callable(one) and one is not signal.default_int_handler}
    return handled | {signal.SIGTERM} if _OWNERS else handled


def _choose_signals() -> None:
    _FILTERED.clear()
    if hasattr(signal, "sigtimedwait"):  # not on macOS
        _FILTERED.update(_expected_signals())


def _filter_signals(_: object) -> None:
    """Run in each process that `multiprocessing` forks. Only a blocked signal reveals its sender to Python."""
    if _FILTERED and vars(multiprocessing.current_process()).get("_target") is private_names.loader_worker_loop:
        signal.pthread_sigmask(signal.SIG_BLOCK, _FILTERED)
        Thread(target=_obey_parent, args=(os.getppid(), set(_FILTERED)), name="signals", daemon=True).start()


def _obey_parent(parent: int, numbers: set[signal.Signals]) -> None:
    """Exit on a signal from the parent, which ends its workers that way, or once the parent is gone."""
    while os.getppid() == parent:
        received = signal.sigtimedwait(numbers, PARENT_POLL_SECONDS)
        if received is not None and received.si_pid == parent:
            break
    os._exit(0)  # as torch's own handler does


os.register_at_fork(before=_choose_signals)
register_after_fork(_OWNERS, _filter_signals)
