"""Format a run's findings, one per line."""

from collections.abc import Iterable
from typing import Final

from isles.ops.format import counted, printable, seconds_text
from isles.ops.monitor.health import broker_alerts
from isles.ops.monitor.view import Finding
from isles.ops.monitor.view_builder import ViewBuilder
from isles.proto.messages import Status
from isles.proto.runtime.advice import advised

SHOWN_MAX: Final = 4
"""Maximum lines of findings in the live display. `isles status` shows all."""


def finding_label(finding: Finding, unix: float) -> str:
    """Format a finding's name, subject and age. `unix` is the broker's time, so clock skew has no effect."""
    subject = f" {finding.subjects[0]}" if len(finding.subjects) == 1 else ""
    is_dated = unix and finding.since_unix is not None
    age = f" for {seconds_text(max(0.0, unix - (finding.since_unix or 0.0)))}" if is_dated else ""
    return printable(f"{finding.name}{subject}{age}")


def finding_lines(findings: Iterable[Finding], unix: float, *, num_max: int | None = None) -> list[str]:
    """Return one line per finding. If there are more than `num_max`, the last line counts the rest."""
    lines = [printable(f"{finding_label(one, unix)}: {one.text} {one.remedy}".rstrip()) for one in findings]
    if num_max is not None and len(lines) > num_max:
        lines = [
            *lines[: num_max - 1],
            f"and {counted(len(lines) - num_max + 1, 'warning')} more: see {advised('status')}",
        ]
    return lines


def alert_lines(status: Status, *, num_max: int | None = None) -> list[str]:
    """Return the problems in a single status reply. Missing required learners come first."""
    problems = [one for one in broker_alerts(ViewBuilder("").build(status), status) if one.level != "info"]
    return finding_lines(problems, status.unix, num_max=num_max)
