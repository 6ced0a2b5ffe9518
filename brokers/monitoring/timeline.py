"""Select and bound the events of a run's timeline. Pure."""

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from isles.brokers.base.events import Log
from isles.proto.messages import COUNT_MAX, TimelineEntry
from isles.proto.runtime.advice import truncated

EVENTS_MAX: Final = 1000
"""Several joins and departures of 256 learners."""
TEXT_MAX: Final = 500
"""Longest field value. Fits an alert with its remedy."""
ROUTINE_EVENTS: Final = frozenset(
    {
        "commit.stale",
        "contribution.accepted",
        "figure.reported",
        "learner.starting",
        "message.refused",
        "round.committed",
        "shards.leased",
        "version.checkpointed",
    }
)


def is_notable(log: Log) -> bool:
    """Return whether a log event belongs in the timeline. The visits of operator commands do not."""
    is_visit = log.level == "info" and log.fields.get("role") == "operator"
    return log.event not in ROUTINE_EVENTS and log.level != "debug" and not is_visit


def make_entry(seq: int, unix: float, log: Log) -> TimelineEntry:
    fields = {name: _scalar(value) for name, value in log.fields.items()}
    return TimelineEntry(seq=seq, unix=max(0.0, unix), level=log.level, event=log.event, fields=fields)


def add_entries(entries: list[TimelineEntry], new: Sequence[TimelineEntry]) -> dict[int, TimelineEntry | None]:
    """Append entries and evict in place. Return the changes by `seq`, with None for a removal.

    The oldest entry of the most frequent event goes first, so that a flood of one kind does not erase the others.
    """
    entries += new
    changes: dict[int, TimelineEntry | None] = {entry.seq: entry for entry in new}
    counts = Counter(entry.event for entry in entries)
    while len(entries) > EVENTS_MAX:
        [(event, _)] = counts.most_common(1)
        counts[event] -= 1
        oldest = next(at for at, entry in enumerate(entries) if entry.event == event)
        changes[entries.pop(oldest).seq] = None
    return changes


def _scalar(value: Any) -> int | float | str:
    if isinstance(value, int | float) and abs(value) <= COUNT_MAX:
        return value
    return truncated(str(value), TEXT_MAX)
