"""Decide whether and how a run has ended, for `isles up`, `isles follow` and the views alike. Performs no I/O."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from isles.ops.monitor.processes import abandoned, running
from isles.proto.messages import ProcessInfo, Status
from isles.proto.runtime.advice import advised

Outcome = Literal["finished", "interrupted", "failed"]

SETTLE_SECONDS: Final = 15.0
"""A failure must last this long. Workers that were started together report within it."""


class Failure(NamedTuple):
    """A process that was given up, and why."""

    name: str
    text: str


class Verdict(NamedTuple):
    status: Outcome
    text: str
    culprit: Failure | None = None
    awaited: str = ""
    """The step that comes before the results of a finished run, such as the last validation."""


@dataclass(frozen=True, slots=True)
class Finishing:
    """The remaining waits of a run that has spent its budget, with their timeouts."""

    seconds: float
    """Time since the budget was spent."""
    has_workers: bool
    leave_seconds: float
    is_validating: bool
    validation_seconds: float


@dataclass(frozen=True, slots=True)
class Situation:
    """The input of `decide`. A launcher fills it from its children, and a follower from the supervisors' reports."""

    finishing: Finishing | None = None
    vital_failure: Failure | None = None
    """A broker, relay or outer that cannot run and has no replacement, or a worker whose script was refused."""
    worker_failure: Failure | None = None
    """The last worker that was given up, unless further ones are expected."""
    is_only_worker: bool = False
    num_workers: int = 0
    """Workers that can still train."""
    num_required: int = 0
    site_failure: Failure | None = None
    """The last worker of a site that the run needs."""
    missing_sites: Sequence[str] = ()
    """The sites with private data that the model would lack if the run ended now."""
    key_flags: Sequence[str] = ()
    """The flags with which `isles keys` finds the run's keys, if they are known."""
    has_script_ended: bool = False
    stall: str = ""
    """Why the run counts as stalled. Only a launcher has that timeout: elsewhere, more workers may come."""


def decide(run: Situation) -> Verdict | None:
    """Return the run's end, or None while it may still train. Too few workers fail it only if one was given up."""
    if run.vital_failure is not None:
        return Verdict("failed", run.vital_failure.text, run.vital_failure)
    if (finishing := run.finishing) is not None:
        awaited = ""
        if finishing.has_workers and finishing.seconds < finishing.leave_seconds:
            awaited = "the workers to leave"
        elif finishing.is_validating and finishing.seconds < finishing.validation_seconds:
            awaited = "the last validation"
        if not (awaited and run.stall):
            return _completed(run, "the budget is reached")._replace(awaited=awaited)
    elif (failure := run.worker_failure) is not None and run.num_workers < max(1, run.num_required):
        lack = f"--require-learners {run.num_required} cannot be met" if run.num_workers else "no worker is left"
        return Verdict("failed", failure.text if run.is_only_worker else f"{lack}: {failure.text}", failure)
    elif run.site_failure is not None:
        return Verdict("failed", run.site_failure.text, run.site_failure)
    elif run.has_script_ended:
        return _completed(run, "the script has ended")
    return Verdict("failed", run.stall) if run.stall else None


def _completed(run: Situation, text: str) -> Verdict:
    if not run.missing_sites:
        return Verdict("finished", text)
    lack = (
        f"the run has ended without the private data of {', '.join(run.missing_sites)}. Start the missing workers and "
        "raise the budget. To accept the model as it is, revoke each such site's key with "
    )
    return Verdict("failed", lack + advised("keys", "revoke", run.missing_sites[0], *run.key_flags))


def failure_of(process: ProcessInfo, prefix: str = "") -> Failure:
    """Name a failure by its time, which tells it from the next one of the same process."""
    return Failure(f"failed at {process.seen_unix}", prefix + process.report.text.rstrip(". "))


def ended_situation(status: Status, finishing: Finishing | None) -> Situation:
    """Describe a run whose model is final or, without `finishing`, whose scripts have ended.

    A refusal fails it, unless that worker never joined, or has been started again.
    """
    joined = {one.learner for one in status.learners}
    refused = (failure_of(one) for one in abandoned(status) if one.report.is_refused and one.report.learner in joined)
    return Situation(
        finishing, next(refused, None), missing_sites=status.sites_missing, has_script_ended=finishing is None
    )


def unfinished_situation(status: Status) -> Situation:
    """Describe a run whose model is not final."""
    if status.outer_failure is not None:
        return Situation(vital_failure=failure_of(status.outer_failure))
    failures = [one for one in abandoned(status) if one.report.role == "worker"]
    workers = [one for one in running(status) if one.report.role == "worker"]
    if status.run_state is not None and status.run_state.is_finished:
        return Situation()
    if not workers and not any(one.is_live for one in status.learners) and _have_scripts_ended(status):
        return ended_situation(status, None)
    if not failures:
        return Situation()
    regions = {one.report.region for one in workers}
    is_waiting = bool(workers) and all(one.report.is_waiting for one in workers)
    site = next((one for one in failures if is_waiting and one.report.region not in regions), None)
    known = {one.report.learner for one in (*workers, *failures)}
    others = [one for one in status.learners if one.learner not in known]
    ended = [one.seen_unix for one in status.processes if one.report.role == "worker" and one not in workers]
    ended += [one.last_seen_unix for one in others if not one.is_live]
    return Situation(
        # If the last worker to end was stopped instead, as in scaling to zero, more may come.
        worker_failure=None if max(ended) > failures[-1].seen_unix else failure_of(failures[-1]),
        num_workers=len(workers) + sum(one.is_live for one in others),
        num_required=status.num_required,
        site_failure=failure_of(site, f"the other workers wait for region {site.report.region}: ") if site else None,
    )


def _have_scripts_ended(status: Status) -> bool:
    """Return whether the last worker to end was a script that returned, and not one that was stopped or has failed."""
    workers = [one for one in status.processes if one.report.role == "worker"]
    return bool(workers) and max(workers, key=lambda one: one.seen_unix).report.state == "ended"
