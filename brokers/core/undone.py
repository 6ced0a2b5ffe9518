"""Mark the results that a rollback has abandoned. Everything that shows a loss reads it through here. Pure.

The marks are derived from the run record and never stored, so undoing a rollback brings the results back.
"""

from collections.abc import Iterable

from isles.proto.messages import ReportInfo, Sample
from isles.proto.run.record import RunRecord


def is_undone(result: ReportInfo | Sample, record: RunRecord | None) -> bool:
    """Return whether the present weights do not descend from those that a report or sample describes."""
    if record is None or not record.rollbacks:
        return False
    return record.is_undone(result.rounds if isinstance(result, Sample) else record.round_of(result.versions))


def marked[Result: (ReportInfo, Sample)](results: Iterable[Result], record: RunRecord | None) -> tuple[Result, ...]:
    """Return the results with `is_undone` set."""
    return tuple(result.changed(is_undone=True) if is_undone(result, record) else result for result in results)
