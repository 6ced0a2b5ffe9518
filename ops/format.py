"""Human-readable number formats, and console and table helpers."""

import os
import sys
from collections.abc import Iterable, Sequence
from typing import Final

lazy from rich import box
lazy from rich.console import Console, RenderableType
lazy from rich.table import Table

from isles.proto.errors import printable as printable  # noqa: PLC0414
from isles.proto.runtime.quantities import amount as amount  # noqa: PLC0414
from isles.proto.runtime.quantities import bytes_text as bytes_text  # noqa: PLC0414
from isles.proto.runtime.quantities import counted as counted  # noqa: PLC0414

BARS: Final = "▁▂▃▄▅▆▇█"
NOT_FINITE: Final = "not finite"
"""Shown for NaN and infinity."""
FILE_WIDTH: Final = 120
"""Output width in columns for files and pipes."""


def make_console() -> Console:
    """Create a stdout console as wide as the terminal, or `FILE_WIDTH` if there is none."""

    class PipeSafeConsole(Console):
        """Discards output after a broken pipe, so that `isles up | head` does not end the run."""

        def on_broken_pipe(self) -> None:
            self.quiet = True
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())

    console = PipeSafeConsole()
    return console if console.is_terminal else PipeSafeConsole(width=FILE_WIDTH)


def show(parts: Iterable[RenderableType]) -> None:
    """Print each part to stdout."""
    console = make_console()
    for part in parts:
        console.print(part)


def make_table(left: Sequence[str], right: Sequence[str]) -> Table:
    """Create a table with left-aligned text columns followed by right-aligned number columns."""
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, padding=(0, 0, 0, 1))
    for name in left:
        table.add_column(name, no_wrap=True)
    for name in right:
        table.add_column(name, justify="right", no_wrap=True)
    return table


def fragments_text(count: int, *, has_buffers: bool) -> str:
    """Format a fragment count: `4 fragments`, `4 fragments and buffers`."""
    return counted(count, "fragment") + (" and buffers" if has_buffers else "")


def rate(value: float) -> str:
    """Format a rate with three significant digits, or as an integer from 100 up."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def loss_text(value: float) -> str:
    """Format a loss with three decimals, or with two significant digits if those would hide it."""
    return f"{value:.2g}" if 0 < abs(value) < 0.01 else f"{value:.3f}"


def metric_text(value: float | None) -> str:
    """Format a validation metric of any size. None stands for NaN or infinity."""
    if value is None:
        return NOT_FINITE
    return f"{value:.4f}" if not value or 0.001 <= abs(value) < 1e6 else f"{value:.3e}"


def percent(fraction: float) -> str:
    """Format a fraction in [0, 1] as a percentage, never rounding up to 100 %."""
    return f"{min(fraction * 100, 99.9):.1f} %" if fraction < 1 else "100 %"


UNIT_SECONDS: Final = {"": 1, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
"""The units in which flags take a time."""


def seconds_text(seconds: float) -> str:
    """Format a duration: `4.2 s`, `38 s`, `3 min 05 s`, `2 h 10 min`, `3 d 4 h`."""
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} min {whole % 60:02d} s"
    if whole < 86_400:
        return f"{whole // 3600} h {whole % 3600 // 60:02d} min"
    return f"{whole // 86_400} d {whole % 86_400 // 3600} h"


def hours_text(seconds: float) -> str:
    """Format a sum of machines' times in the unit in which they are rented: `50 s`, `3 min 05 s`, `1,234.5 h`."""
    return seconds_text(seconds) if round(seconds) < 3600 else f"{seconds / 3600:,.1f} h"


def brief(seconds: float) -> str:
    """Format a duration that may be below a second: `0.4 ms`, `12 ms`, `1.5 s`."""
    if seconds < 0.995:
        return f"{rate(seconds * 1000)} ms" if seconds * 1000 >= 99.5 else f"{seconds * 1000:.2g} ms"
    return seconds_text(seconds)


def sparkline(values: Sequence[float], width: int) -> str:
    """Draw at most `width` bars, scaled by the square root of each value's distance from the minimum.

    The square root keeps the slope visible in the flat tail of a loss curve.
    """
    if not values or width < 1:
        return ""
    if len(values) > width:
        step = (len(values) - 1) / max(1, width - 1)
        values = [values[round(n * step)] for n in range(width)]
    low, high = min(values), max(values)
    if high <= low:
        return BARS[0] * len(values)
    return "".join(BARS[round(((value - low) / (high - low)) ** 0.5 * (len(BARS) - 1))] for value in values)
