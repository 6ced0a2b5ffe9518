"""Read JSON process logs incrementally, and follow them for warnings, errors and device selection."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from isles.ops.format import counted

LINE_BYTES_MAX: Final = 1 << 20
"""Longer lines are skipped, because isles never writes them."""

LINE_BEGIN: Final = b'{"timestamp":'
"""Prefix of every line that `isles.proto.observability.logs` writes."""

Line = dict[str, Any]


class LogReader:
    """Incremental reader of one log file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0

    def read(self) -> list[Line]:
        """Return the complete lines added since the last call. Invalid lines and a missing file are ignored."""
        try:
            with self._path.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
        except OSError:
            return []
        end = data.rfind(b"\n") + 1
        self._offset += end
        found = (parse(line) for line in data[:end].splitlines() if len(line) <= LINE_BYTES_MAX)
        return [line for line in found if line is not None]


def parse(data: bytes) -> Line | None:
    """Parse a log line. Return None unless it is a JSON object with an event.

    A killed process may leave a partial line. If a full disk truncated a line and the next one follows directly, the
    second is returned.
    """
    try:
        line = json.loads(data)
    except ValueError:
        start = data.rfind(LINE_BEGIN)
        return parse(data[start:]) if start > 0 else None
    return line if isinstance(line, dict) and isinstance(line.get("event"), str) else None


def unix_of(line: Line) -> float:
    """Return a line's Unix timestamp, or 0 if it has none."""
    try:
        return datetime.fromisoformat(str(line.get("timestamp"))).timestamp()
    except ValueError:
        return 0.0


def warmup_check(
    read: Callable[[], Sequence[Mapping[str, Any]]], workers: Sequence[str], since_unix: float = 0.0
) -> Callable[[], bool]:
    """Build a predicate over the broker's log: has every worker contributed, and has a round been committed?

    If `since_unix` is set, lines need a `unix` field and earlier ones are ignored.
    """
    missing = {*workers, ""}

    def look() -> bool:
        for line in read():
            if since_unix and line["unix"] < since_unix:
                continue
            if line["event"] == "contribution.accepted":
                missing.discard(str(line.get("learner")))
            elif line["event"] == "round.committed":
                missing.discard("")
        return not missing

    return look


READ_BYTES_MAX: Final = 1 << 20
"""Maximum bytes read from one log per poll. A healthy process logs less in the second between polls."""
LEVELS: Final = frozenset({"warning", "error", "critical"})
SHOWN_FIRST: Final = ("text", "reason", "error")
"""Fields that describe a problem, most informative first."""
OWN_FIELDS: Final = frozenset({"timestamp", "level", "process", "id", "source", "event", "traceback", "exception"})
CHARACTERS_MAX: Final = 200


@dataclass(frozen=True)
class LoggedWarning:
    """A warning or error that a process logged."""

    child: str
    level: str
    text: str
    """Event and reason, shortened."""


@dataclass
class _Cursor:
    path: Path
    inode: int = 0
    offset: int = 0


class LogFollower:
    """Follows log files, which may not exist yet or may be rotated."""

    def __init__(self, logs: Mapping[str, Path]) -> None:
        """Start at the current end of each file. `logs` maps process names to files."""
        self._cursors = {child: _Cursor(path) for child, path in logs.items()}
        self.joining: dict[str, str] = {}
        """Process -> the progress of its join, until the reader removes it."""
        self.devices: dict[str, str] = {}
        """Process -> the device that it last reported."""
        self.choices: dict[str, str] = {}
        """Each distinct choice of the `model.prepared` and `memory.planned` events -> its text, in order."""
        for cursor in self._cursors.values():
            _, cursor.inode, cursor.offset = _state(cursor.path)

    def poll(self) -> list[LoggedWarning]:
        """Return the warnings and errors since the last call, grouped by process."""
        warnings = []
        for child, cursor in self._cursors.items():
            for line in _read(cursor):
                if line["event"] == "device.selected":
                    self.devices[child] = _device_text(line)
                elif line["event"] == "join.progressed":
                    self.joining[child] = str(line.get("text"))
                elif line["event"] == "model.prepared":
                    self.choices[str(line.get("text"))] = str(line.get("text"))
                elif line["event"] == "memory.planned" and line.get("level") == "info":
                    # A worker that loses the race to start the run plans again, with the free memory of that moment.
                    self.choices.setdefault(f"{child} {line.get('peak_bytes')}", f"{child}: {line.get('text')}")
                elif (warned := _warned(child, line)) is not None:
                    warnings.append(warned)
        return warnings


def _state(path: Path) -> tuple[bool, int, int]:
    """Return (exists, inode, size)."""
    try:
        found = path.stat()
    except OSError:
        return False, 0, 0
    return True, found.st_ino, found.st_size


def _read(cursor: _Cursor) -> list[Line]:
    exists, inode, size = _state(cursor.path)
    if not exists:
        return []
    if inode != cursor.inode or size < cursor.offset:
        cursor.inode, cursor.offset = inode, 0
    if size == cursor.offset:
        return []
    try:
        with cursor.path.open("rb") as file:
            file.seek(cursor.offset)
            data = file.read(READ_BYTES_MAX)
    except OSError:
        return []
    whole = data.rfind(b"\n") + 1
    # Leave a partial line for the next poll, but skip one that exceeds the read limit.
    cursor.offset += whole or (len(data) if len(data) == READ_BYTES_MAX else 0)
    return [line for text in data[:whole].splitlines() if (line := parse(text)) is not None]


def _device_text(line: Line) -> str:
    device, threads = line.get("device"), line.get("threads")
    detail = counted(threads, "thread") if device == "cpu" and isinstance(threads, int) else line.get("name")
    return f"{device} ({detail})"


def _warned(child: str, line: Line) -> LoggedWarning | None:
    if line["event"] == "data.warning":  # `isles up` prints these before it starts any process
        return None
    level = line.get("level")
    return LoggedWarning(child, level, _text(line)) if isinstance(level, str) and level in LEVELS else None


def _text(entry: Line) -> str:
    event = entry["event"]
    detail = next((str(entry[name]) for name in SHOWN_FIRST if entry.get(name)), "")
    if not detail:
        detail = ", ".join(f"{name} {value}" for name, value in entry.items() if name not in OWN_FIELDS)
    text = " ".join(f"{event}: {detail}".split() if detail else event.split())
    return text if len(text) <= CHARACTERS_MAX else text[: CHARACTERS_MAX - 1] + "…"
