"""Refuse unsupported operating systems before a missing standard module causes an obscure error."""

import sys
from typing import Final

from isles.proto.errors import UsageError

WINDOWS: Final = "win32"


def require_posix() -> None:
    """Raise UsageError on Windows."""
    if sys.platform == WINDOWS:
        raise UsageError(
            "Windows is not supported: isles needs POSIX file locks and signals. Run it in WSL 2 or a Linux container."
        )
