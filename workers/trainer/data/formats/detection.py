"""Recognise the suffix, compression and encoding of a data file."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Final

import zstandard

COMPRESSION_SUFFIXES: Final = frozenset({".gz", ".gzip", ".zst", ".zstd", ".bz2", ".xz"})
IMAGE_SUFFIXES: Final = "jpg jpeg jfif png bmp gif tif tiff webp ppm pgm avif"

HEAD_BYTES: Final = 8192
"""How much of a file is inspected to tell text from binary data."""

BUFFER_BYTES: Final = 8192
"""A damaged file loses the buffer that holds the damage. Python's default size depends on its version."""

ACCIDENTAL_RATIO: Final = 50
"""Windows-1252 text forms valid UTF-8 only by accident, in less than one of this many bytes outside ASCII."""


def is_compressed(path: Path) -> bool:
    """Return whether a file's name says that it is compressed."""
    return path.suffix.lower() in COMPRESSION_SUFFIXES


def suffix_of(path: Path) -> str:
    """Return the suffix of a file's name in lower case, looking past that of a compression."""
    return (path.with_suffix("") if is_compressed(path) else path).suffix.lower()


@contextmanager
def decompressed(file: BinaryIO) -> Iterator[Any]:
    """Yield a buffered stream of the file's content. Compression is recognised by its magic number."""
    magic = file.read(10)
    file.seek(0)
    stream: Any = file
    if magic.startswith(b"\x1f\x8b\x08"):
        stream = io.BufferedReader(gzip.GzipFile(fileobj=file), BUFFER_BYTES)
    elif magic.startswith((b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")):
        stream = io.BufferedReader(_ZstdReader(file), BUFFER_BYTES)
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


def windows_1252_word(path: Path) -> str | None:
    """If a file is not UTF-8 and looks like Windows-1252, return its first word that is not ASCII.

    In Western European text, letters outside ASCII seldom follow each other. In Cyrillic, Greek or East Asian encodings
    most do, and in damaged UTF-8 some form valid sequences.
    """
    decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
    valid = invalid = in_runs = 0
    word = ""
    with path.open("rb") as file, decompressed(file) as stream:
        for block in chain(iter(lambda: stream.read(1 << 20), b""), [b""]):
            text = decoder.decode(block, final=not block)
            if text.isascii():
                continue
            size = len(text.encode(errors="ignore"))
            valid += size - len(text.encode("ascii", "ignore"))
            if not (first := re.search("[\udc80-\udcff]", text)):
                continue
            if re.search("[\udc81\udc8d\udc8f\udc90\udc9d]", text):  # not defined in Windows-1252
                return None
            invalid += len(text.encode(errors="surrogateescape")) - size
            in_runs += sum(map(len, re.findall(rb"[\x80-\xff]{3,}", block)))
            before = re.split("[^A-Za-z]", text[max(0, first.start() - 20) : first.start()])[-1]
            word = word or before + re.split("[^A-Za-z\udc80-\udcff]", text[first.start() : first.start() + 20])[0]
    if invalid <= ACCIDENTAL_RATIO * valid or 2 * in_runs > invalid:
        return None
    return word.encode(errors="surrogateescape").decode("cp1252")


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
