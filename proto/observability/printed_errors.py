"""Find the error of a failed process in its output, whatever libraries print after it."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from isles.proto.observability.rotation import part_numbers, part_path

ERROR_PREFIX: Final = "isles: "
"""Begins the line with which a command of isles fails."""
RESTART_LINE: Final = "--- started again ---"
"""Separates an error from the output of the next process that writes to the same file."""
TAIL_BYTES: Final = 1 << 16
"""Searched at the end of a file. Reports of leaks at the exit take a few kilobytes."""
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
    own = exception = secondary = previous = ""
    is_in_traceback = is_in_thread = False
    for line in (RANK_PREFIX.sub("", one) for one in lines):
        if line.startswith(ERROR_PREFIX):
            own = line.removeprefix(ERROR_PREFIX)
        elif line.startswith("Traceback (most recent call last)"):
            is_in_traceback = not previous.startswith("Exception ignored")
            is_in_thread = previous.startswith("Exception in thread")
        elif is_in_traceback and line[:1].strip():
            is_in_traceback = False
            if is_in_thread or line.startswith(TORCHRUN_ERROR):
                secondary = line
            else:
                exception = line
        previous = line
    return (own or exception or secondary).strip()
