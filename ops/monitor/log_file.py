"""Read the lines of a growing file incrementally."""

import codecs
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from isles.proto.observability.rotation import OpenPart, open_part

LINE_BYTES_MAX: Final = 1 << 20
"""isles never writes a longer line. Longer ones are split, which bounds memory."""
READ_BYTES: Final = 1 << 16
HOLE: Final = re.compile(rb"\0{4,}")
"""What a crash or an outside truncation leaves in a file. Text in UTF-16 has fewer zero bytes in a row."""


class LineDecoder:
    """Splits bytes into lines. Accepts CRLF and a byte order mark, and skips holes."""

    def __init__(self, offset: int = 0) -> None:
        """Start at this offset in the input. Only offset 0 can have a byte order mark."""
        self._decoder = codecs.getincrementaldecoder("utf-8" if offset else "utf-8-sig")("replace")
        self.rest = ""

    def feed(self, data: bytes) -> list[str]:
        *lines, self.rest = (self.rest + self._decoder.decode(HOLE.sub(b"", data))).split("\n")
        if len(self.rest) > LINE_BYTES_MAX:
            lines.append(self.rest)
            self.rest = ""
        return [line.removesuffix("\r") for line in lines]


class LogFile:
    """A read position in a file that may not exist yet, and may be rotated or truncated.

    Reading starts with the oldest rotated part.

    Args:
        path: The file.
        find_start: Given a newly seen file and its size, returns the offset to start at. The default is 0.
    """

    def __init__(self, path: Path, find_start: Callable[[BinaryIO, int], int] | None = None) -> None:
        self.path = path
        self.modified_unix = 0.0
        """Modification time of the file at the last read."""
        self._find_start = find_start
        self._part = 0
        self._inode = -1
        self._offset = 0
        self._decoder = LineDecoder()

    def skip_to_end(self) -> None:
        """Ignore the file's current content."""
        with suppress(OSError):
            file, self._part, _ = open_part(self.path, sys.maxsize)
            with file:
                status = os.fstat(file.fileno())
            self._inode, self._offset, self._decoder = status.st_ino, status.st_size, LineDecoder(status.st_size)

    def new_lines(self, *, is_last: bool = False, bytes_max: int | None = None) -> Iterator[str]:
        """Yield the complete lines added since the last call. Raises OSError if the file exists but is unreadable.

        Args:
            is_last: Also yield a last line that has no newline.
            bytes_max: Stop after about this many bytes, and leave the rest for the next call.
        """
        bytes_left, number = bytes_max or sys.maxsize, self._part
        is_done = self._is_unchanged()
        with suppress(FileNotFoundError):
            while not is_done and bytes_left > 0:
                part = open_part(self.path, number)
                with part.file:
                    size = self._seek(part)
                    while self._offset < size and bytes_left > 0 and (data := part.file.read(READ_BYTES)):
                        self._offset += len(data)
                        bytes_left -= len(data)
                        yield from self._decoder.feed(data)
                number, is_done = part.number + 1, part.is_current
        if is_last and self._decoder.rest:
            yield self._decoder.rest

    def _is_unchanged(self) -> bool:
        """Return whether everything was read, without listing a folder that may hold hundreds of logs."""
        with suppress(FileNotFoundError):
            status = self.path.stat()
            return (status.st_ino, status.st_size, status.st_mtime) == (self._inode, self._offset, self.modified_unix)
        return False

    def _seek(self, part: OpenPart) -> int:
        """Go to the first unread byte of a part, and return the part's size."""
        status = os.fstat(part.file.fileno())
        is_replaced = (part.is_current and status.st_ino != self._inode) or status.st_size < self._offset
        if part.number > self._part or is_replaced:
            self._offset = self._find_start(part.file, status.st_size) if self._find_start else 0
            if self._offset or part.number != self._part + 1:  # a line of output may continue in the next part
                self._decoder = LineDecoder(self._offset)
        self._part, self._inode, self.modified_unix = part.number, status.st_ino, status.st_mtime
        part.file.seek(self._offset)
        return status.st_size
