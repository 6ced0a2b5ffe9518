"""Compress small message headers, which are mostly field names. On a slow link they compete with the payloads."""

from __future__ import annotations

import threading
from typing import Final

import zstandard

from isles.proto.errors import MessageError

EXPANDED_BYTES_MAX: Final = 1 << 16
"""Larger headers are sent as they are, so a few bytes from a peer cannot claim much memory."""
LEVEL: Final = 3


class HeaderCompression(threading.local):
    """zstd with a dictionary that both ends know. Each thread has its own contexts."""

    def __init__(self, dictionary: bytes) -> None:
        words = zstandard.ZstdCompressionDict(dictionary, zstandard.DICT_TYPE_RAWCONTENT)
        self._compressor = zstandard.ZstdCompressor(LEVEL, words)
        self._decompressor = zstandard.ZstdDecompressor(words)

    def compress(self, header: bytes) -> bytes:
        """Return the header in its shorter form."""
        if len(header) > EXPANDED_BYTES_MAX:
            return header
        return min(header, self._compressor.compress(header), key=len)

    def expand(self, header: bytes | memoryview) -> bytes | memoryview:
        """Undo `compress`. Raises MessageError for an invalid or oversized frame."""
        if header[: len(zstandard.FRAME_HEADER)] != zstandard.FRAME_HEADER:
            return header
        try:
            if not 0 < zstandard.frame_content_size(header) <= EXPANDED_BYTES_MAX:
                raise MessageError(f"a compressed header must expand to at most {EXPANDED_BYTES_MAX} bytes")
            return self._decompressor.decompress(header, allow_extra_data=False)
        except zstandard.ZstdError as error:
            raise MessageError(f"a header of {len(header)} bytes is not a valid zstd frame") from error
