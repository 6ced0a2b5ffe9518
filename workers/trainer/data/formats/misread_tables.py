"""Name the cause when the rows of a CSV file do not fit its first line."""

import csv
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from isles.workers.trainer.data.formats.quoting import fits

DELIMITERS: Final = ",\t;|"
NAME_CHARACTERS_MAX: Final = 100
"""A longer cell is no column's name."""
SINGLE_QUOTES: Final = "encloses cells in single quotes, and CSV needs double quotes"


def foreign_dialect(lines: Sequence[str], delimiter: str) -> str:
    """Return the cause and the remedy if these first lines are a table, but only in a form that isles does not read."""
    if _rows(lines, delimiter, '"') is not None:
        return ""
    for quote in "\"'":
        for mark in DELIMITERS:
            if not (rows := _rows(lines, mark, quote)) or len({len(row) for row in rows}) > 1 or len(rows[0]) < 2:
                continue
            has_header = max(map(len, rows[0])) <= NAME_CHARACTERS_MAX
            causes = [*([] if has_header else ["has no header row"]), *([SINGLE_QUOTES] if quote == "'" else [])]
            if causes:
                return (
                    f"The file {', and '.join(causes)}. {_conversion(mark, quote, 0 if has_header else len(rows[0]))}"
                )
    return ""


def single_quotes(lines: Sequence[str], delimiter: str, width: int) -> str:
    """Return the cause and the remedy if the lines of one row fit with single quotes, and otherwise an empty string."""
    rows = list(csv.reader(lines, delimiter=delimiter, quotechar="'"))
    if len(rows) == 1 and len(rows[0]) == width and lines[-1].count("'") > 1:
        return f"The file {SINGLE_QUOTES}. {_conversion(delimiter, "'", 0)}"
    return ""


def _rows(lines: Sequence[str], delimiter: str, quote: str) -> list[list[str]] | None:
    """Return the rows, or None if they do not fit the first. The lines may end within the last row."""
    with suppress(csv.Error):
        reader = csv.reader(lines, delimiter=delimiter, quotechar=quote, skipinitialspace=True)
        rows = [row for row in reader if "".join(row).strip()]
        if all(fits(row, len(rows[0])) for row in rows[:-1]):
            return rows[:-1]
    return None


def _conversion(delimiter: str, quote: str, num_unnamed: int) -> str:
    arguments = [f"sep={delimiter!r}", *([f"quotechar={quote!r}"] if quote == "'" else [])]
    arguments += [f"names=[...{num_unnamed} column names...]"] if num_unnamed else []
    return f"Convert it, as with pandas.read_csv(FILE, {', '.join(arguments)}).to_csv(NEW_FILE, index=False)."
