"""Tell whether the quotation marks of a table enclose its cells, as in CSV, or are text, as in GLUE's TSV files."""

import csv
import math
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from isles.workers.trainer.data.notes import Notes

_ESCAPED_CELL: Final = re.compile(r'"[^"]*+(""[^"]*+)++"')
"""A cell with quotation marks in its text, as a CSV writer stores it."""
CONVINCING_LINES: Final = 4
"""Fewer lines can have a row's number of delimiters by chance."""
USUAL_SHARE: Final = 0.25
"""A trait of this share of a file's rows is how the file was written, and no accident."""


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


class JoinedRows:
    """Finds the rows of a table whose lines look like rows themselves, as between two stray quotation marks.

    In prose, a space or a line break follows a comma. Such lines count only where the file's other rows are alike.
    """

    def __init__(self, delimiter: str, width: int, *, is_spaced: bool) -> None:
        self._delimiter, self._width = delimiter, width
        self._is_spaced = is_spaced or delimiter == "\t"
        self._tight_separator = re.compile(re.escape(delimiter) + r"(?=\S)")
        self._num_rows = self._num_like_prose = 0
        self._joined: list[int] = []
        self._doubtful: list[int] = []

    def add(self, number: int, lines: Sequence[str], cells: Sequence[str]) -> None:
        """Take the row that starts in line `number`, with its lines as they stand in the file."""
        if len(lines) == 1 and not any(cells):
            return
        self._num_rows += 1
        if len(lines) == 1:
            self._num_like_prose += not cells[-1] or any(cell.startswith(" ") for cell in cells[1:])
            return
        if self._width == 1:
            self._doubtful.append(number)
            return
        lines = [line for line in lines if line.strip()]
        are_rows = [fits(line.split(self._delimiter), self._width) for line in lines]
        are_tight_rows = [fits(self._tight_separator.split(line), self._width) for line in lines]
        if _are_mostly_rows(are_tight_rows) or (all(are_rows) and len(lines) >= CONVINCING_LINES):
            self._joined.append(number)
        elif _are_mostly_rows(are_rows):
            self._doubtful.append(number)

    def note(self, path: Path, notes: Notes, remedy: str) -> None:
        """Say where the joined rows start, once all rows were added."""
        if self._width == 1:  # any line is a whole row, so only a file that is full of such cells is beyond doubt
            are_real = len(self._doubtful) >= max(CONVINCING_LINES, USUAL_SHARE * self._num_rows)
        else:
            are_real = not self._is_spaced and self._num_like_prose < USUAL_SHARE * self._num_rows
        reason = "quotation marks enclose lines that look like rows"
        remedy = f"Check for a stray quotation mark. {remedy}"
        for number in sorted(self._joined + ([] if are_real else self._doubtful)):
            notes.add("Joined several lines in", "row", reason, f"{path}, line {number}", remedy)


def _are_mostly_rows(are_rows: Sequence[bool]) -> bool:
    """One end of a real cell often looks like a row too, so both must, or many lines."""
    count = sum(are_rows)
    return count > max(1, len(are_rows) / 2) and ((are_rows[0] and are_rows[-1]) or count >= CONVINCING_LINES)
