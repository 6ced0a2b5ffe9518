"""Payload format: a fixed header followed by one zstd frame. All input is untrusted.

    offset  size  field (little endian)
         0     4  magic "ISLD"
         4     1  format version, 1
         5     1  codec id
         6     1  codec version
         7     1  reserved, 0
         8     2  codec parameter: 100 S of a step codec, else 0
        10     2  scale exponent, signed: every stored scale is multiplied by two to this power
        12     8  number of values
        20     8  raw bytes: size of the frame's content
        28     4  CRC-32 of the 28 bytes above
        32        zstd frame with content size and checksum, up to the end of the payload

A contribution with `factors` has a section before that header:

         0     4  magic "ISLF"
         4     4  size of the frame that follows
         8        zstd frame with content size and checksum

`registry` has each codec's layout of the frame's content. That content is the same on every machine, but its compressed
bytes depend on the build of zstd.

The header's checksum matters: with small fragments two codecs may need the same number of raw bytes, and one flipped
bit of the codec id would go unnoticed. Sizes are compared before anything is allocated for them, because the
decompressor trusts the size that a frame declares.
"""

import io
import struct
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import zstandard

from isles.proto.codec.registry import (
    CODECS_BY_ID,
    STEP_CODEC_ID,
    STEP_CODEC_VERSION,
    Codec,
    PlaneCodec,
    StepCodec,
    codec_named,
    packed_codec,
    step_codec,
)
from isles.proto.errors import PayloadError
from isles.proto.run.codec_names import STEP_HUNDREDTHS_MAX, STEP_HUNDREDTHS_MIN

Buffer = bytes | bytearray | memoryview

MAGIC: Final = b"ISLD"
SECTION_MAGIC: Final = b"ISLF"
FORMAT_VERSION: Final = 1

ZSTD_LEVEL: Final = 1
"""Quantised codes lack repetition, so level 3 gained nothing and took up to 6 times as long. Negative levels disable
Huffman coding, the only stage that helps.
"""

HASH_LOG: Final = 6
"""Smallest match table (64 entries). Matches save nothing in this data, so the search is kept minimal."""

WINDOW_LOG: Final = 17
"""Window equal to zstd's largest block, 128 KiB. A larger one gains nothing, and a smaller one shortens blocks."""

ZSTD_THREADS_MAX: Final = 8
"""More compression threads would only wait for the one that supplies their input."""

BLOCK_BYTES_MIN: Final = 4096
"""Mean zstd block size below which reading the block headers in Python is too slow. Ours have up to 128 KiB."""

WINDOW_BYTES_MAX: Final = 128 << 20
"""Largest window that a frame may ask the decompressor to keep; our own frames ask for at most 2 MiB."""

SCALE_EXPONENT_MIN: Final = -112
"""Scales the smallest normal float16 to the smallest normal float32."""

SCALE_EXPONENT_MAX: Final = 112
"""Scales the largest float16 to a value that is still finite in float32."""

_FIELDS: Final = struct.Struct("<4sBBBBHhQQ")
_CHECKSUM: Final = struct.Struct("<I")
_SECTION: Final = struct.Struct("<4sI")
HEADER_BYTES: Final = _FIELDS.size + _CHECKSUM.size
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"


@dataclass(frozen=True, slots=True)
class Encoded:
    """An encoded payload and its statistics."""

    payload: bytes
    is_zero: bool
    """Whether every value decodes to zero, so that the payload need not be sent."""


@dataclass(frozen=True, slots=True)
class PayloadHeader:
    """Validated payload metadata. The payload's content has not been checked yet."""

    codec: str
    codec_version: int
    num_values: int
    raw_bytes: int
    encoded_bytes: int
    """Size of the payload without its factors."""
    scale_exponent: int


def refusal(reason: str) -> PayloadError:
    """Build the error for an invalid payload from a peer."""
    return PayloadError(
        f"Invalid payload from a peer: {reason}. The payload was discarded; it is corrupt or its sender is faulty."
    )


def bound_bytes(name: str, num_values: int) -> int:
    """Return the maximum size in bytes of a valid payload of `num_values` values in codec `name`.

    This upload limit is zstd's documented worst case plus the header. Raises ConfigError for an unknown codec.
    """
    return _bound(codec_named(name).raw_bytes(num_values))


def pack(codec: Codec, *, num_values: int, scale_exponent: int, raw: Buffer) -> bytes:
    """Compress `raw` and prepend the header. The output is deterministic."""
    compressor = zstandard.ZstdCompressor(level=ZSTD_LEVEL, write_checksum=True, write_content_size=True)
    return b"".join((_header(codec, num_values, scale_exponent, len(raw)), compressor.compress(raw)))


def pack_apart(
    codec: StepCodec,
    *,
    num_values: int,
    scale_exponent: int,
    scales: Buffer,
    levels: Iterable[Buffer],
    raw_bytes: int,
    num_threads: int = 0,
) -> bytes:
    """Pack `scales` and `levels`, totalling `raw_bytes`, into separate zstd blocks of one payload.

    Their distributions differ, so each gets its own Huffman tables. `levels` is streamed, so only one chunk needs to be
    in memory. Any `num_threads` >= 1 gives the same bytes, which differ from those of the calling thread alone (0).
    """
    frame = _entropy_coder(num_threads).compressobj(size=raw_bytes)
    payload = io.BytesIO()  # uses half the memory of joining a list
    payload.write(_header(codec, num_values, scale_exponent, raw_bytes))
    payload.write(frame.compress(scales))
    payload.write(frame.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK))
    for piece in levels:
        payload.write(frame.compress(piece))
    payload.write(frame.flush())
    return payload.getvalue()


def pack_planes(codec: PlaneCodec, *, num_values: int, pieces: Iterable[Buffer]) -> Iterator[bytes]:
    """Compress the consecutive `pieces` of byte planes, and yield the payload in pieces.

    zstd only copies the planes of random bits. Its threads would cost more for their buffers than they save.
    """
    raw_bytes = codec.raw_bytes(num_values)
    frame = _entropy_coder().compressobj(size=raw_bytes)
    yield _header(codec, num_values, 0, raw_bytes)
    yield from map(frame.compress, pieces)
    yield frame.flush()


def pack_section(content: bytes) -> bytes:
    """Compress the section of a payload's factors."""
    frame = _entropy_coder().compress(content)
    return _SECTION.pack(SECTION_MAGIC, len(frame)) + frame


def split_section(payload: Buffer) -> tuple[memoryview | None, memoryview]:
    """Return the frame of a payload's factors, if it has any, and the payload of the rest."""
    view = as_bytes_view(payload)
    if len(view) < _SECTION.size or view[: len(SECTION_MAGIC)].tobytes() != SECTION_MAGIC:
        return None, view
    stop = _SECTION.size + _SECTION.unpack_from(view)[1]
    return view[_SECTION.size : stop], view[stop:]


def unpack_section(frame: memoryview, *, bytes_max: int) -> bytes:
    """Decompress the frame from `split_section`. Raises PayloadError."""
    try:
        _check_frame(frame, size := zstandard.get_frame_parameters(frame).content_size)
        if size > bytes_max:
            raise refusal(f"its factors have {size} bytes, {bytes_max} is the limit")
        return zstandard.ZstdDecompressor(max_window_size=WINDOW_BYTES_MAX).decompress(frame, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise refusal(f"its factors do not decompress ({error})") from error


def _entropy_coder(num_threads: int = 0) -> zstandard.ZstdCompressor:
    parameters = zstandard.ZstdCompressionParameters.from_level(
        ZSTD_LEVEL,
        hash_log=HASH_LOG,
        window_log=WINDOW_LOG,
        write_checksum=True,
        write_content_size=True,
        threads=min(num_threads, ZSTD_THREADS_MAX),
    )
    return zstandard.ZstdCompressor(compression_params=parameters)


def _header(codec: Codec, num_values: int, scale_exponent: int, raw_bytes: int) -> bytes:
    parameter = codec.hundredths if isinstance(codec, StepCodec) else 0
    fields = _FIELDS.pack(
        MAGIC, FORMAT_VERSION, codec.codec_id, codec.version, 0, parameter, scale_exponent, num_values, raw_bytes
    )
    return fields + _CHECKSUM.pack(zlib.crc32(fields))


def inspect(payload: Buffer) -> PayloadHeader:
    """Parse and validate the payload and zstd headers without decompressing.

    Raises PayloadError if they contradict each other, the codec registry or the limits. Factors are skipped.
    """
    section, view = split_section(payload)
    if len(view) <= HEADER_BYTES:
        raise refusal(f"{len(view)} bytes are too few for a header and a frame")
    magic, format_version, codec_id, codec_version, reserved, parameter, exponent, num_values, raw_bytes = (
        _FIELDS.unpack_from(view)
    )
    if magic != MAGIC:
        raise refusal("its magic number is wrong")
    if (zlib.crc32(view[: _FIELDS.size]),) != _CHECKSUM.unpack_from(view, _FIELDS.size):
        raise refusal("the checksum of its header is wrong")
    if format_version != FORMAT_VERSION:
        raise refusal(f"its format version is {format_version}, only {FORMAT_VERSION} is known")
    if reserved:
        raise refusal(f"its reserved byte is {reserved} instead of 0 (codec parameter {parameter})")
    codec = _codec_of(codec_id, codec_version, parameter)
    if section is not None and not packed_codec(codec.name):
        raise refusal(f"codec {codec.name} takes no factors")
    exponents = range(1) if isinstance(codec, PlaneCodec) else range(SCALE_EXPONENT_MIN, SCALE_EXPONENT_MAX + 1)
    if exponent not in exponents:
        raise refusal(f"the scale exponent {exponent} is outside {exponents[0]}..{exponents[-1]}")
    if num_values == 0:
        raise refusal("it declares no values")
    if not codec.is_raw_size(num_values, raw_bytes):
        raise refusal(f"it declares {raw_bytes} raw bytes, which does not match {num_values} values of {codec.name}")
    if len(view) > _bound(raw_bytes):
        raise refusal(f"it has {len(view)} bytes, more than {num_values} values of {codec.name} can take")
    _check_frame(view[HEADER_BYTES:], raw_bytes)
    return PayloadHeader(codec.name, codec_version, num_values, raw_bytes, len(view), exponent)


def inspect_for(payload: Buffer, num_values: int) -> PayloadHeader:
    """Validate the headers like `inspect`, and require `num_values` values."""
    header = inspect(payload)
    if header.num_values != num_values:
        raise refusal(f"it holds {header.num_values} values, {num_values} were expected")
    return header


def unpack(payload: Buffer, *, num_values: int) -> tuple[PayloadHeader, bytes]:
    """Validate a payload's framing and return its header and decompressed, unvalidated content.

    Allocates at most `raw_bytes(num_values)` bytes for the content. Raises PayloadError.
    """
    view = as_bytes_view(payload)
    header = inspect_for(view, num_values)
    decompressor = zstandard.ZstdDecompressor(max_window_size=WINDOW_BYTES_MAX)
    try:
        raw = decompressor.decompress(view[HEADER_BYTES:], read_across_frames=False, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise refusal(f"its frame does not decompress ({error})") from error
    if len(raw) != header.raw_bytes:
        raise refusal(f"its frame holds {len(raw)} bytes, {header.raw_bytes} were declared")
    return header, raw


def unpack_into(payload: Buffer, header: PayloadHeader, out: memoryview) -> None:
    """Decompress an inspected payload into `out` ([raw_bytes]). `unpack` decides on any irregular frame."""
    frame = as_bytes_view(payload)[HEADER_BYTES:]
    if _is_one_frame(frame, num_blocks_max=header.raw_bytes // BLOCK_BYTES_MIN + 3):
        decompressor = zstandard.ZstdDecompressor(max_window_size=WINDOW_BYTES_MAX)
        with suppress(zstandard.ZstdError), decompressor.stream_reader(frame) as reader:
            if reader.readinto(out) == header.raw_bytes and not reader.read(1):
                return
    out[:] = unpack(payload, num_values=header.num_values)[1]


def _is_one_frame(frame: memoryview, *, num_blocks_max: int) -> bool:
    """Follow the block headers (RFC 8878), since zstd's reader reports neither truncation nor trailing frames."""
    offset = zstandard.frame_header_size(frame)
    for _ in range(num_blocks_max):
        fields = int.from_bytes(frame[offset : offset + 3], "little")
        is_last, is_repeated_byte, size = fields & 1, fields >> 1 & 3 == 1, fields >> 3
        offset += 3 + (1 if is_repeated_byte else size)
        if is_last:
            return offset + _CHECKSUM.size == len(frame)
    return False


def as_bytes_view(payload: Buffer) -> memoryview:
    """Return a flat byte view, copying only if the payload is not contiguous."""
    view = memoryview(payload)
    return view.cast("B") if view.c_contiguous else memoryview(view.tobytes())


def _codec_of(codec_id: int, codec_version: int, parameter: int) -> Codec:
    codec = CODECS_BY_ID.get(codec_id)
    if codec is None and codec_id != STEP_CODEC_ID:
        raise refusal(f"codec id {codec_id} is unknown")
    name, version = ("step<S>", STEP_CODEC_VERSION) if codec is None else (codec.name, codec.version)
    if codec_version != version:
        raise refusal(f"version {codec_version} of codec {name} is unknown (expected {version})")
    if codec is None:
        if not STEP_HUNDREDTHS_MIN <= parameter <= STEP_HUNDREDTHS_MAX:
            raise refusal(
                f"its codec parameter {parameter} is outside {STEP_HUNDREDTHS_MIN}..{STEP_HUNDREDTHS_MAX}, "
                "which is 100 S of the codecs step<S>"
            )
        return step_codec(parameter)
    if parameter:
        raise refusal(f"codec {codec.name} takes no parameter, {parameter} was given")
    return codec


def _check_frame(frame: memoryview, raw_bytes: int) -> None:
    if frame[: len(_ZSTD_MAGIC)].tobytes() != _ZSTD_MAGIC:
        raise refusal("no zstd frame follows its header")
    try:
        parameters = zstandard.get_frame_parameters(frame)
    except zstandard.ZstdError as error:
        raise refusal(f"the header of its frame is broken ({error})") from error
    if parameters.content_size == zstandard.CONTENTSIZE_UNKNOWN:
        raise refusal("its frame does not state its content size")
    if parameters.content_size != raw_bytes:
        raise refusal(f"its frame states {parameters.content_size} bytes, its header {raw_bytes}")
    if not parameters.has_checksum:
        raise refusal("its frame has no checksum")
    if parameters.dict_id:
        raise refusal("its frame needs a dictionary")
    if parameters.window_size > WINDOW_BYTES_MAX:
        raise refusal(f"its frame asks for a window of {parameters.window_size} bytes, {WINDOW_BYTES_MAX} is the limit")


def _bound(raw_bytes: int) -> int:
    small = 128 << 10
    margin = (small - raw_bytes) >> 11 if raw_bytes < small else 0
    return HEADER_BYTES + raw_bytes + (raw_bytes >> 8) + margin
