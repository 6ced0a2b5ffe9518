"""Files that are there whole or not at all, whatever happens while they are written."""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def write_whole(path: Path, content: str | bytes, *, mode: int | None = None, is_durable: bool = True) -> None:
    """Makes `content` that of a file; readers see all of it, or what was there before.

    `mode` are the file's permissions from its first moment on; None = those that the process gives to new files. What
    is not `is_durable` costs no wait for the disk. One writer of a path at a time. Raises OSError, and then leaves
    everything as it was.
    """
    with replacing(path, is_durable=is_durable) as partial:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        with open(os.open(partial, flags, 0o666 if mode is None else mode), "wb") as file:
            if mode is not None:
                os.fchmod(file.fileno(), mode)  # which asks for no umask
            file.write(content.encode() if isinstance(content, str) else content)


@contextmanager
def replacing(path: Path, *, has_rivals: bool = False, is_durable: bool = True) -> Iterator[Path]:
    """Gives a path beside `path`, where nothing is; the file that is made there takes its place at the end.

    An exception leaves `path` as it was. What a crash leaves behind is overwritten the next time, unless `path`
    `has_rivals`: others that write it at the same moment, or have files of their own beside it. Nor does a file take
    the place of a device or a pipe of theirs. Raises OSError.
    """
    if has_rivals and path.exists() and not path.is_file():
        raise OSError(errno.EINVAL, "what is there is no ordinary file")
    partial = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp" if has_rivals else f"{path.name}.tmp")
    partial.unlink(missing_ok=True)
    try:
        yield partial
        if is_durable:
            _sync(partial)
        partial.replace(path)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise
    if not is_durable:
        return
    try:
        _sync(path.parent)
    except OSError as error:
        if error.errno != errno.EINVAL:  # by which some shared folders say that they cannot do that
            raise


def _sync(path: Path) -> None:
    """Makes a file's bytes durable, or which files are in a folder. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
