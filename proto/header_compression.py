"""Compress small message headers, which are mostly field names. On a slow link they compete with the payloads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import zstandard

from isles.proto.errors import MessageError

EXPANDED_BYTES_MAX: Final = 1 << 16
"""Larger headers are sent as they are, so a few bytes from a peer cannot claim much memory."""
LEVEL: Final = 3


class HeaderCompression:
    """zstd with a dictionary that both ends know. Thread-safe."""

    def __init__(self, dictionary: bytes) -> None:
        self._dictionary = dictionary
        self._idle: list[tuple[zstandard.ZstdCompressor, zstandard.ZstdDecompressor]] = []

    @contextmanager
    def _contexts(self) -> Iterator[tuple[zstandard.ZstdCompressor, zstandard.ZstdDecompressor]]:
        """Lend contexts that no other thread uses. Making new ones takes twenty times as long as a header."""
        try:
            contexts = self._idle.pop()
        except IndexError:
            words = zstandard.ZstdCompressionDict(self._dictionary, zstandard.DICT_TYPE_RAWCONTENT)
            contexts = zstandard.ZstdCompressor(LEVEL, words), zstandard.ZstdDecompressor(words)
        yield contexts
        self._idle.append(contexts)

    def compress(self, header: bytes) -> bytes:
        """Return the header in its shorter form."""
        if len(header) > EXPANDED_BYTES_MAX:
            return header
        with self._contexts() as (compressor, _):
            return min(header, compressor.compress(header), key=len)

    def expand(self, header: bytes | memoryview) -> bytes | memoryview:
        """Undo `compress`. Raises MessageError for an invalid or oversized frame."""
        if header[: len(zstandard.FRAME_HEADER)] != zstandard.FRAME_HEADER:
            return header
        try:
            if not 0 < zstandard.frame_content_size(header) <= EXPANDED_BYTES_MAX:
                raise MessageError(f"a compressed header must expand to at most {EXPANDED_BYTES_MAX} bytes")
            with self._contexts() as (_, decompressor):
                return decompressor.decompress(header, allow_extra_data=False)
        except zstandard.ZstdError as error:
            raise MessageError(f"a header of {len(header)} bytes is not a valid zstd frame") from error
