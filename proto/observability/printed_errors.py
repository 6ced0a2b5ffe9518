"""Find the last words of a process that has failed without logging an error.

They are only ever quoted. The kind of an error comes from the event `process.failed`.
"""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from isles.proto.observability.rotation import part_numbers, part_path

ERROR_PREFIX: Final = "isles: "
"""Begins the line with which a command of isles fails."""
RESTART_LINE: Final = "--- started again ---"
"""Separates the output of a process from that of the next one that writes to the same file."""
TAIL_BYTES: Final = 1 << 16
"""Searched at the end of a file. Reports of leaks at the exit take a few kilobytes."""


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


def last_words(lines: Iterable[str]) -> str:
    """Return the line with which a command of isles has failed, or else the last line, or else an empty string."""
    lines = list(lines)
    own = [line.removeprefix(ERROR_PREFIX) for line in lines if line.startswith(ERROR_PREFIX)]
    return (own or lines or [""])[-1].strip()
