"""Declare a process's data on standard error. Its log would not do, as it may have a higher level or go to a file."""

import os
from contextlib import suppress
from typing import Final

from isles.proto.observability.disclosure import DataUse

MARK_VARIABLE: Final = "SUPERVISOR_MARK"
"""Set by a supervisor to a random word that begins each declaration, so that no printed row can pass for one."""
FILE_VARIABLE: Final = "SUPERVISOR_DECLARATIONS"
"""Set by the agent on an SSH host, which does not read the worker's output, to a file for them."""


def declare(use: DataUse) -> None:
    """Tell this process's supervisor, if it has one."""
    if mark := os.environ.get(MARK_VARIABLE):
        with suppress(OSError):
            os.write(2, f"\n{mark} {use.name}\n".encode())
    if path := os.environ.get(FILE_VARIABLE):
        with suppress(OSError), open(path, "ab") as file:
            file.write(f"{use.name}\n".encode())
