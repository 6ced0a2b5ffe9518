"""Find the error of a failed process in its output, whatever libraries print after it."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from itertools import takewhile
from pathlib import Path
from typing import Final

from isles.proto.observability.rotation import part_numbers, part_path

ERROR_PREFIX: Final = "isles: "
"""Begins the line with which a command of isles fails."""
EXIT_PREFIX: Final = "The script failed with "
"""Begins a line that has a script's exception, which the last line of its traceback would not have in full."""
RESTART_LINE: Final = "--- started again ---"
"""Separates an error from the output of the next process that writes to the same file."""
TAIL_BYTES: Final = 1 << 16
"""Searched at the end of a file. Reports of leaks at the exit take a few kilobytes."""
TRACEBACK_LINE: Final = "Traceback (most recent call last):"
RANK_PREFIX: Final = re.compile(r"^\[rank\d+\]: ?")
"""torch.distributed puts this before each line of a traceback."""
TORCHRUN_ERROR: Final = "torch.distributed.elastic.multiprocessing.errors.ChildFailedError"
"""torchrun raises this after the traceback of the rank that failed."""


def read_last_lines(path: Path) -> list[str]:
    """Return the end of what the last process wrote to an output file; nothing if the file cannot be read."""
    try:
        if path.stat().st_size == 0 and (numbers := part_numbers(path)):
            path = part_path(path, numbers[-1])
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
            text = file.read().decode(errors="replace")
    except OSError:
        return []
    return text.rpartition(RESTART_LINE)[2].strip().splitlines()


def find_error(lines: Iterable[str]) -> str:
    """Return the last error of isles, or else the exception of the last traceback, or else an empty string.

    Tracebacks of exceptions that Python ignored, as it does at the exit, do not count. Those of other threads and of
    torchrun count only if there is no other.
    """
    lines = [RANK_PREFIX.sub("", line) for line in lines]
    own = [line.removeprefix(ERROR_PREFIX) for line in lines if line.startswith(ERROR_PREFIX)]
    last_part = takewhile(lambda line: TRACEBACK_LINE not in line, reversed(lines))  # not of a program that it ran
    noted = [line.removeprefix(EXIT_PREFIX) for line in last_part if line.startswith(EXIT_PREFIX)]
    return (own or noted or _last_traceback(lines) or [""])[-1].strip()


def find_traceback(lines: Iterable[str]) -> str:
    """Return the traceback that `find_error` would choose, or an empty string."""
    return "\n".join(_last_traceback(RANK_PREFIX.sub("", line) for line in lines))


def _last_traceback(lines: Iterable[str]) -> list[str]:
    """Return its lines, of which the last names the exception."""
    found: list[str] = []
    secondary: list[str] = []
    present: list[str] = []
    previous, is_in_thread = "", False
    for line in lines:
        if line.rstrip().endswith(TRACEBACK_LINE):  # a progress bar may precede it
            present = [] if "Exception ignored" in previous else [TRACEBACK_LINE]
            is_in_thread = "Exception in thread" in previous
        elif present and not line[:1].strip():
            present.append(line)
        elif present:
            if is_in_thread or line.startswith(TORCHRUN_ERROR):
                secondary = [*present, line]
            else:
                found = [*present, line]
            present = []
        previous = line
    return found or secondary
