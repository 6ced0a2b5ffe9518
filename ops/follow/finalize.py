"""Collect a run's results before its broker stops: fetch the final status, then export the parameters."""

from collections.abc import Mapping, Sequence
from typing import Final

from isles.ops.follow.outcome import Finalized
from isles.ops.monitor.activity import ActivityMonitor
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.status_poller import StatusPoller
from isles.ops.processes.child_process import ChildProcess, sigterm_blocked
from isles.ops.processes.pauses import PauseDetector
from isles.ops.run_dir import RunFolder
from isles.proto.runtime.staging import clean_staging

STATUS_SECONDS: Final = 20.0
"""Timeout for a status that includes the last metric. Long enough for a broker that has just restarted."""
FAILED_STATUS_SECONDS: Final = 3.0
"""Status timeout after a failure, which the broker itself may have caused."""
EXPORT_SECONDS: Final = 300.0
"""Time without progress after which the export fails."""
EXPORTER: Final = "export"


class Finalizer:
    """Collects a run's results without blocking. The export runs in a subprocess because it needs torch."""

    def __init__(
        self,
        folder: RunFolder,
        poller: StatusPoller,
        endpoint: BrokerEndpoint,
        environment: Mapping[str, str],
        now: float,
        *,
        has_failed: bool,
        export_flags: Sequence[str] = (),
        written: tuple[int, ...] = (),
    ) -> None:
        """`written` are the versions of a final model that the folder has already."""
        self.written = written
        self._final_versions: tuple[int, ...] = ()
        self._export_flags = export_flags
        self._folder = folder
        self._poller = poller
        self._endpoint = endpoint
        self._environment = environment
        self._began_at = now
        self._activity = ActivityMonitor()
        self._pause_detector = PauseDetector(now)
        self._exporter: ChildProcess | None = None
        self._deadline = now + (FAILED_STATUS_SECONDS if has_failed else STATUS_SECONDS)

    def poll(self, now: float) -> Finalized | None:
        """Advance and return the outcome, or None while still in progress."""
        self._deadline += self._pause_detector.missed(now)
        if self._exporter is not None:
            return self._check_export(now)
        status = self._poller.status
        if status is None or self._poller.status_asked_at < self._began_at:
            if now < self._deadline:
                return None
            if status is None or not status.run:
                return Finalized("the run never began: the broker did not answer")
            return Finalized("the results could not be fetched: the broker does not answer any more")
        if not status.run:
            return Finalized("the run never began: no worker uploaded initial parameters")
        self._final_versions = status.run_state.final_versions if status.run_state else ()
        if self.written and self.written == self._final_versions and self._folder.model.exists():
            return Finalized(is_repeat=True)
        arguments = ["export", *self._endpoint.flags, "--output", str(self._folder.model), *self._export_flags]
        with sigterm_blocked():  # the export is part of the shutdown that a job-wide SIGTERM asks for
            self._exporter = ChildProcess(
                [*arguments, "--timeout", f"{EXPORT_SECONDS:g}"],
                output=self._folder.errors(EXPORTER),
                environment=self._environment,
            )
        self._deadline = now + 1.2 * EXPORT_SECONDS
        return None

    def _check_export(self, now: float) -> Finalized | None:
        assert self._exporter is not None
        code = self._exporter.poll()
        if self._activity.poll({EXPORTER: [self._exporter.pid]}, now):
            self._deadline = now + 1.2 * EXPORT_SECONDS
        if code is None and now < self._deadline:
            return None
        output = self._folder.last_output(EXPORTER)
        self.close()
        if code == 0:
            self.written = self._final_versions
            self._folder.errors(EXPORTER).unlink(missing_ok=True)
            return Finalized()
        return Finalized(f"the parameters could not be written: {output or 'the export timed out'}")

    def close(self) -> None:
        """Kill and reap the export process, if any."""
        if self._exporter is not None:
            if self._exporter.poll() is None:
                self._exporter.kill()
            self._exporter.wait(1.0)
            self._exporter.close()
            clean_staging(self._folder.path)
