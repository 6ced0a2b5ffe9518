"""The log of a process, read while it grows or afterwards.

Reads along in the logs of some processes for what somebody should see: warnings, errors and the devices in use.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from isles.ops.terminal.format import counted

LINE_BYTES_MAX: Final = 1 << 20
"""Longest line that is read; longer ones are no log of ours."""

LINE_BEGIN: Final = b'{"timestamp":'
"""As `isles.proto.observability.logs` writes it."""

Line = dict[str, Any]


class LogReader:
    """Reads what has been added to a file since the last call."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0

    def read(self) -> list[Line]:
        """Whole new lines; one that is no JSON object is left out. A file that is not there has none."""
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
    """One line; None if it is no JSON object with an event, as the last words of a killed process may be.

    A line that a full disk cut short has the next one behind it: that one is read.
    """
    try:
        line = json.loads(data)
    except ValueError:
        start = data.rfind(LINE_BEGIN)
        return parse(data[start:]) if start > 0 else None
    return line if isinstance(line, dict) and isinstance(line.get("event"), str) else None


def unix_of(line: Line) -> float:
    """When it was written, in seconds since 1970; 0 if it does not say."""
    try:
        return datetime.fromisoformat(str(line.get("timestamp"))).timestamp()
    except ValueError:
        return 0.0


def settled(
    read: Callable[[], Sequence[Mapping[str, Any]]], workers: Sequence[str], since_unix: float = 0.0
) -> Callable[[], bool]:
    """Says whether every worker has had a contribution accepted, and a round was committed, by lines of the broker.

    Those before `since_unix` are left out, where lines have a time as `unix`.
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
"""Of one log at one look: more than a process says in the second between two looks, unless it is in trouble."""
LEVELS: Final = frozenset({"warning", "error", "critical"})
SHOWN_FIRST: Final = ("text", "reason", "error")
"""The fields that say what is wrong, the most telling first."""
OWN_FIELDS: Final = frozenset({"timestamp", "level", "process", "id", "event", "traceback", "exception"})
CHARACTERS_MAX: Final = 200


@dataclass(frozen=True)
class Warned:
    """One line that a process logged."""

    child: str
    level: str
    text: str
    """Event and reason, shortened."""


@dataclass
class _Place:
    path: Path
    inode: int = 0
    offset: int = 0


class LogWatch:
    """New lines of logs that may not exist yet, grow, or are moved away."""

    def __init__(self, logs: Mapping[str, Path]) -> None:
        """`logs` are the files by the name of their process; what stands in them now is not looked at."""
        self._places = {child: _Place(path) for child, path in logs.items()}
        self.devices: dict[str, str] = {}
        """Process -> the device that it last reported."""
        for place in self._places.values():
            _, place.inode, place.offset = _state(place.path)

    def poll(self) -> list[Warned]:
        """Warnings and errors since the last call, process by process."""
        warnings = []
        for child, place in self._places.items():
            for line in _read(place):
                if line["event"] == "device.selected":
                    self.devices[child] = _device_text(line)
                elif (warned := _warned(child, line)) is not None:
                    warnings.append(warned)
        return warnings


def _state(path: Path) -> tuple[bool, int, int]:
    """Whether there is a file, which one, and its size."""
    try:
        found = path.stat()
    except OSError:
        return False, 0, 0
    return True, found.st_ino, found.st_size


def _read(place: _Place) -> list[Line]:
    exists, inode, size = _state(place.path)
    if not exists:
        return []
    if inode != place.inode or size < place.offset:
        place.inode, place.offset = inode, 0
    if size == place.offset:
        return []
    try:
        with place.path.open("rb") as file:
            file.seek(place.offset)
            data = file.read(READ_BYTES_MAX)
    except OSError:
        return []
    whole = data.rfind(b"\n") + 1
    # A line that is still being written is read when it is whole; one longer than a look is none of ours.
    place.offset += whole or (len(data) if len(data) == READ_BYTES_MAX else 0)
    return [line for text in data[:whole].splitlines() if (line := parse(text)) is not None]


def _device_text(line: Line) -> str:
    device, threads = line.get("device"), line.get("threads")
    detail = counted(threads, "thread") if device == "cpu" and isinstance(threads, int) else line.get("name")
    return f"{device} ({detail})"


def _warned(child: str, line: Line) -> Warned | None:
    if line["event"] == "data.warning":  # `isles up` prints these before it starts any process
        return None
    level = line.get("level")
    return Warned(child, level, _text(line)) if isinstance(level, str) and level in LEVELS else None


def _text(entry: Line) -> str:
    event = entry["event"]
    said = next((str(entry[name]) for name in SHOWN_FIRST if entry.get(name)), "")
    if not said:
        said = ", ".join(f"{name} {value}" for name, value in entry.items() if name not in OWN_FIELDS)
    text = " ".join(f"{event}: {said}".split() if said else event.split())
    return text if len(text) <= CHARACTERS_MAX else text[: CHARACTERS_MAX - 1] + "…"
