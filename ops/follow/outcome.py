"""Decide whether and how a run has ended, for `isles up` and `isles follow` alike. Performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from isles.proto.runtime.advice import advised

Status = Literal["finished", "interrupted", "failed"]

EXIT_CODES: Final[dict[Status, int]] = {"finished": 0, "interrupted": 130, "failed": 1}


@dataclass(frozen=True, slots=True)
class Finalized:
    """The model has been written, or that failed with `fault`."""

    fault: str = ""


@dataclass(frozen=True, slots=True)
class End:
    """The outcome that the summary reports."""

    status: Status
    text: str
    warnings: tuple[str, ...] = ()
    """One message for each process without which the run went on."""
    has_lost_evaluator: bool = False

    @property
    def exit_code(self) -> int:
        return EXIT_CODES[self.status]


class Failure(NamedTuple):
    """A process that was given up, and why."""

    name: str
    text: str


class Verdict(NamedTuple):
    status: Status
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
    """A broker, relay or outer that cannot run, and has no replacement."""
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
