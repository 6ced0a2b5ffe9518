"""Skip the garbage collection at the interpreter's exit, where that is silent."""

import atexit
import gc
import os


def skip_last_collection() -> None:
    """Save the second that the interpreter spends on the objects of torch when this process exits.

    Extensions built with nanobind, such as triton's, report each object that was not freed as a leak. If one is
    loaded by then, the collection therefore runs, also over objects that were frozen earlier.
    """
    atexit.register(_prepare_exit, os.getpid())


def _prepare_exit(pid: int) -> None:
    has_nanobind = any(metaclass.__module__ == "nanobind" for metaclass in type.__subclasses__(type))
    if has_nanobind and os.getpid() == pid:  # a forked child must not free its parent's device objects
        gc.unfreeze()
    else:
        gc.freeze()
