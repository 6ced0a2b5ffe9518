"""Split a process's output into lines, with few states of its progress bars. Performs no I/O."""

import math
import re
from typing import Final

BAR_SECONDS: Final = 60.0
"""Interval between two logged states of an unfinished line. tqdm draws ten in a second."""
LINE_BYTES_MAX: Final = 1 << 20
"""Output without a newline is passed on once it is this long."""
TERMINAL_CODES: Final = re.compile(rb"\x1b\[[0-9;?]*[A-Za-z]")
REDRAWN: Final = re.compile(rb"(?m)^.*\r(?=[^\r\n])")
"""The earlier states of a line that a progress bar draws again."""
LOWER_BAR: Final = re.compile(rb"\n(\r.*?)\x1b\[A")
"""A bar below another one: the cursor goes down, draws it, and goes up again."""


class PrintedLines:
    """Returns each line as a terminal would show it in the end, without colours."""

    def __init__(self) -> None:
        self._pending = self._shown = b""
        self._show_at = math.inf

    def feed(self, data: bytes, now: float, *, is_last: bool = False) -> list[bytes]:
        """Return the lines that `data` completes, and an unfinished one if that is due."""
        text, num_moves = self._pending + data, 1
        while num_moves:
            text, num_moves = LOWER_BAR.subn(rb"\1", text)
        *lines, self._pending = REDRAWN.sub(b"", text).split(b"\n")
        if is_last or len(self._pending) > LINE_BYTES_MAX:
            lines += filter(None, [self._pending])
            self._pending = b""
        if lines or self._pending == self._shown:
            self._show_at = math.inf
        if self._pending and now >= self._show_at:
            lines, self._shown, self._show_at = [self._pending], self._pending, math.inf
        elif self._pending:
            self._show_at = min(self._show_at, now + BAR_SECONDS)
        return [TERMINAL_CODES.sub(b"", line).rstrip(b"\r") for line in lines]
