"""Which contributions of a run were rejected, and why: from the broker's log, or from what the store still has."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from isles.ops.monitor.logs import parse

if TYPE_CHECKING:
    from isles.ops.monitor.history_reader import Tape

EVENT: Final = "contribution.rejected"
FIELDS: Final = ("learner", "fragment", "number", "reason")


def find_rejections(tape: Tape, run: Path | None) -> list[dict[str, Any]]:
    """Learner, fragment, number and reason of each rejected contribution that is known of, in order.

    The broker of a run folder logs every one. Without its log the store of a stopped run has the last one of each
    learner and fragment, if none was accepted after it; a running broker tells only their number.
    """
    logged = _from_log(run / "logs" / "broker.jsonl") if run is not None else []
    rows = tape.rejected_rows()
    if len(logged) >= len(rows):
        return logged
    return [
        {"learner": row.id.learner, "fragment": row.id.fragment, "number": row.id.number, "reason": row.reason}
        for row in rows
    ]


def _from_log(path: Path) -> list[dict[str, Any]]:
    try:
        with path.open("rb") as file:
            found = [parse(line) for line in file if EVENT.encode() in line]
    except OSError:
        return []
    return [
        {name: line[name] for name in FIELDS}
        for line in found
        if line is not None and line["event"] == EVENT and set(FIELDS) <= line.keys()
    ]
