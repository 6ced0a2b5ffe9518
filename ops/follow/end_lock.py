"""Keep the `run.finished` command of one start of `isles up` from acting on the next, whose hosts it may switch off.

The earlier launcher takes a lock, and then runs the command unless another start has been counted. The later one counts
its start, and then waits for the lock. So at least one of them notices the other.
"""

import os
import secrets
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from isles.ops.run_dir import RunFolder
from isles.proto.runtime.file_locks import is_locked, wait_for_lock

TOKEN_VARIABLE: Final = "_ISLES_END_EVENT"
"""Marks the command and what it starts, which must not wait for the command itself."""
POLL_SECONDS: Final = 0.2


@contextmanager
def end_lock(folder: RunFolder) -> Iterator[dict[str, str]]:
    """Hold the lock, if the disk allows that, and yield the variables for the command."""
    token = secrets.token_hex(8)
    with ExitStack() as stack:
        with suppress(OSError):
            folder.logs.mkdir(parents=True, exist_ok=True)  # a start that fails leaves no folder
            lock = stack.enter_context(_lock_file(folder).open("a", encoding="utf-8"))
            wait_for_lock(lock)
            lock.truncate(0)
            print(token, end="", file=lock, flush=True)
        yield {TOKEN_VARIABLE: token}


def await_end_command(folder: RunFolder) -> None:
    """Wait while an earlier start runs its `run.finished` command, which has a timeout."""
    path = _lock_file(folder)
    with suppress(OSError):
        if path.read_text(encoding="utf-8") == os.environ.get(TOKEN_VARIABLE):
            path.unlink()  # the command is resuming the run, and its launcher keeps the lock on the deleted file
    if is_locked(path):
        click.echo(f"Waiting for the run.finished command of the last start in {folder.path} to end.", err=True)
    while is_locked(path):
        time.sleep(POLL_SECONDS)


def _lock_file(folder: RunFolder) -> Path:
    return folder.logs / "on-event.lock"
