"""Structured logging: coloured text on a terminal, JSON lines elsewhere.

Nothing is configured globally, so several components can log separately in one interpreter, as in tests and notebooks.
structlog is imported lazily because it would double the run time of `isles --help`.
"""

import contextlib
import io
import os
import random
import sys
from collections.abc import Callable, MutableMapping
from pathlib import Path
from typing import Any, Final, Protocol, TextIO

lazy import structlog

from isles.proto.errors import ConfigError
from isles.proto.observability import rotation
from isles.proto.run.ids import is_name
from isles.proto.runtime.advice import PARTS_FIELD, Advice

RUN_EVENTS: Final = frozenset({"broker.started", "broker.joined", "link.joined", "run.initialised"})
"""Events whose `run` field is the run of the process that logs them."""


class Logger(Protocol):
    """The subset of structlog's interface that isles uses. Methods take an event name and its fields."""

    def debug(self, event: str, **fields: Any) -> Any: ...
    def info(self, event: str, **fields: Any) -> Any: ...
    def warning(self, event: str, **fields: Any) -> Any: ...
    def error(self, event: str, **fields: Any) -> Any: ...


class SilentLogger:
    """Discards all events. The default when isles is used as a library."""

    def debug(self, event: str, **fields: Any) -> None: ...
    def info(self, event: str, **fields: Any) -> None: ...
    def warning(self, event: str, **fields: Any) -> None: ...
    def error(self, event: str, **fields: Any) -> None: ...


class ListLogger:
    """Keeps `(level, event, fields)` in `records`; for tests."""

    def __init__(self) -> None:
        self.records: list[tuple[str, str, dict[str, Any]]] = []

    def debug(self, event: str, **fields: Any) -> None:
        self.records.append(("debug", event, fields))

    def info(self, event: str, **fields: Any) -> None:
        self.records.append(("info", event, fields))

    def warning(self, event: str, **fields: Any) -> None:
        self.records.append(("warning", event, fields))

    def error(self, event: str, **fields: Any) -> None:
        self.records.append(("error", event, fields))

    def events(self) -> list[str]:
        """Return the logged event names in order."""
        return [event for _, event, _ in self.records]


class _Lines(io.TextIOBase):
    """Buffers writes and emits each complete line in one call on flush.

    Logging must not crash the process, so a line is dropped if the disk is full or the pipe is closed.
    """

    def __init__(self, emit: Callable[[str], object]) -> None:
        self._emit = emit
        self._pending = ""

    def write(self, text: str) -> int:
        self._pending += text
        return len(text)

    def flush(self) -> None:
        pending, self._pending = self._pending, ""
        if pending:
            with contextlib.suppress(OSError, ValueError):  # a closed stream raises ValueError
                self._emit(pending)


def _appender(path: Path) -> Callable[[str], object]:
    """Return a writer that reopens `path` for each line, which allows log rotation and leaks no descriptor."""

    def append(text: str) -> None:
        rotation.append(path, text.encode())

    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        append("")
    except OSError as error:
        raise ConfigError(
            f"The log file {path} cannot be written: {error.strerror or error}. Check the path and its permissions."
        ) from error
    return append


def _printer(stream: TextIO | None) -> Callable[[str], object]:
    """Return a writer that flushes immediately, or discards the text if `stream` is None."""

    def write(text: str) -> None:
        if stream is not None:
            stream.write(text)
            stream.flush()

    return write


def make_logger(process: str, name: str, *, file: Path | None = None, level: str = "info", **bound: Any) -> Logger:
    """Create a structured logger.

    Args:
        process: Role of the process, such as `worker`.
        name: ID of the process.
        file: File to append JSON lines to, which is rotated when it is full. None logs to standard error.
        level: Minimum level: `debug`, `info`, `warning` or `error`.
        **bound: Fields to add to every event.

    Raises:
        ConfigError: If `file` cannot be written.
    """
    state = random.getstate()  # importing rich draws from it, and only one of a script's ranks makes a logger
    random.setstate(state)
    stream: Any = _Lines(_printer(sys.stderr) if file is None else _appender(file))
    is_terminal = file is None and sys.stderr is not None and sys.stderr.isatty()
    renderer: Any = (
        structlog.dev.ConsoleRenderer(24, colors=True)  # event width; its keyword differs between structlog releases
        if is_terminal
        else structlog.processors.JSONRenderer(default=str)
    )
    stamp = structlog.processors.TimeStamper(fmt="%H:%M:%S" if is_terminal else "iso", utc=not is_terminal)
    logger: Logger = structlog.wrap_logger(
        structlog.PrintLogger(stream),
        processors=[
            structlog.processors.add_log_level,
            stamp,
            structlog.processors.format_exc_info,
            _adopt_run,
            _shorten_source if is_terminal else _put_first_things_first,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        process=process,
        id=name,
        **{"source": _Source(name=name, region=None, run=None, host=os.uname().nodename), **bound},
    )
    return logger


def identify(logger: Logger, *, name: str = "", region: str = "", run: str = "") -> Logger:
    """Set the non-empty values in the `source` of later lines, and return the logger. Ignores users' own loggers."""
    source = getattr(logger, "_context", None)  # what `structlog.get_context` returns
    if isinstance(source, dict) and isinstance(source := source.get("source"), _Source):
        source.update({key: value for key, value in (("name", name), ("region", region), ("run", run)) if value})
    return logger


class _Source(dict[str, str | None]):
    """The process that writes a log. A value is None until the process knows it."""


def _adopt_run(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    source = event["source"]
    if isinstance(source, _Source) and event["event"] in RUN_EVENTS and is_name(str(event.get("run") or "")):
        source["run"] = event["run"]
    return event


def _shorten_source(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    if isinstance(source := event["source"], _Source):
        event["source"] = "/".join(filter(None, (source["run"], source["region"], source["name"])))
    return event


def _put_first_things_first(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    first = ("timestamp", "level", "process", "id", "event")
    if isinstance(text := event.get("text"), Advice):
        event[PARTS_FIELD] = text.parts
    event["source"] = event.pop("source")  # last, because it is the same on every line
    return {key: event[key] for key in first if key in event} | {k: v for k, v in event.items() if k not in first}
