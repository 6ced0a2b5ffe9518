"""Read the records of a span of a file with range requests, in bounded memory."""

import codecs
import io
import json
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from threading import Lock
from typing import Any, Final, NamedTuple

import numpy as np
lazy import pyarrow.parquet as pq

from isles.proto.errors import IslesError, UsageError
from isles.workers.trainer.data.formats.detection import HEAD_BYTES, decompressed
from isles.workers.trainer.data.formats.encoding import checked_encoding, invalid_byte, is_binary, open_text
from isles.workers.trainer.data.formats.readers import (
    BLOCK_SIZE,
    RECORD_CHARS_MAX,
    TABLE_BATCH_ROWS,
    Records,
    batch_records,
    is_json,
    is_web_archive,
    text_blocks,
)
from isles.workers.trainer.data.formats.table import file_records, format_of
from isles.workers.trainer.data.formats.tokens import token_header
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.fields import Report
from isles.workers.trainer.data.records.layouts import OTHER_COLUMNS, Document, Layouts, Tokens
from isles.workers.trainer.data.settings import UTF_8, DataSettings
from isles.workers.trainer.data.streaming.columns import unused_columns
from isles.workers.trainer.data.streaming.parts import PART_BYTES_MAX, Span
from isles.workers.trainer.data.streaming.stores import File, Store

REQUEST_BYTES: Final = 2 * PART_BYTES_MAX
"""Largest read-ahead. A part and the rest of its last line usually take one request."""
FIRST_PROBE_BYTES: Final = 1024
"""Bytes that are searched for a line break at first. Each further request is four times as large."""
ROW_GROUP_BYTES_MAX: Final = 8 << 20
"""Larger row groups are read in pieces, column by column."""
COLUMN_BUFFER_BYTES: Final = 1 << 20
COLUMN_BUFFER_BYTES_MIN: Final = 64 << 10
"""The read-ahead of a column is smaller for a sample, which needs only its first pages."""
LINE_STARTS_CACHED: Final = 256
PROBED_LINES: Final = 64
"""Lines of a JSON file, within its first `PART_BYTES_MAX`, that decide whether it has one record per line."""
SEARCHED_SPANS: Final = 8
"""Spans before a byte that are searched for the start of its line."""
HEADS_CACHED: Final = 256
FOOTERS_CACHED: Final = 8

Skip = Callable[[UsageError], None]


class _Form(NamedTuple):
    """How to read a text or JSON file. It is decided from the file's start, for all its spans."""

    is_json_lines: bool
    is_divisible: bool
    """Whether it can be cut at any line break."""


class _Range(io.RawIOBase):
    """A range of a listed file, as a seekable file. Every read is a request, except within `preload`."""

    def __init__(self, store: Store, file: File, start: int, end: int) -> None:
        self._store, self._file, self._start, self._size = store, file, start, end - start
        self._position = 0
        self._loaded: dict[int, bytes] = {}
        """Offset -> the bytes that were preloaded from there."""
        self.failure: IslesError | None = None

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def preload(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Fetch each range with one request, in place of earlier ones."""
        ranges = [(start, min(end, self._size)) for start, end in ranges]
        if any(self._preloaded(start, end) is None for start, end in ranges):
            self._loaded = {start: self._fetch(start, end) for start, end in ranges}

    def _preloaded(self, start: int, end: int) -> memoryview | None:
        for offset, data in self._loaded.items():
            if offset <= start <= end <= offset + len(data):
                return memoryview(data)[start - offset : end - offset]
        return None

    def readinto(self, buffer: Any) -> int:
        start, end = self._position, min(self._size, self._position + len(buffer))
        data = self._preloaded(start, end) or self._fetch(start, end)
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _fetch(self, start: int, end: int) -> bytes:
        try:
            return self._store.read(self._file, self._start + start, self._start + end) if start < end else b""
        except IslesError as error:
            self.failure = error
            raise

    @contextmanager
    def keeping_failure(self) -> Iterator[None]:
        """Raise the error of a failed request, which pyarrow may report as a damaged file."""
        try:
            yield
        finally:
            if self.failure is not None:
                raise self.failure from None


class SpanReader:
    """Reads the spans of one store. Thread-safe."""

    def __init__(self, store: Store, settings: DataSettings) -> None:
        self.store = store
        self._settings = settings
        self._head = lru_cache(HEADS_CACHED)(lambda file: store.read(file, 0, min(file.size, HEAD_BYTES)))
        self._layouts = Layouts(settings)
        self._form = lru_cache(HEADS_CACHED)(self._read_form)
        self._footer = lru_cache(FOOTERS_CACHED)(self._read_footer)
        self._line_start = lru_cache(LINE_STARTS_CACHED)(self._find_line_start)
        self._unused: dict[str, bool] = {}
        """The parquet columns that were left out, each with whether it was reported."""
        self._lock = Lock()

    def records(self, span: Span, notes: Notes, skip: Skip, request_bytes: int = REQUEST_BYTES) -> Records:
        """Yield `(place, record)` as `read_records` does. The spans of a file together yield each record once.

        `skip` is called for a malformed line of JSONL, after which reading goes on.
        """
        file, start, end = span
        path = Path(file.name)
        split = format_of(path, self._settings.data_version).split
        if split == "row groups":
            content = _Range(self.store, file, 0, file.size)
            with content.keeping_failure():
                yield from self._row_groups(span, content, request_bytes)
        elif end - start == file.size or not self.is_divisible(file):
            if not start:  # of a file such as one JSON array, the other spans are empty
                yield from self._whole_file(file, notes, skip, request_bytes)
        elif split == "tokens":
            yield file.name, Tokens(self._tokens(span, request_bytes))
        elif (start := self._line_start(file, start, end)) < end:
            with self._open(file, start, self._line_start(file, end, file.size), request_bytes) as opened:
                if self._form(file).is_json_lines:
                    yield from self._json_lines(path, file.name + f" after byte {start:,}" * bool(start), opened, skip)
                else:
                    with open_text(opened, UTF_8) as text:
                        yield file.name, Document(text_blocks(path, text))

    def is_divisible(self, file: File) -> bool:
        """Return whether more than one span of a file can have records."""
        split = format_of(Path(file.name), self._settings.data_version).split
        if split == "row groups":
            return bool(self._footer(file).num_row_groups > 1)
        return _is_plain(self._head(file)) if split == "tokens" else self._form(file).is_divisible

    def record_start(self, span: Span, offset: int) -> int:
        """Return an offset in the nearest span that has records, from the span that holds `offset` backwards."""
        file, start, end = span
        if end - start == file.size:
            return offset
        split = format_of(Path(file.name), self._settings.data_version).split
        if split == "row groups":
            footer = self._footer(file)
            groups = map(footer.row_group, range(footer.num_row_groups))
            starts = [min(_column_start(group.column(0)), file.size - 1) for group in groups if group.num_rows]
            return max((first for first in starts if first <= offset), default=min(starts, default=0))
        if not self.is_divisible(file):
            return 0
        if split == "tokens":
            return offset
        for _ in range(SEARCHED_SPANS):
            if (found := self._line_start(file, start, end)) < end:
                return found
            start, end = max(0, 2 * start - end), start
        return 0

    def used_share(self, file: File) -> float:
        """Return the share of a file's bytes that is not in parquet columns that are left out."""
        if format_of(Path(file.name), self._settings.data_version).split != "row groups":
            return 1.0
        table = pq.ParquetFile(_Range(self.store, file, 0, file.size), metadata=self._footer(file))
        return 1 - sum(unused_columns(table, self._layouts).values())

    def note_unused_columns(self, notes: Notes) -> None:
        """Name the parquet columns that were left out, each only once."""
        with self._lock:
            new = dict.fromkeys(sorted(name for name, is_reported in self._unused.items() if not is_reported), True)
            self._unused |= new
        Report(notes, self.store.label).ignored("column", new, OTHER_COLUMNS)

    def _whole_file(self, file: File, notes: Notes, skip: Skip, request_bytes: int) -> Records:
        path = Path(file.name)
        with self._open(file, 0, file.size, request_bytes) as opened, decompressed(opened) as start:
            has_lines = format_of(path, self._settings.data_version).split == "lines"
            is_lines = has_lines and self._form_of(path, start).is_json_lines
            opened.seek(0)
            if is_lines:
                with decompressed(opened) as stream:
                    yield from self._json_lines(path, file.name, stream, skip)
            else:
                yield from file_records(path, opened, self._layouts, notes)

    def _read_form(self, file: File) -> _Form:
        with self._open(file, 0, file.size, BLOCK_SIZE) as opened, decompressed(opened) as stream:
            return self._form_of(Path(file.name), stream) if stream is opened else _Form(False, False)

    def _form_of(self, path: Path, stream: Any) -> _Form:
        head = stream.peek(HEAD_BYTES)[:HEAD_BYTES]
        has_records = format_of(path).holds == "records"
        is_text = has_records or not is_binary(path, head, self._settings)
        if not is_text or checked_encoding(path, head, self._settings) != UTF_8:
            return _Form(False, False)
        if not has_records and not is_json(head.decode("utf-8-sig", "ignore"), self._layouts):
            return _Form(False, not is_web_archive(head, self._layouts))
        is_lines = _is_json_lines(path, stream)
        return _Form(is_lines, is_lines)

    def _json_lines(self, path: Path, name: str, stream: Any, skip: Skip) -> Records:
        """Yield the records of JSONL. A line may hold an array of them, as it may without streaming."""
        for place, value in _line_values(path, name, stream, skip):
            is_array = isinstance(value, list) and not (value and self._layouts.is_message(value[0]))
            yield from ((place, record) for record in (value if is_array else [value]))

    def _open(self, file: File, start: int, end: int, request_bytes: int) -> Any:
        content = _Range(self.store, file, start, end)
        if end - start <= request_bytes:  # a buffered reader that has reached the end would fetch it again after a seek
            content.preload([(0, end - start)])
        return io.BufferedReader(content, max(HEAD_BYTES, min(end - start, request_bytes)))

    def _find_line_start(self, file: File, offset: int, limit: int) -> int:
        """Return the first offset from `offset` on at which a line begins, or `limit` if none does before it."""
        position, size = offset - 1, FIRST_PROBE_BYTES
        while 0 <= position < limit - 1:
            data = self.store.read(file, position, min(position + size, limit))
            if (found := data.find(b"\n")) >= 0:
                return position + found + 1
            position, size = position + len(data), min(4 * size, REQUEST_BYTES)
        return limit if offset else 0

    def _tokens(self, span: Span, request_bytes: int) -> Iterator[Any]:
        file, head = span.file, io.BufferedReader(io.BytesIO(self._head(span.file)), HEAD_BYTES)
        dtype, expected = token_header(Path(file.name), head, self._settings, file.size)
        offset = head.tell()
        count, rest = divmod(file.size - offset, dtype.itemsize)
        if rest or expected not in (None, count):
            raise EOFError(f"its {file.size:,} bytes do not fit its header or a whole number of tokens")
        start, end = (max(offset, at + (offset - at) % dtype.itemsize) for at in (span.start, span.end))
        with self._open(file, start, end, request_bytes) as opened:
            while block := opened.read(BLOCK_SIZE):
                yield np.frombuffer(block, dtype)

    def _read_footer(self, file: File) -> Any:
        content = _Range(self.store, file, 0, file.size)
        with content.keeping_failure():
            return pq.read_metadata(content)

    def _row_groups(self, span: Span, content: _Range, request_bytes: int) -> Records:
        file, first_row = span.file, 0
        if is_small := span.end - span.start == file.size <= PART_BYTES_MAX and not self._unused:
            content.preload([(0, file.size)])
        footer = None if is_small else self._footer(file)
        buffer_bytes = max(COLUMN_BUFFER_BYTES_MIN, min(COLUMN_BUFFER_BYTES, request_bytes))
        table = pq.ParquetFile(content, metadata=footer, buffer_size=buffer_bytes, pre_buffer=False)
        unused = unused_columns(table, self._layouts) if self._settings.data_rules.skips_unused_columns else {}
        with self._lock:
            self._unused = dict.fromkeys(unused, False) | self._unused
        names = [name for name in table.schema_arrow.names if name not in unused] if unused else None
        leaves = [leaf for leaf, path in enumerate(table.reader.column_paths) if path[0] not in unused]
        for index in range(table.num_row_groups):
            group = table.metadata.row_group(index)
            start = _column_start(group.column(0))
            if group.num_rows and span.start <= min(start, file.size - 1) < span.end:
                ranges = _column_ranges(group, leaves)
                if sum(end - first for first, end in ranges) <= min(ROW_GROUP_BYTES_MAX, 2 * request_bytes):
                    content.preload(ranges)
                size = sum(group.column(leaf).total_uncompressed_size for leaf in leaves)
                rows = max(1, min(TABLE_BATCH_ROWS, PART_BYTES_MAX * group.num_rows // max(1, size)))
                batches = table.iter_batches(rows, row_groups=[index], columns=names, use_threads=False)
                yield from batch_records(Path(file.name), batches, first_row)
            first_row += group.num_rows


def _column_start(column: Any) -> int:
    return int(column.dictionary_page_offset or column.data_page_offset)


def _column_ranges(group: Any, leaves: Collection[int]) -> list[tuple[int, int]]:
    """Return the byte ranges of some columns of a row group, with neighbours joined."""
    ranges: list[tuple[int, int]] = []
    for leaf in leaves:
        column = group.column(leaf)
        start = ranges.pop()[0] if leaf - 1 in leaves else _column_start(column)
        ranges.append((start, _column_start(column) + column.total_compressed_size))
    return ranges


def _is_plain(head: bytes) -> bool:
    """Return whether a file is not compressed, whatever its name."""
    file = io.BytesIO(head)
    with decompressed(file) as stream:
        return stream is file


def _is_json_lines(path: Path, stream: Any) -> bool:
    """Return whether a JSON file in UTF-8 has one value per line, even if some of its first lines are malformed.

    A line that is a whole value shows this, unless punctuation follows it, which puts it inside a larger value.
    """
    room, num_lines, is_value = PART_BYTES_MAX, 0, False
    while room and num_lines < PROBED_LINES:
        if not (raw := stream.readline(room)):
            return is_value and num_lines > 1  # a single line may be an array or object that holds all records
        room -= len(raw)
        if not (line := raw.removeprefix(codecs.BOM_UTF8).strip()):
            continue
        if is_value and line[0] not in b",:]}":
            return True
        if not room and not num_lines:  # the first line is too long to judge, so the name decides
            return (
                line.startswith(b"{")
                and format_of(path).holds == "records"
                and ".json" not in map(str.lower, path.suffixes[-2:])
            )
        num_lines, is_value = num_lines + 1, False
        with suppress(ValueError, RecursionError):
            is_value = isinstance(json.loads(line), dict | list | str)
    return False


def _line_values(path: Path, name: str, stream: Any, skip: Skip) -> Records:
    for number, line in enumerate(iter(lambda: stream.readline(RECORD_CHARS_MAX), b""), 1):
        place = f"{name}, line {number}"
        if len(line) == RECORD_CHARS_MAX and not line.endswith(b"\n"):
            skip(UsageError(f"{place}: the record is larger than {RECORD_CHARS_MAX:,} bytes. Split it into several."))
            while (rest := stream.readline(BLOCK_SIZE)) and not rest.endswith(b"\n"):
                pass
        elif line.removeprefix(codecs.BOM_UTF8).strip():
            try:
                record = json.loads(line)
            except UnicodeDecodeError as error:
                skip(invalid_byte(path, place, error.object[error.start], UTF_8))
            except (ValueError, RecursionError) as error:
                skip(UsageError(f"{place}: invalid JSON ({getattr(error, 'msg', error)}). Fix or remove the record."))
            else:
                yield place, record
