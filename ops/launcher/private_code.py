"""Tell from the user's code whether a worker's data may be private, before the worker has said so itself."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from isles.proto.observability.script_journal import CODE_SUFFIXES, CONFIG_SUFFIXES

PRIVATE_WORDS: Final = re.compile(rb"private[_-]data|privacy", re.IGNORECASE)
"""The arguments of `Learner` and of the callbacks, and the member of a task, that make a site private."""
CONFIG_BYTES_MAX: Final = 1 << 16
"""A larger file is data."""


def may_be_private(files: Iterable[Path], command: Sequence[str]) -> bool:
    """Return False only if the code that a host gets shows that the data is shared.

    Args:
        files: The files that are copied to the host.
        command: A script's command line, or empty for a custom task.
    """
    texts = [" ".join(command).encode(errors="replace"), *filter(None, map(_read_code, files))]
    # A script that never names isles leaves `Learner` to code that is not among these files.
    is_complete = any(b"isles" in text for text in texts[1:]) if command else len(texts) > 1
    return not is_complete or any(map(PRIVATE_WORDS.search, texts))


def _read_code(path: Path) -> bytes:
    with suppress(OSError):
        if path.suffix in CODE_SUFFIXES or (path.suffix in CONFIG_SUFFIXES and path.stat().st_size <= CONFIG_BYTES_MAX):
            return path.read_bytes()
    return b""
