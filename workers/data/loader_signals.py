"""Keep `DataLoader` workers alive through a stop signal that the training process handles.

A terminal, torchrun, SLURM and systemd signal all processes of a job. If the loader's workers died of it, torch would
raise an error at an arbitrary point of the training thread, before the last checkpoint, and a rank without a batch
would leave the others waiting. So the workers ignore the signals for which the training process has a handler when it
starts them, and end when their loader does.

Importing this module covers all forked workers. Others need `shield_spawned_workers`.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from functools import partial
from threading import Thread
from typing import Any, Final

from torch.utils.data import DataLoader
from torch.utils.data._utils import signal_handling

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

_handled_at_fork: Final = set[signal.Signals]()


def handled_signals() -> set[signal.Signals]:
    """Return the stop signals for which the program has installed a handler."""
    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    return {number for number, one in handlers.items() if callable(one) and one is not signal.default_int_handler}


def shield_spawned_workers(loader: DataLoader[Any]) -> None:
    """Make the workers that `loader` starts by `spawn` or `forkserver` leave the process group. Idempotent.

    Unlike forked workers, they still die of a signal that is sent to each process, or before they have started up.
    """
    init = loader.worker_init_fn
    if loader.num_workers and handled_signals() and getattr(init, "func", None) is not _leave_group:
        loader.worker_init_fn = partial(_leave_group, init)


def _leave_group(init: Callable[[int], None] | None, worker_id: int) -> None:
    if not _handled_at_fork:
        os.setpgid(0, 0)
    if init is not None:
        init(worker_id)


def _before_fork() -> None:
    _handled_at_fork.clear()
    if hasattr(signal, "sigwaitinfo"):  # not on macOS
        _handled_at_fork.update(handled_signals())


def _after_fork() -> None:
    """Extend the first call of a loader's worker, in this child only. Other children never make that call."""
    set_handlers = getattr(signal_handling, "_set_worker_signal_handlers", None)
    if _handled_at_fork and set_handlers is not None:
        vars(signal_handling)["_set_worker_signal_handlers"] = partial(_start_worker, set_handlers)


def _start_worker(set_handlers: Callable[[], None]) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, _handled_at_fork)
    set_handlers()
    Thread(target=_obey_parent, args=(os.getppid(), set(_handled_at_fork)), name="signals", daemon=True).start()


def _obey_parent(parent: int, numbers: set[signal.Signals]) -> None:
    """Exit on a signal from the parent, which ends its workers that way, or once the parent is gone."""
    while signal.sigwaitinfo(numbers).si_pid != parent and os.getppid() == parent:
        pass
    os._exit(0)


os.register_at_fork(before=_before_fork, after_in_child=_after_fork)
