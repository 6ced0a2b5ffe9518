"""Read the records of an Excel workbook (.xlsx)."""

import warnings
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import date, datetime, time, timedelta
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO, Final

lazy from openpyxl import load_workbook

from isles.proto.errors import UsageError, shown
from isles.workers.trainer.data.notes import Notes, RecordError
from isles.workers.trainer.data.records.layouts import Layouts
from isles.workers.trainer.data.records.values import TITLE_ROWS_MAX, header_names
from isles.workers.trainer.data.split_column import HELD_OUT
from isles.workers.trainer.data.split_names import splits_of

UNPACKED_BYTES_MAX: Final = 256 << 20
"""Largest workbook after decompression. All of its text is held in memory, and a small file can unpack to gigabytes."""

SHEET_ROWS_MAX: Final = 1 << 20
"""Excel's own limit. Only a damaged file numbers a row higher, and every row before it would be visited."""

Records = Iterator[tuple[str, dict[str, Any]]]


def workbook_records(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Records:
    """Yield `(place, record)` for the first visible sheet whose header names a layout, and report the other sheets."""
    records = _records(path, file, layouts, notes)
    try:
        while True:
            with warnings.catch_warnings(action="ignore"):  # about styles and extensions, which hold no data
                batch = list(islice(records, 64))
            if not batch:
                return
            yield from batch
    except UsageError, ImportError:
        raise
    except Exception as error:  # the errors of zipfile, the XML parser and openpyxl have no common base class
        raise UsageError(
            f"Cannot read the workbook {path}: {error!s:.200}. It is damaged, encrypted or not in the .xlsx format. "
            "Save it again as .xlsx without a password, or as CSV."
        ) from error


def _records(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Records:
    with zipfile.ZipFile(file) as archive:
        size = sum(member.file_size for member in archive.infolist())  # zipfile reads no more than these sizes
    if size > UNPACKED_BYTES_MAX:
        raise UsageError(
            f"{path} unpacks to {size >> 20:,} MiB, more than the limit of {UNPACKED_BYTES_MAX >> 20} MiB for a "
            "workbook. Save the sheet as CSV, which has no limit."
        )
    with ExitStack() as stack:
        # One view has the stored results of formulas, and the other tells a formula without a result from a blank.
        values, formulas = (
            stack.enter_context(closing(load_workbook(file, read_only=True, data_only=data_only, keep_links=False)))
            for data_only in (True, False)
        )
        is_read, sheets = False, values.worksheets
        if (rules := layouts.settings.data_rules).finds_joined_split_names:
            splits = splits_of({sheet.title: [sheet.title] for sheet in sheets}, rules)
            sheets = sorted(sheets, key=lambda sheet: splits[sheet.title] in HELD_OUT)
        for sheet in sheets:
            name, rows = f"{path}, sheet {shown(sheet.title)}", _rows(sheet, formulas[sheet.title])
            if not (head := list(islice(rows, TITLE_ROWS_MAX))):
                continue
            start = _header_index([cells for _, cells in head], layouts)
            if sheet.sheet_state != "visible":
                notes.skip("sheet", "hidden", name)
            elif start is None:
                columns = max((cells for _, cells in head), key=lambda cells: sum(cell != "" for cell in cells))
                remedy = "To read one, pass --text-column, or --prompt-column and --completion-column."
                notes.skip("sheet", "unknown columns", f"{name} with {', '.join(map(shown, columns[:50]))}", remedy)
            elif is_read:
                notes.skip("sheet", "one sheet of a workbook is read", name, "To read one, save it as its own file.")
            else:
                is_read = True
                for number, _ in head[:start]:
                    notes.skip("title row", "above the header", f"{name}, row {number}")
                yield from _sheet_records(name, chain(head[start:], rows), notes)


def _header_index(rows: list[list[Any]], layouts: Layouts) -> int | None:
    """Return the index of the first row that names a layout, unless it is data under an earlier header."""
    for index, cells in enumerate(rows):
        names = [str(cell) for cell in cells if cell != ""]
        if layouts.matching(names):
            earlier = (sum(str(cell).isidentifier() for cell in row) for row in rows[:index])
            return None if len(names) > 1 and len(names) in earlier else index
    return None


def _sheet_records(name: str, rows: Iterator[tuple[int, list[Any]]], notes: Notes) -> Records:
    number, first = next(rows)
    header = header_names(list(map(str, first)), f"{name}, row {number}")
    for number, cells in rows:
        place = f"{name}, row {number}"
        if cells == first:
            notes.skip("row", "repeats the header", place)
            continue
        record = dict.fromkeys(filter(str.strip, header), "")
        for index, cell in enumerate(cells):
            if index < len(header) and header[index].strip():
                record[header[index]] = cell
            elif cell != "" and not (index == 0 and str(cell).isdecimal()):  # pandas puts its index there
                notes.ignore("unnamed column", str(index + 1), place, "To use it, give it a name in the header.")
        yield place, record


def _rows(values: Any, formulas: Any) -> Iterator[tuple[int, list[Any]]]:
    """Yield the number and the cells of each row that is not blank."""
    for sheet in (values, formulas):
        sheet.reset_dimensions()  # some programs store a size that is too small, which would drop rows
    for number, (cells, sources) in enumerate(zip(values.rows, formulas.rows, strict=True), 1):
        if number > SHEET_ROWS_MAX:
            raise ValueError(f"a sheet has more than {SHEET_ROWS_MAX:,} rows")
        row = list(map(_value, cells, sources, strict=True))
        while row and not str(row[-1]).strip():
            row.pop()
        if row:
            yield number, row


def _value(cell: Any, source: Any) -> str | RecordError:
    """Return a cell as the text that a CSV file would hold, without its number format."""
    value = cell.value
    if cell.data_type == "e":
        return RecordError("a cell holds a formula error such as #N/A; fix the formula")
    if value is None and source.data_type == "f" and cell.data_type != "str":
        return RecordError("a formula has no stored result; open and save the workbook, or format the cell as text")
    if isinstance(value, datetime) and value.time() == time():
        value = value.date()
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, float):
        return f"{value:.15g}"  # Excel's precision, which hides the rounding error of 0.1 + 0.2
    if isinstance(value, int | date | time | timedelta):
        return str(value)
    return (value or "").replace("_x000D_", "\r").replace("\r\n", "\n").replace("\r", "\n")
