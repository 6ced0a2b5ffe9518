"""Recognise the format, compression and encoding of a data file."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

import zstandard

COMPRESSION_SUFFIXES: Final = frozenset({".gz", ".gzip", ".zst", ".zstd", ".bz2", ".xz"})
FORMATS: Final = {
    f".{suffix}": name
    for name, suffixes in {
        "text": "txt text md rst raw tokens",
        "json": "json jsonl ndjson jsonlines",
        "csv": "csv tsv",
        "parquet": "parquet pq",
        "arrow": "arrow",
        "npy": "npy",
        "bin": "bin",
        "image": "jpg jpeg jfif png bmp gif tif tiff webp ppm pgm avif",
        "unsupported": "pdf rtf doc docx xls xlsx zip tar tgz pkl pickle pt pth npz",
    }.items()
    for suffix in suffixes.split()
}
RECORD_FORMATS: Final = frozenset({"json", "csv", "parquet", "arrow"})
HEAD_BYTES: Final = 8192
"""How much of a file is inspected to tell text from binary data."""


def format_of(path: Path) -> str:
    """Return the format that a file's name indicates, or "other"."""
    if path.suffix.lower() in COMPRESSION_SUFFIXES:
        path = path.with_suffix("")
    return FORMATS.get(path.suffix.lower(), "other")


@contextmanager
def decompressed(file: BinaryIO) -> Iterator[Any]:
    """Yield a buffered stream of the file's content. Compression is recognised by its magic number."""
    magic = file.read(10)
    file.seek(0)
    stream: Any = file
    if magic.startswith(b"\x1f\x8b\x08"):
        stream = io.BufferedReader(gzip.GzipFile(fileobj=file))
    elif magic.startswith((b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")):
        stream = io.BufferedReader(_ZstdReader(file))
    elif magic.startswith(b"BZh") and magic.endswith(b"1AY&SY"):
        stream = bz2.BZ2File(file)
    elif magic.startswith(b"\xfd7zXZ\0"):
        stream = lzma.LZMAFile(file)  # noqa: SIM115 - closed below
    with stream:
        yield stream


def encoding_of(head: bytes) -> str | None:
    """Return the text encoding of a file that starts with `head`, or None for binary data."""
    if head.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    if b"\0" not in head:
        return "utf-8-sig"
    for encoding, high_bytes in (("utf-16-le", head[1::2]), ("utf-16-be", head[::2])):
        if 2 * high_bytes.count(0) > len(high_bytes) and "".join(head.decode(encoding, "ignore").split()).isprintable():
            return encoding
    return None


class _ZstdReader(io.RawIOBase):
    """Reads zstd frames and fails on a truncated file, which zstandard's stream reader accepts silently."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._decompressor = zstandard.ZstdDecompressor(max_window_size=1 << 31)
        self._frame = self._decompressor.decompressobj()
        self._output = io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not (size := self._output.readinto(buffer)):
            data = self._frame.unused_data or self._file.read(1024)  # expands to at most 32 MiB
            if not data:
                if not self._frame.eof:
                    raise EOFError("the compressed file is truncated")
                break
            if self._frame.eof:
                self._frame = self._decompressor.decompressobj()
            self._output = io.BytesIO(self._frame.decompress(data))
        return size
