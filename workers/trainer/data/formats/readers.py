"""Stream the records of data files, each with the place it came from.

JSON and CSV are parsed with the standard library: `datasets` reports no line numbers and needs one schema, format and
encoding for all files. `ijson` reports none either, refuses NaN and large integers, and alters lone surrogates.
"""

import csv
import io
import json
import lzma
import re
import shutil
import tempfile
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from compression import zstd
from contextlib import ExitStack, contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO, Final, TextIO

lazy import pyarrow as pa
lazy import pyarrow.parquet as pq

from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats.detection import HEAD_BYTES, decompressed, suffix_of
from isles.workers.trainer.data.formats.encoding import (
    checked_encoding,
    invalid_byte,
    is_binary,
    needs_whole_check,
    open_text,
    refuse_utf_8,
)
from isles.workers.trainer.data.formats.misread_tables import DELIMITERS, foreign_dialect, single_quotes
from isles.workers.trainer.data.formats.quoting import JoinedRows, fits, tsv_quoting
from isles.workers.trainer.data.formats.tokens import token_blocks
from isles.workers.trainer.data.formats.workbooks import workbook_records
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.fields import Report
from isles.workers.trainer.data.records.layouts import Document, Layouts, Tokens
from isles.workers.trainer.data.records.messages import MESSAGES_MAX
from isles.workers.trainer.data.records.values import TITLE_ROWS_MAX, column_key, header_names

RECORD_CHARS_MAX: Final = 16_000_000
"""Largest record. A record is held in memory whole; plain text and token files are streamed and have no limit."""

BLOCK_SIZE: Final = 1 << 16
TABLE_BATCH_ROWS: Final = 64
WEB_ARCHIVE: Final = "a WARC web archive; extract its text to JSONL first, for example with datatrove"

SURROGATE: Final = re.compile("[\ud800-\udfff]")
_SPACE: Final = re.compile(r"[\s\ufeff]*")

Records = Iterator[tuple[str, Any]]


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """Turn the errors of an unreadable or damaged file into a UsageError that names it."""
    try:
        yield
    except UsageError:
        raise
    except UnicodeError as error:
        raise UsageError(f"Cannot read {path}: {error}. Check --encoding, or repair the file.") from error
    except (OSError, EOFError, ValueError, RecursionError, zlib.error, lzma.LZMAError, zstd.ZstdError) as error:
        raise UsageError(f"Cannot read {path}: {error}. Repair the file or remove it from the data.") from error


class BinaryFileError(Exception):
    """A file that may have any content does not hold text."""


def read_text(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Records:
    """Yield a file as one lazy document, unless it holds JSON records. Raises BinaryFileError if it is not text."""
    for stream, head in _unless_garbled(path, file, layouts, notes):
        if is_web_archive(head, layouts):
            notes.skip("file", WEB_ARCHIVE, path)
            return
        if is_binary(path, head, layouts.settings):
            raise BinaryFileError
        with open_text(stream, checked_encoding(path, head, layouts.settings)) as text:
            if is_json(head.decode(text.encoding, "ignore"), layouts):
                yield from _json_records(path, text, layouts, notes)
            else:
                yield str(path), Document(text_blocks(path, text))


def read_json(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Records:
    for stream, head in _unless_garbled(path, file, layouts, notes):
        with _record_text(path, stream, head, layouts) as text:
            yield from _json_records(path, text, layouts, notes)


def read_csv(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Records:
    for stream, head in _unless_garbled(path, file, layouts, notes):
        with _record_text(path, stream, head, layouts) as text:
            yield from _csv_records(path, text, layouts, notes)


def read_workbook(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Records:
    with _seekable(file) as content:
        for place, record in workbook_records(path, content, layouts, notes):
            _check_size(sum(len(value) for value in record.values() if isinstance(value, str)), place)
            yield place, record


def read_table(path: Path, file: BinaryIO, _layouts: Layouts, _notes: Notes) -> Records:
    return batch_records(path, table_batches(path, file))


def read_tokens(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Records:
    """Yield a file as one lazy record of token IDs."""
    size = file.seek(0, io.SEEK_END)
    file.seek(0)
    for stream, _ in _unless_empty(path, file, notes):
        yield str(path), Tokens(token_blocks(path, stream, layouts.settings, size if stream is file else None))


def _unless_empty(path: Path, file: BinaryIO, notes: Notes) -> Iterator[tuple[Any, bytes]]:
    """Yield a file's decompressed content and its first bytes once, or skip the file."""
    with decompressed(file) as stream:
        if head := stream.peek(HEAD_BYTES)[:HEAD_BYTES]:
            yield stream, head
        else:
            notes.skip("file", "empty", path)


def _unless_garbled(path: Path, file: BinaryIO, layouts: Layouts, notes: Notes) -> Iterator[tuple[Any, bytes]]:
    """Do what `_unless_empty` does. Raises UsageError for UTF-8 that `--encoding` would garble."""
    with ExitStack() as stack:  # leaving `decompressed` closes a plain file
        if needs_whole_check(path, layouts.settings):
            refuse_utf_8(path, stack.enter_context(decompressed(file)), layouts.settings)
            file.seek(0)
        yield from _unless_empty(path, file, notes)


def _record_text(path: Path, stream: Any, head: bytes, layouts: Layouts) -> TextIO:
    if head.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise UsageError(f"{path} is a workbook or an archive, despite its name. Save it as .xlsx, or unpack it.")
    return open_text(stream, checked_encoding(path, head, layouts.settings))


def is_web_archive(head: bytes, layouts: Layouts) -> bool:
    """Recognise a WARC file that has another extension."""
    return layouts.settings.data_rules.detects_formats_by_content and re.match(rb"WARC/\d\.\d+\r?\n", head) is not None


@contextmanager
def _seekable(file: BinaryIO) -> Iterator[BinaryIO]:
    """Yield a file's content with random access, in a temporary file if it is compressed."""
    with decompressed(file) as stream:
        if stream is file:
            yield file
            return
        with tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(stream, copy)
            copy.seek(0)
            yield copy


def table_batches(path: Path, file: BinaryIO) -> Iterator[Any]:
    """Yield the rows of a parquet or Arrow file as small record batches."""
    is_arrow = suffix_of(path) in (".arrow", ".feather")
    with path.open("rb") as other, decompressed(other) as start:
        is_stream = is_arrow and start.read(6) != b"ARROW1"  # the marker of Arrow's file format, also called Feather
    with decompressed(file) if is_stream else _seekable(file) as content:
        if is_stream:
            batches = pa.ipc.open_stream(content)
        elif is_arrow:
            reader = pa.ipc.open_file(content)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            table = pq.ParquetFile(content, buffer_size=BLOCK_SIZE, pre_buffer=False)
            batches = table.iter_batches(TABLE_BATCH_ROWS, use_threads=False)
        for batch in batches:
            yield from (batch.slice(row, TABLE_BATCH_ROWS) for row in range(0, len(batch), TABLE_BATCH_ROWS))


def image_columns(schema: Any) -> list[str]:
    """Return the columns of an Arrow schema that can hold image files."""
    columns = [field.name for field in schema if "binary" in str(field.type) and "list" not in str(field.type)]
    return [name for name in columns if column_key(name) in ("image", "img")] or columns


def batch_records(path: Path, batches: Iterable[Any], number: int = 0) -> Records:
    """Yield the rows of Arrow record batches, which follow `number` earlier rows of the file."""
    for batch in batches:
        is_large = batch.nbytes > RECORD_CHARS_MAX
        for index, row in enumerate(batch.to_pylist()):
            number += 1
            if is_large:
                _check_size(batch.slice(index, 1).nbytes, f"{path}, row {number}")
            yield f"{path}, row {number}", {name: _without_nulls(value) for name, value in row.items()}


def _without_nulls(value: Any) -> Any:
    """Remove the fields that Arrow adds to a struct because other rows have them."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return [_without_nulls(item) for item in value]
    return value


def _check_size(size: int, place: str) -> None:
    if size > RECORD_CHARS_MAX:
        raise UsageError(
            f"{place}: the record is larger than the limit of {RECORD_CHARS_MAX:,} characters. "
            "Split it into several records, or store long text as a .txt file."
        )


def _check_encoding(text: str, path: Path, line: int, encoding: str) -> None:
    if not text.isascii() and (match := SURROGATE.search(text)):
        line += text.count("\n", 0, match.start())
        raise invalid_byte(path, f"{path}, line {line}", ord(match[0]) & 255, encoding)


def text_blocks(path: Path, text: TextIO) -> Iterator[str]:
    """Yield a file's text in blocks. Raises UsageError at a byte that could not be decoded."""
    line = 1
    while block := text.read(BLOCK_SIZE):
        _check_encoding(block, path, line, text.encoding)
        line += block.count("\n")
        yield block


def is_json(head: str, layouts: Layouts) -> bool:
    """Recognise JSON records in a file that has another extension."""
    names = re.findall(r'"([^"]+)"\s*:', head)
    is_known = layouts.matching(names) or layouts.is_message(dict.fromkeys(names, "user"))
    return bool(re.match(r'[\s\[]*\{\s*"', head) and is_known)


class _JsonScanner:
    """Reads one JSON value at a time, so that a large array never has to fit in memory."""

    def __init__(self, path: Path, text: TextIO) -> None:
        self._path, self._blocks = path, text_blocks(path, text)
        self._buffer, self._position, self._line = "", 0, 1
        self._decoder = json.JSONDecoder()

    @property
    def place(self) -> str:
        return f"{self._path}, line {self._line}"

    def peek(self) -> str:
        """Skip white space and return the next character, or "" at the end of the file."""
        while True:
            space = _SPACE.match(self._buffer, self._position)
            assert space is not None
            self._advance(space.end())
            if self._position < len(self._buffer) or not self._read_more():
                return self._buffer[self._position : self._position + 1]

    def take(self, character: str) -> bool:
        is_next = self.peek() == character
        self._position += is_next
        return is_next

    def items(self) -> Records:
        """Yield the values of an array whose opening bracket was taken."""
        while not self.take("]"):
            yield self.record()
            if not self.take(",") and self.peek() != "]":
                raise UsageError(f"{self.place}: invalid JSON (expected ',' or ']'). Fix the array.")

    def record(self) -> tuple[str, Any]:
        place = self.place
        while True:
            try:
                value, end = self._decoder.raw_decode(self._buffer, self._position)
            except json.JSONDecodeError as error:
                if self._buffer.find("\n", error.pos) < 0:  # the record may continue in the next block
                    _check_size(len(self._buffer) - self._position, place)
                    if self._read_more():
                        continue
                line = self._line + error.doc.count("\n", self._position, error.pos)
                cause = error.msg.removesuffix(" at") + (f" in line {line}" if line > self._line + 1 else "")
                raise UsageError(f"{place}: invalid JSON ({cause}). Fix or remove the record.") from error
            except (RecursionError, ValueError) as error:
                raise UsageError(f"{place}: invalid JSON ({error}). Fix or remove the record.") from error
            _check_size(end - self._position, place)
            self._advance(end)
            return place, value

    def _advance(self, end: int) -> None:
        self._line += self._buffer.count("\n", self._position, end)
        self._position = end

    def _read_more(self) -> bool:
        rest = self._buffer[self._position :]
        more = "".join(islice(self._blocks, 1 + len(rest) // BLOCK_SIZE))  # doubling keeps the parsing time linear
        if more:
            self._buffer, self._position = rest + more, 0
        return bool(more)


def _json_records(path: Path, text: TextIO, layouts: Layouts, notes: Notes) -> Records:
    scanner = _JsonScanner(path, text)
    while scanner.peek():
        if scanner.take("["):
            yield from _array_records(scanner, layouts)
            continue
        place, record = scanner.record()
        fields = record if isinstance(record, dict) and not layouts.matching(record) else {}
        names = [name for name, value in fields.items() if isinstance(value, list) and value and type(value[0]) is dict]
        if len(names) == 1 and layouts.holds_records(names[0], record[names[0]]) and path.suffix != ".jsonl":
            items = record.pop(names[0])
            record.pop("version", None)
            Report(notes, place).ignored("field", record, "To use a field outside the records, copy it into each.")
            yield from ((f"{place}, record {number}", item) for number, item in enumerate(items, 1))
        elif layouts.maps_ids_to_records(fields) and path.suffix != ".jsonl":
            yield from ((f"{place}, record {number}", item) for number, item in enumerate(fields.values(), 1))
        else:
            yield place, record


def _array_records(scanner: _JsonScanner, layouts: Layouts) -> Records:
    """Yield the records of an array. An array of messages is one record."""
    place, items = scanner.place, scanner.items()
    for first in islice(items, 1):
        if layouts.is_message(first[1]):
            yield place, [message for _, message in chain([first], islice(items, MESSAGES_MAX))]
            deque(items, maxlen=0)  # the chat is too long and was skipped
        else:
            yield from chain([first], items)


def _lines(path: Path, text: TextIO) -> Iterator[str]:
    for number, line in enumerate(iter(lambda: text.readline(RECORD_CHARS_MAX + 1), ""), 1):
        _check_size(len(line), f"{path}, line {number}")
        _check_encoding(line, path, number, text.encoding)
        yield line


def _csv_header(lines: list[str], layouts: Layouts) -> tuple[int, str, list[str]]:
    """Return the line index, delimiter and cells of the first row that names a layout, else of the likeliest header."""
    rows: list[tuple[int, str, list[str]]] = []
    for index, line in enumerate(lines):
        cells = {mark: next(csv.reader([line], delimiter=mark, skipinitialspace=True), []) for mark in DELIMITERS}
        for delimiter in sorted(cells, key=lambda mark: -len(cells[mark])):
            if layouts.matching(cells[delimiter]):
                # An earlier row of the same width is the real header, and this one is data such as "7,text".
                width = sum(map(bool, cells[delimiter]))
                earlier = (
                    row for row in rows if row[1] == delimiter and 1 < width == sum(map(str.isidentifier, row[2]))
                )
                return next(earlier, (index, delimiter, cells[delimiter]))
            rows.append((index, delimiter, cells[delimiter]))
    name = lines[0].strip().strip('"')
    if layouts.text_column([{name: "text"}]) and 2 * _most_wide_rows(rows) < len(lines):
        return 0, ",", [name]  # one column, in which a few cells have a delimiter
    return next((row for row in rows if sum(map(bool, row[2])) > 1), rows[0])


def _most_wide_rows(rows: list[tuple[int, str, list[str]]]) -> int:
    """Return in how many lines the likeliest delimiter separates cells."""
    return max(Counter(delimiter for _, delimiter, cells in rows if len(cells) > 1).values(), default=0)


def _is_quoted_tsv(path: Path, encoding: str, header_line: int, width: int, notes: Notes) -> bool:
    def read_lines() -> Iterator[str]:
        with path.open("rb") as file, decompressed(file) as stream, open_text(stream, encoding) as text:
            yield from islice(_lines(path, text), header_line, None)

    is_quoted, doubtful_line = tsv_quoting(read_lines, width)
    if doubtful_line:
        place = f"{path}, line {header_line + doubtful_line}"
        remedy = "If a cell of several lines starts there, save the data as CSV or JSONL."
        notes.add("Read quotation marks as text in", "file", "each line is a whole row", place, remedy)
    return is_quoted


def _csv_records(path: Path, text: TextIO, layouts: Layouts, notes: Notes) -> Records:
    csv.field_size_limit(RECORD_CHARS_MAX)
    lines = _lines(path, text)
    head = list(islice(lines, TITLE_ROWS_MAX)) or [""]
    start, delimiter, header = _csv_header(head, layouts)
    if len(header) == 1 and ".tsv" in path.name.lower():
        delimiter = "\t"
    if not layouts.matching(header) and delimiter != "\t" and (cause := foreign_dialect(head[start:], delimiter)):
        raise UsageError(f"Cannot read {path}. {cause}")
    for number, line in enumerate(head[:start], 1):
        if line.strip(f'{delimiter}" \n'):
            notes.skip("title row", "above the header", f"{path}, line {number}")
    header = header_names(header, f"{path}, line {start + 1}")
    is_spaced = f"{delimiter} " in head[start]
    may_be_plain = layouts.settings.data_rules.reads_unquoted_tsv and delimiter == "\t" and '"' not in head[start]
    is_quoted = not may_be_plain or _is_quoted_tsv(path, text.encoding, start + 1, len(header), notes)
    joined, row_lines = JoinedRows(delimiter, len(header), is_spaced=is_spaced), list[str]()
    rows = csv.reader(
        _recorded(chain(head[start + 1 :], lines), row_lines),
        delimiter=delimiter,
        quoting=csv.QUOTE_MINIMAL if is_quoted else csv.QUOTE_NONE,
        strict=True,
        skipinitialspace=is_spaced,
    )
    remedy = "Put cells that contain a delimiter, line break or quote in quotes, and double the quotes inside."
    if not is_quoted:
        remedy = "This file has no quoting, so remove the tabs and line breaks inside its cells."
    while True:
        number = start + rows.line_num + 2
        place = f"{path}, line {number}"
        row_lines.clear()
        try:
            row = next(rows, None)
        except csv.Error as error:
            raise UsageError(f"{place}: invalid CSV ({error}). {remedy}") from error
        if row is None:
            break
        joined.add(number, row_lines, row)
        if not "".join(row).strip():
            continue
        if not fits(row, len(header)):
            remedy = single_quotes(row_lines, delimiter, len(header)) or remedy
            raise UsageError(f"{place}: expected {len(header)} cells but found {len(row)}. {remedy}")
        if row == header:
            notes.skip("row", "repeats the header", place)
        else:
            yield place, dict(zip(header, row, strict=False))
    joined.note(path, notes, remedy)


def _recorded(lines: Iterable[str], seen: list[str]) -> Iterator[str]:
    for line in lines:
        seen.append(line)
        yield line
