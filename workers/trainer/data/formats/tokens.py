"""Read files of token IDs, and check that a file without a known header really holds tokens of the given type."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np

from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats.detection import HEAD_BYTES, suffix_of
from isles.workers.trainer.data.settings import DataSettings

BLOCK_BYTES: Final = 1 << 16
LLMC_TYPES: Final = {20240520: "<u2", 20240801: "<u4"}
"""Token type by magic number, for the files of llm.c and modded-nanogpt, which have a header of 1,024 bytes."""
PACKED_MAGIC: Final = b"LITPKDS"
PACKED_TYPES: Final = {1: "<u1", 2: "<i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
"""Token type by its code in the 24-byte header of the packed files of lit-gpt and TinyLlama."""

OTHER_CONTENT: Final = {
    rb"MMIDIDX\0|TNTIDX\0": "the index of a Megatron or fairseq dataset",
    rb"PK\x03\x04": "an archive, or the output of torch.save",
    rb"\x80[\x04\x05]\x95....\0\0\0\0|\x80\x02\x8a\x0a": "a pickle",
    rb"GGUF|....\0\0\0\0\{\"": "a GGUF or safetensors file",
    rb"\x89HDF\r\n": "an HDF5 file",
    rb"PAR1\x15|ARROW1\0": "a parquet or Arrow file with another name",
}
"""The first bytes of files that have the name of a token file, and what they are."""

CHECKED_BYTES_MIN: Final = 32
"""A shorter file says too little about its type."""
TOKEN_ID_MAX: Final = 1 << 20
"""Several times the largest vocabulary in use."""
TYPE_BY_WIDTH: Final = {2: "uint16", 4: "uint32", 8: "int64"}
HEADER_SIZES: Final = (4, 8, 12, 16, 24, 32, 64, 128, 256, 512, 1024, 4096)
"""The sizes that are tried for a header of an unknown tool."""
CONVERT: Final = "Save the token IDs alone with numpy.save, or pass the text that they were made from."


def token_header(
    path: Path, stream: Any, settings: DataSettings, size: int | None = None
) -> tuple[np.dtype[Any], int | None]:
    """Read up to a file's first token. Return the type of its tokens, and their number if a header states it.

    `size` is that of the file's content in bytes, if it is known.
    """
    head, is_checked = stream.peek(HEAD_BYTES)[:HEAD_BYTES], settings.data_rules.detects_formats_by_content
    if head.startswith(np.lib.format.MAGIC_PREFIX) if is_checked else suffix_of(path) == ".npy":
        return _npy_header(path, stream)
    if (magic := int.from_bytes(head[:4], "little")) in LLMC_TYPES:
        return np.dtype(LLMC_TYPES[magic]), int.from_bytes(stream.read(1024)[8:12], "little")
    if is_checked and head.startswith(PACKED_MAGIC) and len(head) >= 24 and head[15] in PACKED_TYPES:
        return np.dtype(PACKED_TYPES[head[15]]), int.from_bytes(stream.read(24)[16:], "little")
    dtype = np.dtype(settings.token_dtype).newbyteorder("<")
    if is_checked:
        _check_raw_tokens(path, head, dtype, size)
    elif dtype.itemsize == 2 and len(head) >= 64 and not any(head[3::4]) and max(head[2::4]) < 4 < max(head[::4]):
        raise UsageError(f"{path} looks like 32-bit token IDs. Pass --token-dtype uint32, or save it as .npy.")
    return dtype, None


def token_blocks(path: Path, stream: Any, settings: DataSettings, size: int | None) -> Iterator[Any]:
    """Yield the tokens of a whole file as arrays."""
    dtype, expected = token_header(path, stream, settings, size)
    count = 0
    while block := stream.read(BLOCK_BYTES):
        count += len(block) // dtype.itemsize
        yield np.frombuffer(block, dtype)
    if expected not in (None, count):
        raise EOFError(f"it holds {count:,} tokens, but its header says {expected:,}")


def _npy_header(path: Path, stream: Any) -> tuple[np.dtype[Any], int]:
    npy = np.lib.format
    read_header = npy.read_array_header_1_0 if npy.read_magic(stream) == (1, 0) else npy.read_array_header_2_0
    shape, is_fortran, dtype = read_header(stream)
    if dtype.kind not in "iu" or is_fortran:
        raise UsageError(f"{path} is not an integer array in C order (its type is {dtype}). Save token IDs as one.")
    return dtype, int(np.prod(shape))


def _check_raw_tokens(path: Path, head: bytes, dtype: np.dtype[Any], size: int | None) -> None:
    """Raise UsageError unless the start of a file looks like little-endian integers of the given width."""
    for pattern, content in OTHER_CONTENT.items():
        if re.match(pattern, head, re.DOTALL):
            raise UsageError(f"{path} is {content}, not a token file. Remove it from the data.")
    if len(head) < CHECKED_BYTES_MIN or not any(head):
        return
    head = head[: len(head) // 8 * 8]
    if _has_offset_table(head):
        raise UsageError(f"{path} is a chunk of litdata (litgpt) or MDS, which isles does not read. {CONVERT}")
    if _has_header(head, size):
        raise UsageError(f"{path} starts with a header that isles does not know ({head[:12].hex(' ')}). {CONVERT}")
    if max(head) == 1 and b"\1\1" in head:
        raise UsageError(f"{path} holds a mask of zeros and ones, not token IDs. Remove it from the data.")
    if _is_text(head):
        raise UsageError(f"{path} holds text, not token IDs. Rename it to .txt or .jsonl.")
    if not any(head[::4]) and len(set(head)) > 4:
        raise UsageError(f"{path} looks like floating-point or big-endian numbers. Save integers with numpy.save.")
    if (width := _width(head)) != dtype.itemsize:
        raise UsageError(
            f"{path} looks like {8 * width}-bit token IDs, but is read as {dtype.name}. "
            f"Pass --token-dtype {TYPE_BY_WIDTH[width]}, or save it with numpy.save."
        )


def _width(head: bytes) -> int:
    """Return the most bytes per token that give plausible IDs. Narrower IDs, read together, are far too large."""
    for width in (8, 4):
        values = np.frombuffer(head, f"<i{width}")
        if values.min() >= -100 and values.max() < TOKEN_ID_MAX:  # -100 and -1 are padding, and are refused later
            low, high = values[values >= 0] & 0xFFFF, values[values >= 0] >> 16
            if not high.any() or low.max() > 255:  # otherwise these are pairs from a tiny vocabulary, such as DNA's
                return width
    return 2


def _has_offset_table(head: bytes) -> bool:
    """Recognise a count of items, followed by rising offsets of which the first is the end of that table."""
    count, *numbers = np.frombuffer(head, "<u4").tolist()
    offsets = numbers[: count + 1]
    return bool(count) and offsets[:1] == [4 * (count + 2)] and offsets == sorted(offsets)


def _has_header(head: bytes, size: int | None) -> bool:
    """Recognise a magic word with a version, a few fields padded with zeros, or a field that holds the file's size."""
    if re.match(rb"[A-Z]{4}[\w.-]{0,12}\0*[\1-\x09]\0\0\0", head):
        return True
    for end in (256, 512, 1024, 4096):
        is_padded = any(head[:8]) and not any(head[32:end]) and any(head[end : end + 8])
        if is_padded and bytes(32) not in head[end:]:  # padded examples would have more such runs
            return True
    if size is None or _width(head) > 2:  # a wide token can equal the size of a small file
        return False
    counts = {(size - header) / width for header in HEADER_SIZES for width in (1, 2, 4) if size > 2 * header}
    return any(field > 255 and field in counts for field in np.frombuffer(head[:32], "<u4").tolist())


def _is_text(head: bytes) -> bool:
    text = head.decode(errors="replace")[:-1]  # the last character may be cut
    return "\ufffd" not in text and len(set(text)) > 8 and not re.search(r"[\0-\x08\x0e-\x1f]", text)
