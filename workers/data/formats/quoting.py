"""Tell whether the quotation marks of a table enclose its cells, as in CSV, or are text, as in GLUE's TSV files."""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

_ESCAPED_CELL: Final = re.compile(r'"[^"]*+(""[^"]*+)++"')
"""A cell with quotation marks in its text, as a CSV writer stores it."""


class Quoting(NamedTuple):
    is_quoted: bool = True
    doubtful_line: int = 0
    """In a file without quoting: the line, counted from 1, from which valid CSV quoting would join several."""


def fits(cells: Sequence[str], width: int) -> bool:
    """Return whether a row has `width` cells, apart from blank ones at its end."""
    return len(cells) >= width and not "".join(cells[width:]).strip()


def tsv_quoting(read_lines: Callable[[], Iterable[str]], width: int) -> Quoting:
    """Try both readings on all lines below the header. If both fail, choose the one that gets further."""
    has_bare_marks = has_escapes = has_opening = False
    plain_failure = math.inf
    for number, line in enumerate(read_lines(), 1):
        cells = line.rstrip("\n").split("\t")
        if line.strip() and not fits(cells, width):
            plain_failure = min(plain_failure, number)
        for cell in cells if '"' in line else ():
            has_opening |= cell.lstrip().startswith('"')
            has_bare_marks |= '"' not in cell.lstrip()[:1] and '"' in cell.replace('""', "")[:-1]
            has_escapes |= _ESCAPED_CELL.fullmatch(cell) is not None
    if not has_opening:
        return Quoting()
    quoted_failure, joined_line = _try_quoted(read_lines(), width)
    if min(quoted_failure, plain_failure) < math.inf:
        return Quoting(quoted_failure >= plain_failure)
    if has_escapes or not (has_bare_marks or (joined_line and width > 1)):
        return Quoting()
    return Quoting(False, joined_line)


def _try_quoted(lines: Iterable[str], width: int) -> tuple[float, int]:
    """Return the line of the first invalid row, or infinity; and that of the first row with several lines, or 0."""
    rows = csv.reader(lines, delimiter="\t", strict=True)
    start, joined_line = 1, 0
    try:
        for cells in rows:
            if "".join(cells).strip() and not fits(cells, width):
                return start, joined_line
            if rows.line_num > start:
                joined_line = joined_line or start
            start = rows.line_num + 1
    except csv.Error:
        return start, joined_line
    return math.inf, joined_line


def looks_joined(cells: Sequence[str], delimiter: str, *, is_spaced: bool) -> bool:
    """Return whether a row has several lines that look like rows themselves, as between two stray quotation marks."""
    if not any("\n" in cell and '"' not in cell for cell in cells) or (len(cells) == 1 and delimiter != "\t"):
        return False
    # In prose, a space or a line break follows a comma.
    separator = re.escape(delimiter) + ("" if is_spaced or delimiter == "\t" else r"(?=\S)")
    lines = filter(None, delimiter.join(cells).split("\n"))
    are_rows = [len(re.findall(separator, line)) == len(cells) - 1 for line in lines]
    return sum(are_rows) > max(1, len(are_rows) / 2) and are_rows[0]
