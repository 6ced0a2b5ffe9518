"""Atomic, durable file replacement."""

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def atomic_write(path: Path, content: str | bytes, *, mode: int | None = None, is_durable: bool = True) -> None:
    """Write a file atomically: readers see either the old or the new content.

    `mode` sets the permissions from creation; None uses the umask. `is_durable=False` skips fsync. A path must have
    only one writer at a time. Raises OSError if the write fails, leaving the old file in place.
    """
    with replacing(path, is_durable=is_durable) as partial:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        with open(os.open(partial, flags, 0o666 if mode is None else mode), "wb") as file:
            if mode is not None:
                change_mode(file.fileno(), mode)  # unlike os.open, ignores the umask
            file.write(content.encode() if isinstance(content, str) else content)


def change_mode(file: int | Path, mode: int) -> None:
    """Set a file's permissions, unless its disk has none to set. Raises OSError."""
    try:
        os.chmod(file, mode)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP):
            raise


@contextmanager
def replacing(path: Path, *, is_durable: bool = True) -> Iterator[Path]:
    """Yield an unused temporary path next to `path`, and rename it to `path` on success.

    An exception leaves `path` unchanged. The temporary name is fixed, so the next write removes leftovers of a crash.
    If other programs may write `path` or own files next to it, use `staged_file`. Raises OSError.
    """
    partial = path.with_name(f"{path.name}.tmp")
    partial.unlink(missing_ok=True)
    try:
        yield partial
        if is_durable:
            sync_path(partial)
        partial.replace(path)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise
    if is_durable:
        sync_folder(path.parent)


def sync_folder(path: Path) -> None:
    """Flush a folder's entries to disk, if its file system can. Raises OSError."""
    try:
        sync_path(path)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some shared file systems cannot fsync a directory
            raise


def sync_descriptor(descriptor: int) -> None:
    """Make an open file or directory survive a power failure. Raises OSError.

    Use this instead of `os.fsync`, which on macOS leaves the data in the drive's cache.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # Fall back only if the file system lacks the call. After an I/O error, a second sync may falsely succeed.
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY, errno.EOPNOTSUPP):
                raise
        else:
            return
    os.fsync(descriptor)


def sync_path(path: Path) -> None:
    """Flush a file or directory to disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)
