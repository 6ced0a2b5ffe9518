"""Speed up the start and the exit of every Python process that has this folder on its PYTHONPATH."""

import atexit
import gc
import os

YOUNG_COLLECTIONS = 200
"""Collections of the second generation before a full one. With the default of 10, those take a tenth of an import."""


def skip_last_collection(pid):
    """Keep the interpreter from scanning the objects of torch at the exit, as the `isles` command does."""
    has_nanobind = any(metaclass.__module__ == "nanobind" for metaclass in type.__subclasses__(type))
    if os.getpid() == pid and not has_nanobind:  # a forked child must not depend on this
        gc.freeze()


gc.set_threshold(*gc.get_threshold()[:2], YOUNG_COLLECTIONS)
atexit.register(skip_last_collection, os.getpid())
