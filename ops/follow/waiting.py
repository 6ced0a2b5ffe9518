"""`isles wait`: wait for the results that a follower writes."""

from collections.abc import Callable
from typing import Final

import click

from isles.ops.follow.ending import EndingWatch
from isles.ops.follow.hints import Hints
from isles.ops.follow.result_folder import ResultFolder
from isles.ops.follow.summary import Summary
from isles.ops.monitor.processes import running
from isles.ops.monitor.status_poller import StatusPoller
from isles.proto.errors import UsageError
from isles.proto.runtime.clock import Clock

POLL_SECONDS: Final = 1.0
TOLD: Final = ("child.crashed", "child.abandoned", "child.retrying")
"""Alerts that are printed although they are not critical."""


def wait_for_end(
    folder: ResultFolder, poller: StatusPoller, address: str, *, hints: Hints, absent_seconds: float, clock: Clock
) -> Summary:
    """Wait until a follower has written the summary of the run's present ending. Print what holds the run up.

    Raises:
        RefusedError: If the broker refuses the key.
        UsageError: If the run has ended, and for `absent_seconds` no follower has been at work on its summary.
    """
    watch, hopeful_at = EndingWatch(), clock.now()
    told: set[tuple[str, tuple[str, ...]]] = set()
    while True:
        is_new = poller.poll(POLL_SECONDS)
        if poller.refusal is not None:
            poller.raise_failure(address)
        if not is_new or poller.view is None:
            continue
        ending = watch.judge(poller.view, clock.now())
        findings = poller.view.health.findings if ending is None else ()
        obstacles = {(one.name, one.subjects): one for one in findings if one.level == "critical" or one.name in TOLD}
        for one in (one for key, one in obstacles.items() if key not in told):
            click.echo(f"warning: {one.text} {one.remedy}", err=True)
        told = set(obstacles)
        if ending is None or (ending.end.status == "failed" and ending.awaited):
            hopeful_at = clock.now()
        elif folder.read_memory().ending != ending.key:
            hopeful_at = clock.now() if folder.is_followed else hopeful_at
        elif (summary := folder.summary_model()) is not None:
            return summary
        if ending is not None and clock.now() - hopeful_at >= absent_seconds:
            cause = f" ({ending.end.text})" if ending.end.status == "failed" else ""
            raise UsageError(
                f"The run has {ending.end.status}{cause}, but no follower is writing its summary into "
                f"{hints.shown(folder.path)}. {hints.follower_remedy}"
            )


def wait_for_scripts(poller: StatusPoller, is_running: Callable[[], bool]) -> bool:
    """Wait while a script runs. Its supervisor limits that time, so return False once no supervisor reports."""
    while is_running():
        status = poller.status if poller.poll(POLL_SECONDS) else None
        if status is not None and not any(one.report.role == "worker" for one in running(status)):
            return not is_running()
    return True
