"""Read the state of supervised processes from a run's status. Performs no I/O."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from isles.ops.exit_codes import HOPELESS_CODES
from isles.proto.messages import ProcessInfo, Status

SILENT_SECONDS: Final = 30.0
"""A supervisor reports every second. After this long without a report, it was killed or cut off."""


def running(status: Status, *, with_outers: bool = False) -> list[ProcessInfo]:
    """Return the processes that run, or will be restarted. A broker that has just started gives all time to report."""
    return [
        one
        for one in (*status.processes, *(status.outers if with_outers else ()))
        if one.report.state == "running" and min(status.unix - one.seen_unix, status.uptime_seconds) < SILENT_SECONDS
    ]


def abandoned(status: Status) -> list[ProcessInfo]:
    """Return the processes that were given up and have not been started again, oldest first."""
    known = (*status.processes, *status.outers)
    found = (one for one in known if one.report.state == "abandoned" and not _is_replaced(one, known))
    return sorted(found, key=lambda one: one.seen_unix)


def departed(status: Status) -> set[str]:
    """Return the learners that have ended their training by themselves. One that is merely silent may be frozen."""
    activities = status.telemetry.learners if status.telemetry else ()
    left = {one.learner for one in activities if one.presence == "left"}
    return left | {one.learner for one in status.learners if one.is_draining}


def restarts(status: Status) -> Counter[str]:
    """Count each process's restarts by its supervisor, and those of the supervisor itself, as after a reboot."""
    counts = Counter[str]()
    latest: list[ProcessInfo] = []
    for one in sorted((*status.processes, *status.outers), key=lambda one: one.started_unix):
        name = one.report.name
        counts[name] += one.report.num_restarts
        if before := next(
            (old for old in latest if old.report.name == name and old.seen_unix < one.started_unix), None
        ):
            latest.remove(before)
            was_held = before.report.state in ("stopped", "ended") and not before.report.code
            counts[name] += not was_held
        latest.append(one)
    return counts


def _is_replaced(failed: ProcessInfo, known: Sequence[ProcessInfo]) -> bool:
    """Return whether a later process has its learner ID, or its role and region if the fault was in its settings."""
    own = failed.report
    later = [one.report for one in known if one.started_unix > failed.seen_unix]
    if own.learner and own.code not in HOPELESS_CODES:
        return any(one.learner == own.learner for one in later)
    return any((one.role, one.region) == (own.role, own.region) for one in later)
