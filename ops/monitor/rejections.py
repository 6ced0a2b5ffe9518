"""Find a run's rejected contributions and the reasons in the broker's log or the store."""

from pathlib import Path
from typing import Any, Final

from isles.ops.monitor.log_file import LogFile
from isles.ops.monitor.logs import parse
from isles.proto.messages import ROLLBACK_REASON, UNUSED_REASON
lazy from isles.ops.monitor.history_reader import HistoryReader

EVENT: Final = "contribution.rejected"
FIELDS: Final = ("learner", "fragment", "number", "reason")


def find_rejections(reader: HistoryReader, run: Path | None) -> list[dict[str, Any]]:
    """Return the learner, fragment, number and reason of each known rejection, in order.

    The broker's log has all that rotation has kept. Without it, a stopped run's store has the last rejection per
    learner and fragment, unless a later contribution was accepted. A running broker reports only a count.
    """
    logged = _from_log(run / "logs" / "broker.jsonl") if run is not None else []
    rows = [row for row in reader.rejected_rows() if row.reason not in (UNUSED_REASON, ROLLBACK_REASON)]
    if len(logged) >= len(rows):
        return logged
    return [
        {"learner": row.id.learner, "fragment": row.id.fragment, "number": row.id.number, "reason": row.reason}
        for row in rows
    ]


def _from_log(path: Path) -> list[dict[str, Any]]:
    found = (parse(text) for text in LogFile(path).new_lines(is_last=True) if EVENT in text)
    try:
        return [
            {name: line[name] for name in FIELDS}
            for line in found
            if line is not None and line["event"] == EVENT and set(FIELDS) <= line.keys()
        ]
    except OSError:
        return []
