"""Remove passwords from text that may quote a database or bucket URL."""

from __future__ import annotations

import re
from typing import Final

_IN_URL: Final = re.compile(r"((?:postgres[\w+]*|s3):/+[^:\s/]*:)\S+@", re.IGNORECASE)
_IN_PARAMETER: Final = re.compile(r"((?:password|secret\w*)=)[^\s&]+", re.IGNORECASE)


def redact(text: str) -> str:
    """Replace the secret in `postgresql://user:secret@host`, `s3://id:secret@bucket` and `password=secret`."""
    return _IN_PARAMETER.sub(r"\1***", _IN_URL.sub(r"\1***@", text))
