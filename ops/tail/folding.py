"""Fold routine events and repeated warnings into periodic summaries."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from statistics import fmean
from typing import Final

from isles.ops.format import counted, percent
from isles.ops.tail.records import Record
from isles.proto.observability.forwarding import REPEAT_SECONDS, repeats_text, without_numbers

WINDOW_SECONDS: Final = 10.0
"""Log time that one summary covers."""
REPEATS_SHOWN: Final = 3
"""Like warnings of one writer that are printed in REPEAT_SECONDS. A few may well be about different machines."""
VALUE_MAX: Final = 1e30
"""Larger values are left out of a summary, so that sums stay finite."""

ROUTINE: Final = frozenset(
    {
        "blob.fetched",
        "cache.evicted",
        "checkpoint.stored",
        "checkpoint.written",
        "contribution.accepted",
        "contribution.forwarded",
        "contribution.kept",
        "contribution.merged",
        "contribution.sent",
        "figure.reported",
        "learner.progressed",
        "process.loaded",
        "round.committed",
        "round.merged",
        "round.opened",
        "shards.leased",
        "timeouts.checked",
        "version.applied",
        "version.checkpointed",
    }
)
COUNTED: Final = {
    "round": ("round.committed", "round.merged"),
    "contribution": ("contribution.accepted", "contribution.kept", "contribution.sent"),
}
"""Noun -> the events by which different processes log the same thing. The first that occurs is counted."""


def is_routine(record: Record) -> bool:
    is_repeated = record.process == "relay" and record.event in ("client.joined", "client.left")  # by the broker
    is_repeated |= record.event == "process.started" and record.is_unnamed  # its join follows, under its ID
    is_stale = record.event == "message.refused" and record.fields.get("code") == "unknown-session"  # after a restart
    return (record.event in ROUTINE or is_repeated or is_stale) and record.level in ("debug", "info")


class RepeatedWarnings:
    """The warnings and errors of one period. Repeats have the same writer, and differ only in numbers."""

    def __init__(self, unix: float) -> None:
        self.end_unix = unix + REPEAT_SECONDS
        self._counts: Counter[tuple[str, ...]] = Counter()
        self._last_folded: dict[tuple[str, ...], Record] = {}

    def fold(self, record: Record) -> bool:
        """Count a warning, and return whether it is left to `summaries`."""
        names = (value for key, value in record.fields.items() if key != "text" and isinstance(value, str))
        text = without_numbers(str(record.fields.get("text")))
        key = (record.name, record.host, record.level, record.event, text, *names)
        self._counts[key] += 1
        if self._counts[key] > REPEATS_SHOWN:
            self._last_folded[key] = record
        return key in self._last_folded

    def summaries(self) -> Iterator[Record]:
        for key, record in self._last_folded.items():
            text = f"{repeats_text(self._counts[key] - REPEATS_SHOWN)}: {record.fields.get('text') or ''}"
            yield replace(record, fields={**record.fields, "text": text})


class Fold:
    """The routine events of one window."""

    def __init__(self, unix: float) -> None:
        self.first_unix = self.last_unix = unix
        self._counts: Counter[str] = Counter()
        self._latest: dict[str, Record] = {}
        """Each learner's latest progress."""
        self._progress: object = None
        """The merged share of the budget, as the status shows it. A learner's own figure also counts unmerged steps."""

    def add(self, record: Record) -> None:
        """Count a routine record. Any record extends the window, which keeps the printed times in order."""
        self.last_unix = max(self.last_unix, record.unix)
        if is_routine(record):
            self._counts[record.event] += 1
        if record.event == "learner.progressed":
            self._latest[record.subject] = record
        if record.event == "round.committed":
            self._progress = record.fields.get("progress")

    def summary(self) -> Record:
        parts = []
        if isinstance(self._progress, int | float) and 0 <= self._progress <= 1:
            parts.append(f"{percent(self._progress)} done")
        elif steps := self._values("steps"):
            parts.append(f"step {max(steps):,.0f}")
        if losses := self._values("loss"):
            parts.append(f"training loss {fmean(losses):.4g}")
        for noun, events in COUNTED.items():
            if count := next(filter(None, (self._counts[event] for event in events)), 0):
                parts.append(counted(count, noun))
        heading = counted(self._counts.total(), "routine event")
        return Record(self.last_unix, "info", heading, "", {"text": ", ".join(parts or sorted(self._counts))})

    def _values(self, key: str) -> list[float]:
        found = (record.fields.get(key) for record in self._latest.values())
        return [value for value in found if isinstance(value, int | float) and abs(value) < VALUE_MAX]
