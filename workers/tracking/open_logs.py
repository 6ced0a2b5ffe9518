"""Make the text files that a script holds open append, since each worker would write at a position of its own."""

import fcntl
import gc
import io
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def append_from_now_on(paths: Iterable[Path]) -> None:
    """Set O_APPEND on this process's text streams that write these files, and do not read them."""
    files = {_identity(path) for path in paths} - {None}
    descriptors = {number for number in map(int, os.listdir("/dev/fd")) if _identity(number) in files}
    for stream in gc.get_objects() if descriptors else ():  # a descriptor does not tell text from an archive that seeks
        if issubclass(type(stream), io.TextIOWrapper):
            with suppress(OSError, ValueError):  # closed, or not of a file
                if (number := stream.fileno()) in descriptors and not stream.readable():
                    fcntl.fcntl(number, fcntl.F_SETFL, fcntl.fcntl(number, fcntl.F_GETFL) | os.O_APPEND)


def _identity(file: Path | int) -> tuple[int, int] | None:
    with suppress(OSError):
        status = os.stat(file)
        return status.st_dev, status.st_ino
    return None
