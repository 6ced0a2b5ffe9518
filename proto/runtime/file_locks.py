"""Advisory locks on open files and folders.

The kernel releases a lock when its file is closed or its process dies, so a crash leaves nothing to clean up. These are
`flock` locks, as in every release, so processes of different releases exclude each other.
"""

import errno
import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

WORKER_LOCK: Final = "worker.lock"
"""The file that a worker locks in its checkpoint folder. It also marks a folder as one."""
NO_LOCKS: Final = frozenset({errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP})
"""Error numbers of file systems that do not support locks."""
PROBE_SECONDS: Final = 0.005
"""Pause for a reader that has a lock in `is_locked`, which takes microseconds."""
PROBES_MAX: Final = 400
"""Pauses after which a shared lock counts as a holder's."""


def try_lock(file: int | IO[Any], *, is_shared: bool = False) -> bool:
    """Lock an open file without waiting. Return False if a conflicting lock is held.

    Raises:
        OSError: If the file cannot be locked, for example with an error number in `NO_LOCKS`.
    """
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def take_lock(file: int | IO[Any]) -> bool:
    """Like `try_lock`, but outwait the shared locks with which `is_locked` tests for a holder."""
    for _ in range(PROBES_MAX):
        if try_lock(file):
            return True
        if not try_lock(file, is_shared=True):
            break
        fcntl.flock(file, fcntl.LOCK_UN)
        time.sleep(PROBE_SECONDS)
    return False


def wait_for_lock(file: int | IO[Any], *, is_shared: bool = False) -> None:
    """Lock an open file, waiting for as long as a conflicting lock is held."""
    fcntl.flock(file, fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX)


def is_locked(path: Path) -> bool:
    """Return whether a process is known to hold the exclusive lock of `path`. False if the file cannot be probed."""
    with suppress(OSError), path.open("rb") as file:
        return not try_lock(file, is_shared=True)
    return False


@contextmanager
def open_folder(path: Path) -> Iterator[int]:
    """Yield a descriptor of a folder, on which the folder itself can be locked until the block ends."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
