"""Decide from a broker's status alone whether a run has ended. Performs no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from isles.ops.follow.outcome import End
from isles.ops.monitor.processes import abandoned, running
from isles.ops.monitor.view import RunView, TimelineEvent
from isles.proto.messages import ProcessInfo, Status

SETTLE_SECONDS: Final = 15.0
"""All workers must stay failed for this long. Workers that were started together report within it."""
LEAVE_SECONDS: Final = 60.0
"""Longest wait for the learners of a final model to leave."""
VALIDATION_SECONDS: Final = 900.0
"""Longest wait for the last validation, as in `isles up`. The result does not depend on an evaluator that hangs."""


@dataclass(frozen=True)
class Ending:
    """One end of a run. A run that is reopened ends again, with another `key`."""

    key: str
    end: End
    awaited: str = ""
    """The pending step, such as the last validation. Empty once the results can be written."""


class EndingWatch:
    def __init__(self) -> None:
        self._key = ""
        self._since = math.inf

    def judge(self, view: RunView, now: float) -> Ending | None:
        """Return the run's ending, or None while it trains, or may still do so."""
        status = view.status
        if status is None:
            return None
        finished = _finished_key(status)
        failure = None if finished else _fatal_failure(status)
        key = finished or (f"failed at {failure[0].seen_unix}" if failure else "")
        if key != self._key:
            self._key, self._since = key, now
        if not key:
            return None
        warnings = tuple(f"{_text(one)}." for one in abandoned(status) if failure is None or one != failure[0])
        if failure is None:
            end = End("finished", "the budget is reached", warnings, not _is_validated(view.events, status))
            return Ending(f"{view.store} {key}", end, _awaited(view, status, now - self._since))
        end = End("failed", f"{failure[1]}: {_text(failure[0])}", warnings)
        return Ending(f"{view.store} {key}", end, "other workers" if now - self._since < SETTLE_SECONDS else "")


def _text(process: ProcessInfo) -> str:
    return process.report.text.rstrip(". ")


def _final_round(status: Status) -> int:
    return status.totals.rounds_committed


def _finished_key(status: Status) -> str:
    """Name the final model. A broker before 0.3.0 does not say when a model is final."""
    is_final = status.progress >= 1 if status.run_state is None else bool(status.run_state.final_versions)
    return f"finished in round {_final_round(status)}" if is_final else ""


def _fatal_failure(status: Status) -> tuple[ProcessInfo, str] | None:
    """Return the given-up worker without which the run cannot go on, and what the run lacks."""
    failures = [one for one in abandoned(status) if one.report.role == "worker"]
    if not failures or (status.run_state is not None and status.run_state.is_finished):
        return None
    workers = [one for one in running(status) if one.report.role == "worker"]
    if workers and all(one.report.is_waiting for one in workers):
        regions = {one.report.region for one in workers}
        for failure in (one for one in failures if one.report.region not in regions):
            return failure, f"the other workers wait for region {failure.report.region}"
    known = {one.report.learner for one in (*workers, *failures)}
    others = [one for one in status.learners if one.learner not in known]
    num_left = len(workers) + sum(one.is_live for one in others)
    ended = [one.seen_unix for one in status.processes if one.report.role == "worker" and one not in workers]
    ended += [one.last_seen_unix for one in others if not one.is_live]
    # If the last worker to end was stopped instead, as in scaling to zero, more may come.
    if num_left >= max(1, status.num_required) or max(ended) > failures[-1].seen_unix:
        return None
    return failures[-1], f"--require-learners {status.num_required} cannot be met" if num_left else "no worker is left"


def _awaited(view: RunView, status: Status, seconds: float) -> str:
    if seconds < LEAVE_SECONDS and any(one.is_live for one in status.learners):
        return "the workers to leave"
    is_validating = any(site.num_live and site.validation and not site.is_final for site in view.sites)
    is_validating |= _has_evaluator(view.events, status) and not _is_validated(view.events, status)
    return "the last validation" if is_validating and seconds < VALIDATION_SECONDS else ""


def _has_evaluator(events: Sequence[TimelineEvent], status: Status) -> bool:
    if any(one.report.role == "evaluator" for one in status.processes):
        return any(one.report.role == "evaluator" for one in running(status))
    visits = [one.event for one in events if one.fields.get("role") == "evaluator"]
    return visits[-1:] == ["client.joined"]


def _is_validated(events: Sequence[TimelineEvent], status: Status) -> bool:
    return any(one.event == "evaluator.finished" and one.fields.get("round") == _final_round(status) for one in events)
