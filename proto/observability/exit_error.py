"""End the output of a failed script with its exception in one line, where no traceback would end with that line.

Hydra, for example, prints advice in place of a traceback. And a message of several lines says little in its first.
"""

from __future__ import annotations

import atexit
import os
import sys
import traceback
from contextlib import suppress
from functools import wraps
from typing import Any, Final, NoReturn

from isles.proto.observability.printed_errors import EXIT_PREFIX

CHARACTERS_MAX: Final = 1000


def install() -> None:
    """Wrap `sys.exit`, since Python has no hook that sees which exception a program was handling when it exited."""
    handled: list[BaseException] = []
    plain_exit = sys.exit

    @wraps(plain_exit)
    def noting_exit(status: Any = None, /) -> NoReturn:
        error = sys.exception()
        handled[:] = [error] if isinstance(status, int) and status and isinstance(error, Exception) else []
        plain_exit(status)

    sys.exit = noting_exit
    atexit.register(_print_error, handled)


def _print_error(handled: list[BaseException]) -> None:
    uncaught = vars(sys).get("last_exc") or vars(sys).get("last_value")
    for error in [uncaught] if uncaught else handled:
        text, message = "".join(traceback.format_exception_only(error)).strip(), str(error)
        is_printed = uncaught and "\n" not in text
        is_wrapper = "traceback" in message.lower()  # of another process's error, as from torchrun or a DataLoader
        if not is_printed and not is_wrapper and any(map(str.isalpha, message)):  # click's Exit has only a number
            with suppress(OSError):
                line = " ".join(text.split())[:CHARACTERS_MAX]
                os.write(2, f"\n{EXIT_PREFIX}{line}\n".encode(errors="replace"))
