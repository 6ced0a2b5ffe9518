"""Read lines from a pipe or from the log files of a run."""

import heapq
import os
import select
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from isles.ops.monitor.log_file import LINE_BYTES_MAX, READ_BYTES, LineDecoder, LogFile
from isles.ops.tail.records import Item, Record, parse_record
from isles.proto.errors import UsageError

POLL_SECONDS: Final = 0.25


def read_pipe(descriptor: int) -> Iterator[Item]:
    """Yield the lines of a file descriptor until it ends."""
    decoder = LineDecoder()
    while True:
        if not select.select([descriptor], [], [], 0)[0]:
            yield None
            select.select([descriptor], [], [], POLL_SECONDS)
        elif data := os.read(descriptor, READ_BYTES):
            yield from (parse_record(line) or line for line in decoder.feed(data))
        else:
            break
    if decoder.rest:
        yield parse_record(decoder.rest) or decoder.rest


def read_files(path: Path, *, should_follow: bool, since_unix: float = 0.0) -> Iterator[Item]:
    """Yield the lines of a file, or of a folder's logs merged by time. Following ends when `isles up` has finished."""
    files: dict[Path, _TimedLines] = {}
    is_over = False
    while True:
        is_last = is_over or not should_follow
        for found in log_files(path):
            if found not in files:
                files[found] = _TimedLines(found, since_unix, prefix="" if found == path else f"{found.stem} | ")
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


class _TimedLines:
    """The lines of one file, each with the time by which it is merged with other files."""

    def __init__(self, path: Path, since_unix: float, prefix: str) -> None:
        is_sorted = bool(prefix)  # a saved file may hold the logs of several processes, one after another
        self._file = LogFile(path, partial(_offset_before, unix=since_unix) if is_sorted else None)
        self._since_unix = since_unix
        self._prefix = prefix
        self._unix = 0.0

    def read(self, is_last: bool) -> Iterator[tuple[float, Record | str]]:
        """Yield the new lines with their times. A foreign line has that of the record before it, or of the file."""
        file = self._file
        try:
            for line in file.new_lines(is_last=is_last):
                record = parse_record(line)
                self._unix = self._unix if record is None else record.unix
                unix = self._unix or (file.modified_unix if file.path.suffix == ".err" else self._since_unix)
                if record is not None or unix >= self._since_unix:
                    yield unix, record or self._prefix + line
        except OSError as error:
            raise UsageError(f"Cannot read {file.path}: {error.strerror or error}. Check its permissions.") from error


def _offset_before(file: BinaryIO, size: int, unix: float) -> int:
    """Return the start of a line shortly before `unix`, by bisection, since a long run has large logs."""
    low, high = 0, size
    while high - low > READ_BYTES:
        middle = file.seek((low + high) // 2)
        start = middle + len(file.readline(LINE_BYTES_MAX))
        record = parse_record(file.readline(LINE_BYTES_MAX).decode(errors="replace"))
        if record is not None and record.unix < unix:
            low = start
        else:
            high = middle
    return low
