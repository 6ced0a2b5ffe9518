"""Show on standard error how much of the input files has been read."""

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final, Self

from rich.console import Console
from rich.progress import Progress

QUIET_SECONDS: Final = 5.0
"""Shortest time between two plain progress lines."""


class ReadProgress:
    """A progress bar on a terminal, and at most ten plain lines elsewhere. Use it as a context manager."""

    def __init__(self, title: str, files: Sequence[Path]) -> None:
        self._title = title
        self._total = max(1, sum(path.stat().st_size for path in files))
        self._finished = 0
        self._printed_tenths = 0
        self._printed_at = time.monotonic()
        self._bar = Progress(console=Console(stderr=True), transient=True, redirect_stdout=False)
        self._task = self._bar.add_task(title, total=self._total)
        self._is_terminal = sys.stderr.isatty()

    def __enter__(self) -> Self:
        if self._is_terminal:
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_terminal:
            self._bar.stop()

    @contextmanager
    def open(self, path: Path) -> Iterator[BinaryIO]:
        """Open a file, and count it as read when it is closed."""
        with path.open("rb") as file:
            yield file
        self._finished += path.stat().st_size

    def skip(self, files: Sequence[Path]) -> None:
        """Count files as read without opening them."""
        self._finished += sum(path.stat().st_size for path in files)

    def update(self, file: BinaryIO) -> None:
        """Advance to the current position of the open file."""
        done = self._finished + file.tell()
        tenths = 10 * done // self._total
        if self._is_terminal:
            self._bar.update(self._task, completed=done)
        elif tenths > self._printed_tenths and time.monotonic() - self._printed_at >= QUIET_SECONDS:
            self._printed_tenths, self._printed_at = tenths, time.monotonic()
            sys.stderr.write(f"{self._title}: {done / self._total:.0%} of {self._total / 1e6:,.1f} MB\n")
