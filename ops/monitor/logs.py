"""Read the events in the JSON logs of isles processes."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from isles.ops.monitor.log_file import LINE_BYTES_MAX, LogFile

LINE_BEGIN: Final = '{"timestamp":'
"""Prefix of every line that `isles.proto.observability.logs` writes."""

Line = dict[str, Any]


class LogReader:
    """Reads the events of one log incrementally, through rotation and truncation."""

    def __init__(self, path: Path, *, skips_existing: bool = False) -> None:
        self._file = LogFile(path)
        if skips_existing:
            self._file.skip_to_end()

    def read(self, bytes_max: int | None = None) -> list[Line]:
        """Return the events added since the last call. Invalid lines and a missing or unreadable file are ignored."""
        return list(self.stream(bytes_max))

    def stream(self, bytes_max: int | None = None) -> Iterator[Line]:
        """Yield the events of `read` one at a time."""
        with suppress(OSError):
            texts = (text for text in self._file.new_lines(bytes_max=bytes_max) if len(text) <= LINE_BYTES_MAX)
            yield from (line for line in map(parse, texts) if line is not None)


def parse(data: bytes | str) -> Line | None:
    """Parse a log line. Return None unless it is a JSON object with an event.

    A killed process may leave a partial line. If a full disk truncated a line and the next one follows directly, the
    second is returned.
    """
    text = data if isinstance(data, str) else data.decode("utf-8-sig", "replace")
    try:
        line = json.loads(text)
    except ValueError, RecursionError:
        start = text.rfind(LINE_BEGIN)
        return parse(text[start:]) if start > 0 else None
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

    def is_warm() -> bool:
        for line in read():
            if since_unix and line["unix"] < since_unix:
                continue
            if line["event"] == "contribution.accepted":
                missing.discard(str(line.get("learner")))
            elif line["event"] == "round.committed":
                missing.discard("")
        return not missing

    return is_warm
