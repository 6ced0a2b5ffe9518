"""Log the error with which a script ends as `process.failed`, so that no launcher has to find it in the output.

Each Python process of a script does this, from its first import on, whether or not it has a `Learner`.
"""

import atexit
import builtins
import os
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, Final, NoReturn
lazy from pathlib import Path

lazy from isles.proto.config.credentials import redact
lazy from isles.proto.observability.logs import make_logger

CHARACTERS_MAX: Final = 1000
TRACEBACK_CHARACTERS_MAX: Final = 2500
"""With both limits, an event fits into one atomic write to a pipe that several ranks share."""

AuditHandler = Callable[[tuple[Any, ...]], None]


class _ErrorLog:
    def __init__(self) -> None:
        self._refusal: BaseException | None = None
        self._is_refusal_logged = False

    def on_uncaught(self, arguments: tuple[Any, ...]) -> None:
        if isinstance(error := arguments[2], Exception):
            self._log(error)

    def on_refusal(self, arguments: tuple[Any, ...]) -> None:
        """Note a ScriptError. It is the cause of the failure, however the script handles it."""
        self._refusal = arguments[0]

    def on_exit(self) -> None:
        if self._refusal is not None and not self._is_refusal_logged:
            self._log(self._refusal)

    def watch(self, plain_exit: Callable[[Any], NoReturn]) -> Callable[[Any], NoReturn]:
        """Wrap `sys.exit`. Python has no hook for the exception that a program handles by exiting, as Hydra does."""

        @wraps(plain_exit, assigned=("__name__", "__doc__"))
        def logging_exit(code: Any = None) -> NoReturn:
            if code and threading.current_thread() is threading.main_thread():
                error = sys.exception()
                if not isinstance(code, int):
                    self._log(code if isinstance(code, Exception) else SystemExit(code))
                elif isinstance(error, Exception) and not str(error).isdecimal():  # click's Exit has only a number
                    self._log(error)
            plain_exit(code)

        return logging_exit

    def _log(self, error: BaseException) -> None:
        self._is_refusal_logged = self._refusal is not None
        with suppress(Exception):  # the script's own error must still be printed
            _write(self._refusal or error)


def install() -> dict[str, AuditHandler]:
    """Start to watch this process, and return the handlers that the caller's audit hook must call, by event."""
    log = _ErrorLog()
    for module in (sys, builtins):
        if plain_exit := vars(module).get("exit"):
            vars(module)["exit"] = log.watch(plain_exit)
    atexit.register(log.on_exit)
    return {"sys.excepthook": log.on_uncaught, "isles.ScriptError": log.on_refusal}


def rank_field() -> dict[str, int]:
    """Return the field with which one of several ranks marks its failure."""
    rank = os.environ.get("RANK", "")
    return {"rank": int(rank)} if rank.isdecimal() else {}


def _write(error: BaseException) -> None:
    if file := os.environ.get("ISLES_LOG__FILE"):
        logger = make_logger("worker", os.environ.get("ISLES_WORKER__ID") or "worker", file=Path(file))
        trace = redact("".join(traceback.format_exception(error)))[-TRACEBACK_CHARACTERS_MAX:]
        details = {"exception": trace} if error.__traceback__ else {}
        logger.error("process.failed", error=type(error).__name__, text=redact(_text(error)), **details, **rank_field())


def _text(error: BaseException) -> str:
    """Describe an error in one line. A message may hold another process's traceback, as that of a DataLoader does."""
    lines = str(error).splitlines()
    if any("Traceback (most recent call last)" in line for line in lines):
        lines = [line for line in lines if not line.startswith(" ") and "Traceback" not in line]
    message = " ".join(" ".join(lines).split())
    name = "" if isinstance(error, SystemExit) else type(error).__name__
    return ": ".join(filter(None, (name, message)))[:CHARACTERS_MAX]
