"""Decode a data file as `--encoding` says, and refuse it if that is wrong. The encoding is never guessed."""

import codecs
import glob
import io
import re
import shlex
from pathlib import Path
from typing import Any, Final, TextIO

from isles.proto.errors import UsageError
from isles.proto.runtime.advice import advised
from isles.workers.trainer.data.settings import UTF_8, DataSettings

CHECKED_BYTES: Final = 1 << 16


def checked_encoding(path: Path, head: bytes, settings: DataSettings) -> str:
    """Return the codec of a file that starts with `head`. Raises UsageError if that plainly has another one."""
    encoding, is_named = settings.encoding_of(path)
    actual = _wide_encoding(head)
    if not actual and encoding != UTF_8 and not is_named and _is_misread_utf_8(head, encoding):
        actual = UTF_8
    if actual and actual != encoding:
        raise _other_encoding(path, 1, actual, encoding)
    return encoding


def needs_whole_check(path: Path, settings: DataSettings) -> bool:
    """Return whether a file takes an encoding that may have been meant for others."""
    encoding, is_named = settings.encoding_of(path)
    return encoding != UTF_8 and not is_named and settings.data_rules.checks_whole_encoding


def refuse_utf_8(path: Path, stream: Any, settings: DataSettings) -> None:
    """Raise UsageError if all of a stream is UTF-8, but not ASCII. Reads it up to the first byte that is neither."""
    decoder, line, is_ascii = codecs.getincrementaldecoder(UTF_8)(), 1, True
    try:
        while block := stream.read(CHECKED_BYTES):
            decoder.decode(block)
            if b"\0" in block:  # UTF-16, or no text
                return
            if is_ascii:
                is_ascii = block.isascii()
                line += (block if is_ascii else re.split(rb"[^\0-\x7f]", block, maxsplit=1)[0]).count(b"\n")
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return
    if not is_ascii:
        raise _other_encoding(path, line, UTF_8, settings.encoding_of(path)[0])


def _other_encoding(path: Path, line: int, actual: str, given: str) -> UsageError:
    return UsageError(
        f"{path}, line {line}: the file is {actual.upper()}, not {given.upper()}. Pass --encoding {actual}, or "
        f"{_for_file(path, actual)} for this file alone."
    )


def open_text(stream: Any, encoding: str) -> TextIO:
    """Decode a stream. An invalid byte becomes a surrogate, so that the reader can name its line."""
    return io.TextIOWrapper(stream, "utf-8-sig" if encoding == UTF_8 else encoding, errors="surrogateescape")


def invalid_byte(path: Path, place: str, byte: int, encoding: str) -> UsageError:
    """Return the error for a byte that the file's codec cannot decode."""
    return UsageError(
        f"{place}: byte {byte:#x} is not {encoding.removesuffix('-sig').upper()}. Save the file as UTF-8, or pass "
        "--encoding with its own, such as cp1250 (Central European), cp1252 (Western) or cp1254 (Turkish), and check "
        f"the text with {advised('data')}. To resume a run that read this file without that flag, pass "
        f"{_for_file(path, 'cp1252')}."
    )


def is_binary(path: Path, head: bytes, settings: DataSettings) -> bool:
    """Return whether a file that may have any content is no text, and so is skipped instead of refused."""
    encoding, _ = settings.encoding_of(path)
    return not _wide_encoding(head) and b"\0" in head and "\0" in head.decode(encoding, "ignore")


def _for_file(path: Path, encoding: str) -> str:
    return "--encoding " + shlex.quote(f"{glob.escape(path.name)}={encoding}")


def _is_misread_utf_8(head: bytes, encoding: str) -> bool:
    """Return whether this is UTF-8 that the codec would garble. One with a byte for each letter would never fail."""
    try:
        text = codecs.getincrementaldecoder(UTF_8)().decode(head)
    except UnicodeDecodeError:
        return False
    return "\0" not in text and not head.decode(encoding, "ignore").startswith(text)


def _wide_encoding(head: bytes) -> str | None:
    """Name UTF-16 or UTF-32, whose zero bytes would otherwise pass for binary data."""
    if head.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    for encoding, high_bytes in (("utf-16-le", head[1::2]), ("utf-16-be", head[::2])):
        if 2 * high_bytes.count(0) > len(high_bytes) and "".join(head.decode(encoding, "ignore").split()).isprintable():
            return encoding
    return None
