"""Find a run's ending from its broker's status alone. Performs no I/O."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from isles.ops.follow.outcome import End
from isles.ops.format import percent
from isles.ops.monitor.end_rules import (
    SETTLE_SECONDS,
    Finishing,
    decide,
    ended_situation,
    failure_of,
    unfinished_situation,
)
from isles.ops.monitor.health import cooldown_text
from isles.ops.monitor.processes import abandoned, running
from isles.ops.monitor.view import RunView, TimelineEvent
from isles.proto.messages import Status
from isles.proto.observability.validation import early_stop_text
from isles.proto.run.record import RunRecord
from isles.workers.trainer.optim.lr_schedule import warmup_end

LEAVE_SECONDS: Final = 60.0
"""Longest wait for the learners of a final model to leave."""
VALIDATION_SECONDS: Final = 900.0
"""Longest wait for the last validation, as in `isles up`. The result does not depend on an evaluator that hangs."""
IN_WARMUP: Final = (
    ". It never left its warm-up, so the learning rate stayed below its peak. Give the next run a smaller budget or "
    "--warmup-ratio"
)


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
        if (finished := _finished_key(status)) and finished != self._key:
            self._key, self._since = finished, now
        finishing = _finishing(view, status, now - self._since) if finished else None
        situation = ended_situation(status, finishing) if finished else unfinished_situation(status)
        if (verdict := decide(situation)) is None:
            self._key = ""
            return None
        culprit = verdict.culprit.name if verdict.culprit else ""
        ended = f"the script ended in round {_final_round(status)}"
        if (key := finished or culprit or ended) != self._key:
            self._key, self._since = key, now
        warnings = tuple(f"{failure_of(one).text}." for one in abandoned(status) if failure_of(one).name != culprit)
        has_lost_evaluator = bool(finished) and not _is_validated(view.events, status)
        awaited = verdict.awaited
        if not finished and now - self._since < SETTLE_SECONDS:
            awaited = "another outer" if status.outer_failure else "other workers"
        return Ending(f"{view.store} {key}", End(verdict.status, verdict.text, warnings, has_lost_evaluator), awaited)


def early_end_text(status: Status, record: RunRecord | None = None) -> str:
    """Say why a run has finished short of its budget or of its schedule; empty if it has not."""
    state, totals, warmup, cooldown_from = status.run_state, status.totals, "", None
    if record is not None and state is not None:
        record = record.with_budget(state.budget, state.budget_cuts)
        fraction = record.progress(tokens_merged=totals.tokens_merged, rounds_committed=totals.rounds_committed)
        cooldown_from = record.cooldown_from
        if min(record.schedule_position(fraction), cooldown_from or 1.0) < warmup_end(record.task_settings, record):
            warmup = IN_WARMUP
    if (done := status.ended_progress) is not None:
        effect = warmup or ", so any decay of the learning rate is incomplete"
        who = f"the script of worker {status.ended_by_worker}" if status.ended_by_worker else "an operator"
        return f"{who} ended the run at {percent(done)}{effect}"
    if status.early_stop is not None:
        return early_stop_text(status.early_stop) + warmup
    if state is not None and state.is_privacy_spent:
        return f"every site has spent its privacy budget{warmup}"
    if state is not None and cooldown_from and status.has_ended:
        return f"an operator ended the run{cooldown_text(state)}{warmup}"
    return ""


def _final_round(status: Status) -> int:
    return status.totals.rounds_committed


def _finished_key(status: Status) -> str:
    """Name the final model."""
    is_final = status.run_state is not None and status.run_state.final_versions
    return f"finished in round {_final_round(status)}" if is_final else ""


def awaits_workers_validation(view: RunView) -> bool:
    """Return whether a worker is validating, or a live site has yet to report on the final model."""
    if view.status is not None and any(one.is_live and one.is_validating for one in view.status.learners):
        return True
    return any(site.num_live and site.validation and not site.is_final for site in view.sites)


def _finishing(view: RunView, status: Status, seconds: float) -> Finishing:
    is_validating = awaits_workers_validation(view)
    is_validating |= _has_evaluator(view.events, status) and not _is_validated(view.events, status)
    has_workers = any(one.is_live for one in status.learners)
    return Finishing(seconds, has_workers, LEAVE_SECONDS, is_validating, VALIDATION_SECONDS)


def _has_evaluator(events: Sequence[TimelineEvent], status: Status) -> bool:
    if any(one.report.role == "evaluator" for one in status.processes):
        return any(one.report.role == "evaluator" for one in running(status))
    visits = [one.event for one in events if one.fields.get("role") == "evaluator"]
    return visits[-1:] == ["client.joined"]


def _is_validated(events: Sequence[TimelineEvent], status: Status) -> bool:
    return any(one.event == "evaluator.finished" and one.fields.get("round") == _final_round(status) for one in events)
