"""Read the pipes of a child without blocking."""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from isles.ops.processes.printed_lines import PrintedLines

READ_BYTES: Final = 1 << 16
POLL_BYTES_MAX: Final = 1 << 22
"""A child that prints without pause must not keep its supervisor from other work. This is more than a pipe holds."""


class PipeReader:
    def __init__(self, descriptor: int) -> None:
        os.set_blocking(descriptor, False)
        self._descriptor = descriptor
        self._lines = PrintedLines()

    def read(self, *, is_last: bool = False) -> list[bytes]:
        """Return the new lines, and with `is_last` also an unfinished one."""
        data = bytearray()
        with suppress(BlockingIOError):
            while len(data) < POLL_BYTES_MAX and (more := os.read(self._descriptor, READ_BYTES)):
                data += more
        return self._lines.feed(bytes(data), time.monotonic(), is_last=is_last)


@contextmanager
def named_pipe() -> Iterator[tuple[Path, int]]:
    """Yield the path and the reading end of a new pipe. Unlike a descriptor, a path survives any wrapper script."""
    with tempfile.TemporaryDirectory(prefix="isles-") as folder:
        os.mkfifo(path := Path(folder, "events"), 0o600)
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            yield path, descriptor
        finally:
            os.close(descriptor)
