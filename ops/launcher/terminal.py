"""Let the launcher finish its shutdown after its terminal has closed."""

import errno
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, Final, TextIO

DETACHED_VARIABLE: Final = "_ISLES_DETACHED"
"""Tells a launcher that `--detach` has started it."""


class _Terminal(io.FileIO):
    """Discards output once the terminal is gone, which may be before SIGHUP arrives."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno not in (errno.EIO, errno.ENXIO):
                raise
            return len(data)


@contextmanager
def outliving_terminal() -> Iterator[None]:
    """Make writes to standard output and standard error succeed whether or not their terminal is still there."""
    with redirect_stdout(_tolerant(sys.stdout)), redirect_stderr(_tolerant(sys.stderr)):
        yield


def _tolerant(stream: TextIO) -> TextIO:
    if not stream.isatty():
        return stream
    stream.flush()
    terminal = io.BufferedWriter(_Terminal(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(terminal, stream.encoding, stream.errors, line_buffering=True)
