"""Compress small message headers, which are mostly field names. On a slow link they compete with the payloads."""

import zlib
from typing import Final

from isles.proto.errors import MessageError

MARK: Final = b"\xc1"
"""Precedes a raw deflate stream. msgpack never uses this byte."""
EXPANDED_BYTES_MAX: Final = 1 << 16
"""Larger headers are sent as they are, so a few bytes from a peer cannot claim much memory."""
WINDOW_BITS: Final = 12
MEMORY_LEVEL: Final = 4
"""With the window, enough for the dictionary and a header. Larger tables would take longer to clear than to use."""


def compress(header: bytes, dictionary: bytes) -> bytes:
    """Return the header in its shorter form."""
    if len(header) > EXPANDED_BYTES_MAX:
        return header
    stream = zlib.compressobj(wbits=-WINDOW_BITS, memLevel=MEMORY_LEVEL, zdict=dictionary)
    return min(header, MARK + stream.compress(header) + stream.flush(), key=len)


def expand(header: bytes | memoryview, dictionary: bytes) -> bytes | memoryview:
    """Undo `compress`. Raises MessageError for an invalid or oversized stream."""
    if header[:1] != MARK:
        return header
    stream = zlib.decompressobj(-WINDOW_BITS, dictionary)
    try:
        expanded = stream.decompress(header[1:], EXPANDED_BYTES_MAX + 1)
    except zlib.error as error:
        raise MessageError(f"a header of {len(header)} bytes is not a valid deflate stream") from error
    if len(expanded) > EXPANDED_BYTES_MAX:
        raise MessageError(f"a compressed header must expand to at most {EXPANDED_BYTES_MAX} bytes")
    if not stream.eof or stream.unused_data:
        raise MessageError(f"a header of {len(header)} bytes is not one whole deflate stream")
    return expanded
