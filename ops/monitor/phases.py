"""Add to a view what the broker cannot judge: that the run is still starting, has failed, or that its script has ended.

`isles up` states this in its folder. Elsewhere it follows from the supervisors' reports, as for `isles follow`.
"""

from dataclasses import replace
from typing import Final

from isles.ops.monitor.crashes import crash_findings
from isles.ops.monitor.end_rules import SETTLE_SECONDS, Finishing, decide, ended_situation, unfinished_situation
from isles.ops.monitor.health import STARTING_TEXT
from isles.ops.monitor.processes import running
from isles.ops.monitor.rounds import rounds_view
from isles.ops.monitor.view import Finding, Health, RunView
from isles.ops.monitor.view_builder import RESUME_SECONDS
from isles.ops.run_dir import Phase
from isles.proto.messages import Status

ABSENT_AT_START: Final = frozenset({"learners.missing", "outer.missing"})
"""Findings that a start causes."""
NO_WAITS: Final = Finishing(0.0, has_workers=False, leave_seconds=0.0, is_validating=False, validation_seconds=0.0)
FAILURE_REMEDY: Final = "Fix the cause, and start the run again in the same way. It resumes where it has stopped."


def with_phase(view: RunView, phase: Phase) -> RunView:
    """Return the view with the health that the phase implies."""
    if phase.name == "starting":
        return _as_starting(view)
    if phase.name not in ("failed", "script ended"):
        return view
    about_model = tuple(one for one in view.health.findings if one.name.startswith(("validation.", "store.")))
    others = (one for one in crash_findings(view.crashes) if one.text.rstrip(". ") not in phase.text)
    findings = (*others, *about_model)
    health = Health("finished", f"{phase.text.capitalize()}.", findings)
    if phase.name == "failed":
        summary = f"{phase.text.rstrip('. ')}."
        health = Health("failed", summary, (Finding("run.failed", "critical", summary, FAILURE_REMEDY), *findings))
    return with_health(view, health)


def with_health(view: RunView, health: Health) -> RunView:
    """Give the health of a run that is not meant to advance, and so is not limited by absent processes."""
    rounds = None if view.status is None else rounds_view(view.status)
    return replace(view, health=health, eta_seconds=None, rounds=rounds)


def _as_starting(view: RunView) -> RunView:
    findings = tuple(one for one in view.health.findings if one.name not in ABSENT_AT_START)
    if view.health.verdict != "critical" or any(one.level == "critical" for one in findings):
        return view
    health = Health("waiting", STARTING_TEXT, findings)
    return with_health(view, health)


def is_outdated(phase: Phase, view: RunView) -> bool:
    """Return whether the run has gone on, or was finished, since its launcher has exited."""
    return any(
        one.event == "run.ended_by_operator" or (one.event == "client.joined" and one.learner)
        for one in view.events
        if one.unix > phase.unix
    )


def reported_phase(view: RunView) -> Phase:
    """Work out the phase of a run whose processes are under `isles supervise`."""
    if (status := view.status) is None:
        return Phase("running")
    is_final = status.run_state is not None and bool(status.run_state.final_versions)
    situation = ended_situation(status, NO_WAITS) if is_final else unfinished_situation(status)
    if (verdict := decide(situation)) is None:
        return Phase("starting" if _is_starting(status) else "running")
    ended_unix = [one.seen_unix for one in (*status.processes, *status.outers) if one.report.state != "running"]
    seconds = min(status.uptime_seconds, status.unix - max(ended_unix, default=0.0))
    if view.is_live and not is_final and seconds < SETTLE_SECONDS:
        return Phase("running")
    if verdict.status == "failed":
        return Phase("failed", verdict.text)
    return Phase("running") if is_final else Phase("script ended", verdict.text)


def _is_starting(status: Status) -> bool:
    """Return whether all workers have been started recently, and none has crashed or taken a step."""
    workers = [one for one in running(status) if one.report.role == "worker"]
    if not workers or status.outer_failure or any(one.report.num_restarts or one.report.text for one in workers):
        return False
    began_unix = min(one.started_unix for one in workers)
    has_trained = any(one.is_live and one.steps and one.last_seen_unix >= began_unix for one in status.learners)
    return not has_trained and status.unix - began_unix < RESUME_SECONDS
