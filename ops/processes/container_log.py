"""Keep a container's log in JSON, by turning whatever Python code prints in a service into log events.

Native code writes to the descriptors directly, and is left alone: a pipe in between would lose the last words of a
crash. Commands that a person runs with `docker exec` do not write to the container's log, and print text as usual.
"""

import atexit
import io
import json
import logging
import os
import stat
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

from isles.ops.processes.printed_lines import REDRAWN, TERMINAL_CODES

SERVICES: Final = {
    "broker": "broker",
    "dashboard": "dashboard",
    "evaluate": "evaluator",
    "follow": "follower",
    "keys deliver": "keys",
    "outer": "outer",
    "prepare": "prepare",
    "region": "keys",
    "worker": "worker",
}
"""The commands that run as a container's service, and their roles."""
FIRST_PROCESS_STDERR = Path("/proc/1/fd/2")
EVENT_BEGIN: Final = b'{"timestamp":'
PENDING_BYTES_MAX: Final = 1 << 16
"""Longest unfinished line that is held back."""

Observer = Callable[[dict[str, Any]], None]


def start(arguments: Sequence[str], *, is_entry_point: bool = False, observe: Observer | None = None) -> None:
    """Replace the standard streams, if the command is a service and they are a container's log.

    `observe` is called with each event after it is logged.
    """
    role = SERVICES.get(" ".join(arguments[:1])) or SERVICES.get(" ".join(arguments[:2]))
    if role is None or not {"-h", "--help", "--help-all"}.isdisjoint(arguments) or os.isatty(2):
        return
    is_pod_command = os.getppid() == 0 and "POD" in os.environ  # in the chart, the pod's sandbox is the first process
    if not (is_entry_point or is_pod_command or os.getpid() == 1 or _shares_first_stderr()):
        return
    log = _Log(role, observe)
    sys.stderr = _PrintedLines(log, 2).as_text()
    if role != "follower":  # whose output is the summary
        sys.stdout = _PrintedLines(log, 1).as_text()
    logging.lastResort = _Handler(logging.WARNING)
    logging.captureWarnings(True)
    warnings = logging.getLogger("py.warnings")
    warnings.addHandler(logging.lastResort)
    warnings.propagate = False
    sys.excepthook = lambda _kind, error, _traceback: _log_uncaught(error)
    threading.excepthook = lambda hook: _log_uncaught(hook.exc_value)


def logged(level: str, event: str, **fields: Any) -> bool:
    """Log an event if `start` has taken effect. Otherwise return False, so that the caller prints text instead."""
    if _Log.current is not None:
        _Log.current.add(level, event, **fields)
    return _Log.current is not None


def _log_uncaught(error: BaseException | None) -> None:
    if not isinstance(error, SystemExit):  # the normal way for a thread to end early
        logged("error", "output.printed", text=repr(error), exception="".join(traceback.format_exception(error)))


def _shares_first_stderr() -> bool:
    """Return whether standard error is the pipe of the first process, such as a container's init or torchrun."""
    with suppress(OSError):
        own = os.fstat(2)
        return stat.S_ISFIFO(own.st_mode) and os.path.samestat(own, FIRST_PROCESS_STDERR.stat())
    return False


class _Log:
    """Writes events to standard error, in the name under which the process last logged."""

    current: _Log | None = None

    def __init__(self, role: str, observe: Observer | None = None) -> None:
        self._observe = observe
        source = {"name": role, "region": None, "run": None, "host": os.uname().nodename}
        self._last = json.dumps({"process": role, "event": "", "source": source}).encode()
        _Log.current = self

    def write(self, line: bytes) -> None:
        self._last, event = line, json.loads(line)
        with suppress(OSError):  # logging must not crash the process
            while line:
                line = line[os.write(2, line) :]
        if self._observe is not None:
            self._observe(event)

    def add(self, level: str, event: str, **fields: Any) -> None:
        last = json.loads(self._last)
        if event == last["event"] == "process.failed":  # the service has reported this error itself
            return
        timestamp = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        header = {"timestamp": timestamp, "level": level, "process": last["process"], "id": last["source"]["name"]}
        self.write(json.dumps({**header, "event": event, **fields, "source": last["source"]}).encode() + b"\n")


class _PrintedLines(io.RawIOBase):
    """A standard stream that logs the finished lines of each write as one event."""

    def __init__(self, log: _Log, descriptor: int) -> None:
        self._log = log
        self._descriptor = descriptor
        self._pending = b""

    def as_text(self) -> io.TextIOWrapper[Any]:
        atexit.register(self.write, b"\n")
        return io.TextIOWrapper(cast("BinaryIO", self), "utf-8", "backslashreplace", write_through=True)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def write(self, data: Any) -> int:
        if _is_event(data := bytes(data)):
            self._log.write(data)
            return len(data)
        lines, _, self._pending = REDRAWN.sub(b"", self._pending + data).rpartition(b"\n")
        if len(self._pending) > PENDING_BYTES_MAX:
            lines, self._pending = lines + b"\n" + self._pending, b""
        if text := TERMINAL_CODES.sub(b"", lines).decode(errors="replace").strip("\n").rstrip():
            level = "warning" if text.startswith(("isles: ", "warning: ")) else "info"
            self._log.add(level, "output.printed", text=text)
        return len(data)


def _is_event(data: bytes) -> bool:
    """Return whether this is one whole line of an isles logger."""
    with suppress(ValueError, LookupError, TypeError):
        line = json.loads(data) if data.startswith(EVENT_BEGIN) and data.endswith(b"}\n") else {}
        return bool(line["process"] and line["event"] and line["source"]["name"])
    return False


class _Handler(logging.Handler):
    """Logs Python's warnings, and the records of libraries that have no handler of their own, with their level."""

    def emit(self, record: logging.LogRecord) -> None:
        level = "error" if record.levelno >= logging.ERROR else "warning"
        try:
            logged(level, "output.printed", text=self.format(record).rstrip(), logger=record.name)
        except Exception:  # noqa: BLE001 - as in the standard handlers, a bad record must not crash its caller
            self.handleError(record)
