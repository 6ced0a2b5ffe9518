"""The progress of a run as log events, for a follower without a terminal."""

import math
import time
from typing import Final

from isles.ops.follow.live import LineDisplay, ProgressView, progress_line
from isles.ops.format import make_console
from isles.ops.monitor.health import BROKER_REMEDY
from isles.ops.processes import foreground
from isles.proto.observability.logs import Logger

PROGRESS_SECONDS: Final = 30.0


class ForegroundDisplay(LineDisplay):
    """Sends the lines of `isles up` to Compose's service `progress`, with the time of day."""

    _was_stale = False

    def update(self, view: ProgressView, now: float) -> None:
        super().update(view, now)
        if view.is_stale(now) and not self._was_stale:  # Docker does not restart a container that was killed
            self._print(0.0, str(BROKER_REMEDY))
        self._was_stale = view.is_stale(now)

    def _print(self, seconds: float, text: str) -> None:
        foreground.send(f"{time.strftime('%X')}  {text}")


class LogDisplay:
    """Logs each alert when it begins, and the progress whenever it has changed. Joins are in the broker's log."""

    def __init__(self, logger: Logger) -> None:
        self._logger = logger
        self._alerts: set[tuple[str, tuple[str, ...]]] = set()
        self._line = ""
        self._logged_at = -math.inf
        self._foreground = ForegroundDisplay(make_console()) if foreground.socket_path().parent.is_dir() else None

    def update(self, view: ProgressView, now: float) -> None:
        if view.run is None:
            return
        findings = {(finding.name, finding.subjects): finding for finding in view.findings}
        for key, finding in findings.items():
            if key not in self._alerts:
                self._logger.warning("run.alerted", name=finding.name, text=finding.text, remedy=finding.remedy)
        self._alerts = set(findings)
        if self._foreground is not None and view.phase != "finished":
            self._foreground.update(view, now)
        # Just after a run is created, the line would name processes that are missing for a moment.
        is_settling = view.status is not None and not view.status.sites_awaited and view.run.health.verdict == "waiting"
        is_due = now - self._logged_at >= PROGRESS_SECONDS and view.phase != "finished" and not is_settling
        if is_due and (line := progress_line(view, now)) != self._line:
            self._line, self._logged_at = line, now
            self._logger.info("run.progressed", progress=view.status.progress if view.status else 0.0, text=line)

    def close(self) -> None:
        return
