"""Show the processes that have crashed or were given up, whether a launcher or a supervisor says so."""

from collections.abc import Iterable
from typing import Final

from isles.ops.crash import Crash
from isles.ops.monitor.processes import abandoned, running
from isles.ops.monitor.view import Finding
from isles.proto.messages import ProcessInfo, Status

CRASH_FINDINGS: Final = frozenset({"child.crashed", "child.abandoned"})


def reported_crashes(status: Status) -> list[Crash]:
    """Return what the supervisors have told the broker, those that were given up first."""
    restarted = (one for one in running(status, with_outers=True) if one.report.text)
    return [_crash(one) for one in (*abandoned(status), *restarted)]


def _crash(process: ProcessInfo) -> Crash:
    report, is_given_up = process.report, process.report.state == "abandoned"
    remedy = "It stays stopped. Fix the cause, and start it again." if is_given_up else "It is started again."
    unix = process.seen_unix if is_given_up else None
    return Crash(report.name, report.role, report.region, f"{report.text.rstrip('. ')}.", remedy, unix, is_given_up)


def crash_findings(crashes: Iterable[Crash]) -> list[Finding]:
    names = {True: "child.abandoned", False: "child.crashed"}
    return [Finding(names[one.is_given_up], "warning", one.text, one.remedy, (one.name,), one.unix) for one in crashes]
