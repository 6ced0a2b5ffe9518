"""Reword advice for the place where it is read. Under Compose, the host has no `isles`, and other variable names."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

SHARE_NAME: Final = "flags.json"
"""The file that the service `keys` writes into each service's folder `keys`."""


def container_root() -> Path:
    """Return the folder with a Compose service's mount points. Tests set it to run the services as local processes."""
    return Path(os.environ.get("CONTAINER_ROOT", "/"))


@cache
def wordings() -> dict[str, str]:
    """Return this process's table of phrases and their replacements. It is empty outside Compose."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        return dict(json.loads((container_root() / "keys" / SHARE_NAME).read_bytes())["wordings"])
    return {}


def reworded(text: str, table: Mapping[str, str] | None = None) -> str:
    """Replace the phrases of `table` in a message, preferring the longest. The default is this process's table."""
    table = wordings() if table is None else table
    found = sorted((phrase for phrase in table if phrase in text), key=len, reverse=True)
    if not found:
        return text
    return re.sub(rf"(?:{'|'.join(map(re.escape, found))})(?![\w-])", lambda match: table[match[0]], text)
