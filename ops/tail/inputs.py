"""Read lines from a pipe or from the log files of a run."""

from __future__ import annotations

import codecs
import heapq
import os
import select
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from isles.ops.monitor.logs import LINE_BYTES_MAX
from isles.ops.tail.records import Record, parse_record
from isles.proto.errors import UsageError

Item = Record | str | None
"""A record, a foreign line, or None when the input is idle."""

POLL_SECONDS: Final = 0.25
READ_BYTES: Final = 1 << 16
UTF16_MARKS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


class _LineDecoder:
    """Splits bytes into lines. Accepts CRLF, a byte order mark, and the UTF-16 that PowerShell redirects write."""

    def __init__(self) -> None:
        self._decoder: codecs.IncrementalDecoder | None = None
        self.rest = ""

    def feed(self, data: bytes) -> list[str]:
        if self._decoder is None:
            encoding = "utf-16" if data.startswith(UTF16_MARKS) else "utf-8-sig"
            self._decoder = codecs.getincrementaldecoder(encoding)("replace")
        *lines, self.rest = (self.rest + self._decoder.decode(data)).split("\n")
        if len(self.rest) > LINE_BYTES_MAX:
            lines.append(self.rest)
            self.rest = ""
        return [line.removesuffix("\r") for line in lines]


def read_pipe(descriptor: int) -> Iterator[Item]:
    """Yield the lines of a file descriptor until it ends."""
    decoder = _LineDecoder()
    while True:
        if not select.select([descriptor], [], [], POLL_SECONDS)[0]:
            yield None
        elif data := os.read(descriptor, READ_BYTES):
            yield from (parse_record(line) or line for line in decoder.feed(data))
        else:
            break
    if decoder.rest:
        yield parse_record(decoder.rest) or decoder.rest


def read_files(path: Path, *, should_follow: bool, since_unix: float = 0.0) -> Iterator[Item]:
    """Yield the lines of a file, or of a folder's logs merged by time. Following ends when `isles up` has finished."""
    files: dict[Path, _LogFile] = {}
    is_over = False
    while True:
        is_last = is_over or not should_follow
        for found in log_files(path):
            if found not in files:
                files[found] = _LogFile(found, since_unix, prefix="" if found == path else f"{found.stem} | ")
        for _, item in heapq.merge(*(file.read(is_last) for file in files.values()), key=lambda pair: pair[0]):
            if isinstance(item, Record) and item.event in ("run.finished", "child.started"):
                is_over = item.event == "run.finished"
            yield item
        if is_last:
            return
        if not is_over:
            yield None
            time.sleep(POLL_SECONDS)


def log_files(path: Path) -> list[Path]:
    """Return the structured logs and the captured output in a folder, or the path itself if it is a file."""
    return [path] if path.is_file() else sorted([*path.glob("*.jsonl"), *path.glob("*.err")])


class _LogFile:
    """Reads one file incrementally, through rotation and truncation."""

    def __init__(self, path: Path, since_unix: float, prefix: str) -> None:
        self._path = path
        self._since_unix = since_unix
        self._prefix = prefix
        self._inode = -1
        self._offset = 0
        self._unix = 0.0
        self._decoder = _LineDecoder()

    def read(self, is_last: bool) -> Iterator[tuple[float, Record | str]]:
        """Yield the new lines with their times. A foreign line has that of the record before it, or of the file."""
        try:
            with self._path.open("rb") as file:
                status = os.fstat(file.fileno())
                for line in self._new_lines(file, status, is_last):
                    record = parse_record(line)
                    self._unix = self._unix if record is None else record.unix
                    unix = self._unix or (status.st_mtime if self._path.suffix == ".err" else self._since_unix)
                    if record is not None or unix >= self._since_unix:
                        yield unix, record or self._prefix + line
        except FileNotFoundError:
            return
        except OSError as error:
            raise UsageError(f"Cannot read {self._path}: {error.strerror or error}. Check its permissions.") from error

    def _new_lines(self, file: BinaryIO, status: os.stat_result, is_last: bool) -> Iterator[str]:
        if status.st_ino != self._inode or status.st_size < self._offset:
            self._inode, self._decoder = status.st_ino, _LineDecoder()
            is_sorted = bool(self._prefix)  # a saved file may hold the logs of several processes, one after another
            self._offset = _offset_before(file, status.st_size, self._since_unix) if is_sorted else 0
        file.seek(self._offset)
        while self._offset < status.st_size and (data := file.read(READ_BYTES)):
            self._offset += len(data)
            yield from self._decoder.feed(data)
        if is_last and self._decoder.rest:
            yield self._decoder.rest


def _offset_before(file: BinaryIO, size: int, unix: float) -> int:
    """Return the start of a line shortly before `unix`, by bisection, since the log of a long run has gigabytes."""
    low, high = 0, size
    while high - low > READ_BYTES:
        middle = file.seek((low + high) // 2)
        start = middle + len(file.readline())
        record = parse_record(file.readline().decode(errors="replace"))
        if record is not None and record.unix < unix:
            low = start
        else:
            high = middle
    return low
