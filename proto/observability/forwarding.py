"""Keep the warnings and errors of a process until its home broker has them. Performs no I/O."""

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from isles.proto.messages import LOG_LINES_MAX, LOG_TEXT_MAX, LogBatch, LogLine
from isles.proto.observability.disclosure import DataUse, disclosed
from isles.proto.observability.events import EVENTS
from isles.proto.runtime.advice import PARTS_FIELD, Advice, filtered, truncated
from isles.proto.runtime.quantities import counted

HOME_VARIABLE: Final = "LOGS_AT_HOME"
"""Set for a process whose own log is read together with the broker's: by `isles up`, Compose and the chart."""
LINES_KEPT: Final = 50
"""Unsent lines of one process: several crashes, with the warnings before them."""
CHARACTERS_KEPT: Final = 4096
"""Length limit of a buffered text. It exceeds the sent length, so that truncation hides no secret from redaction."""
BATCH_SECONDS: Final = 1.0
BATCH_BYTES: Final = 1000
"""A batch takes no further line at this size, so that it stays about as small as a heartbeat."""
REPEAT_SECONDS: Final = 60.0
REPEAT_SECONDS_MAX: Final = 3600.0
"""The repeats of a line are counted for REPEAT_SECONDS. While they go on, that time doubles up to this limit."""
NUMBER: Final = re.compile(r"(?:[-+.,]?(?:0x)?(?:[0-9a-f]{4,}|\d+e?))+")
"""Decimal or hexadecimal, which includes addresses, hashes and UUIDs."""
WRITER_FIELDS: Final = frozenset({"timestamp", "level", "process", "event", "id", "source", "learner"})


@dataclass
class Start:
    """One start of a process."""

    use: DataUse
    has_ended: bool = False


@dataclass(frozen=True)
class LocalText:
    """A text before the filter. Only `LogOutbox.text_of` turns it into one that may be sent."""

    start: Start
    text: str
    error: str = ""
    heading: str = ""
    """Always sent, so it may consist only of names, numbers and fixed words."""


@dataclass
class _Repeats:
    """The last of several like lines, and how many of them have not been queued."""

    line: LogLine
    local: LocalText
    count: int = 0
    seconds: float = REPEAT_SECONDS
    due_at: float | None = None


def without_numbers(text: str) -> str:
    """Return what the repeats of a warning have in common."""
    return NUMBER.sub("0", text)


def logged_text(line: Mapping[str, Any]) -> str:
    """Return the text of a JSON log line, with its commands if it has any."""
    try:
        return Advice.of(line.get(PARTS_FIELD))
    except ValueError:
        return str(line.get("text") or "")


def repeats_text(count: int) -> str:
    return f"{counted(count, 'repeat')}, the last"


class LogOutbox:
    """A bounded queue of lines. They wait until the data is known to be shared or private, or the process has ended."""

    def __init__(self, environment: Mapping[str, str] | None = None) -> None:
        self._environment = environment or {}
        self._lines: list[tuple[LogLine, LocalText]] = []
        self._repeats: dict[tuple[object, ...], _Repeats] = {}
        self._batch: LogBatch | None = None
        self._batch_at = -math.inf
        self._num_batches = self._num_dropped = 0
        self._is_private = self._is_run_shared = False

    @property
    def is_empty(self) -> bool:
        return self._batch is None and not self._lines and not any(one.count for one in self._repeats.values())

    def successor(self) -> LogOutbox:
        """Return an empty queue for the same command in another run. Its data is the same, so it stays private."""
        outbox = LogOutbox(self._environment)
        outbox._is_private = self._is_private
        return outbox

    def declare(self, start: Start, use: DataUse) -> None:
        """Record a declaration of the process. Once private, all its starts are."""
        start.use = max(start.use, use)
        self._is_private |= use is DataUse.PRIVATE

    def note_run(self, *, is_private: bool) -> None:
        self._is_private, self._is_run_shared = self._is_private or is_private, not is_private

    def text_of(self, local: LocalText) -> str:
        """Return what may be sent of a text, by what is known now."""
        is_private = not self._is_shared(local.start)
        disclose = partial(disclosed, error=local.error, is_private=is_private, environment=self._environment)
        text = filtered(truncated(local.text, CHARACTERS_KEPT), disclose)
        return local.heading + ": " + text if local.heading and text else local.heading or text

    def add_event(self, start: Start, line: Mapping[str, Any]) -> None:
        """Queue a log line if it is a warning or an error. It may be any JSON that the process has printed."""
        if line.get("level") not in ("warning", "error"):
            return
        event = line["event"] if line["event"] in EVENTS else "output.printed"
        pairs = (f"{key}={json.dumps(one, default=str)}" for key, one in line.items() if key not in WRITER_FIELDS)
        text = truncated(logged_text(line) or " ".join(pairs), CHARACTERS_KEPT)
        error = str(line.get("error", ""))[:CHARACTERS_KEPT] if event == "process.failed" else ""
        traceback = str(line.get("exception") or line.get("traceback") or line.get("stack") or "")[-CHARACTERS_KEPT:]
        queued = LogLine(level=line["level"], event=event).changed(traceback=traceback)
        self._add_or_count(queued, LocalText(start, text, error))

    def _add_or_count(self, line: LogLine, local: LocalText) -> None:
        """Queue a line unless it is a repeat. A private site compares only what it sends, so counts reveal no more."""
        text = self.text_of(local) if self._is_private else without_numbers(local.text)
        key = (id(local.start), line.level, line.event, local.error, text)
        if (known := self._repeats.get(key)) is not None:
            known.line, known.local, known.count = line, local, known.count + 1
            return
        if len(self._repeats) >= LINES_KEPT:
            rarest = min(self._repeats, key=lambda one: self._repeats[one].count)
            self._num_dropped += self._repeats.pop(rarest).count
        self._repeats[key] = _Repeats(line, local)
        self.add(line, local)

    def _add_due_counts(self, now: float) -> None:
        for key, one in list(self._repeats.items()):
            one.due_at = one.due_at or now + one.seconds
            if now < one.due_at and not one.local.start.has_ended:
                continue
            del self._repeats[key]
            if one.count:
                self.add(one.line, replace(one.local, heading=repeats_text(one.count)))
                self._repeats[key] = _Repeats(one.line, one.local, seconds=min(2 * one.seconds, REPEAT_SECONDS_MAX))

    def add(self, line: LogLine, text: LocalText) -> None:
        """Queue a line. A full queue drops its oldest warning first, and a crash last."""
        self._lines.append((line, text))
        if len(self._lines) > LINES_KEPT:
            self._lines.remove(min(self._lines, key=lambda one: (one[0].is_crash, one[0].level == "error")))
            self._num_dropped += 1

    def batch(self, now: float) -> LogBatch | None:
        """Return the lines to send with the next request. They stay the same until `acknowledge`."""
        if self._batch is not None or now < self._batch_at + BATCH_SECONDS:
            return self._batch
        self._add_due_counts(now)
        lines: list[LogLine] = []
        for line, local in self._lines[:LOG_LINES_MAX]:
            is_shared, size = self._is_shared(local.start), sum(len((x.text + x.traceback).encode()) for x in lines)
            if size >= BATCH_BYTES or not (is_shared or self._is_private or local.start.has_ended):
                break
            traceback = _last_lines(line.traceback, self._environment) if is_shared else ""
            lines.append(line.changed(text=truncated(self.text_of(local), LOG_TEXT_MAX), traceback=traceback))
        if lines:
            del self._lines[: len(lines)]
            number, is_home = self._num_batches + 1, HOME_VARIABLE in self._environment
            self._batch = LogBatch(number=number, lines=tuple(lines), num_dropped=self._num_dropped, is_home=is_home)
            self._num_batches, self._num_dropped, self._batch_at = number, 0, now
        return self._batch

    def acknowledge(self, batch: LogBatch | None) -> None:
        if batch is self._batch:
            self._batch = None

    def _is_shared(self, start: Start) -> bool:
        is_shared = start.use is DataUse.SHARED or (start.use is DataUse.AS_RUN and self._is_run_shared)
        return is_shared and not self._is_private


def _last_lines(traceback: str, environment: Mapping[str, str]) -> str:
    lines = (line for line in traceback.splitlines() if line.strip(" ^~"))
    text = "\n".join(disclosed(line, is_private=False, environment=environment) for line in lines)
    return text if len(text) <= LOG_TEXT_MAX else text[-LOG_TEXT_MAX:].split("\n", 1)[-1]
