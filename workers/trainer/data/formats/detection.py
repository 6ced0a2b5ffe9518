"""Recognise the suffix and compression of a data file."""

import bz2
import gzip
import io
import lzma
from collections.abc import Iterator
from compression import zstd
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

COMPRESSION_SUFFIXES: Final = frozenset({".gz", ".gzip", ".zst", ".zstd", ".bz2", ".xz"})
IMAGE_SUFFIXES: Final = "jpg jpeg jfif png bmp gif tif tiff webp ppm pgm avif"

HEAD_BYTES: Final = 8192
"""How much of a file is inspected to tell text from binary data."""

BUFFER_BYTES: Final = 8192
"""A damaged file loses the buffer that holds the damage. Python's default size depends on its version."""

ZSTD_OPTIONS: Final[dict[int, int]] = {zstd.DecompressionParameter.window_log_max: 31}
"""Admits the files of `zstd --long=31`."""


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
        stream = io.BufferedReader(zstd.ZstdFile(file, options=ZSTD_OPTIONS), BUFFER_BYTES)
    elif magic.startswith(b"BZh") and magic.endswith(b"1AY&SY"):
        stream = bz2.BZ2File(file)
    elif magic.startswith(b"\xfd7zXZ\0"):
        stream = lzma.LZMAFile(file)  # noqa: SIM115 - closed below
    with stream:
        yield stream
