"""Read from the log of `isles up` the events that no broker sees: the crashes of its processes, and a failed run."""

from collections import deque
from pathlib import Path
from typing import Final

from isles.ops.monitor.logs import Line, LogReader, unix_of
from isles.ops.monitor.view import TimelineEvent

EVENTS_MAX: Final = 200
"""The crash loops of many processes. Older events are dropped."""


class LauncherEvents:
    """Follows the log. Not thread-safe."""

    def __init__(self, log: Path) -> None:
        self._reader = LogReader(log)
        self._events: deque[TimelineEvent] = deque(maxlen=EVENTS_MAX)

    def added_to(self, events: tuple[TimelineEvent, ...]) -> tuple[TimelineEvent, ...]:
        """Merge the launcher's events so far into a broker's timeline."""
        self._events.extend(filter(None, map(_describe, self._reader.stream())))
        return tuple(sorted((*events, *self._events), key=lambda one: one.unix)) if self._events else events


def _describe(line: Line) -> TimelineEvent | None:
    text, child = str(line.get("text") or ""), str(line.get("child") or "")
    match line["event"]:
        case "child.died":
            text = text or f"{child} died with code {line.get('code')}."
        case "run.stopping" if line.get("status") == "failed":
            text = f"The run has failed: {text}"
        case "child.abandoned":
            pass
        case _:
            return None
    return TimelineEvent(0, unix_of(line), "error", line["event"], text, fields={"child": child} if child else {})
