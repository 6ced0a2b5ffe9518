"""Supervise one worker or evaluator where no launcher does: in a container, a pod or a shell.

It restarts the process by the launcher's rules, gives it up by them, and tells the broker, so that `isles follow` can
name the process or fail the run.
"""

from __future__ import annotations

import math
import secrets
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType
from typing import Final, Literal

from isles.ops.monitor.client import operator_hello
from isles.ops.processes.child import Child, describe_exit
from isles.ops.processes.child_process import GroupGuard, count_oom_kills
from isles.ops.processes.output import OutputRelay
from isles.ops.processes.repeated_errors import RepeatedErrors
from isles.proto.client.protocol import Answered
from isles.proto.client.route import Route
from isles.proto.errors import ConfigError, IslesError
from isles.proto.exit_codes import RESTARTS
from isles.proto.messages import COUNT_MAX, PROCESS_TEXT_MAX, AskStatus, ProcessReport, Status
from isles.proto.observability.logs import Logger, identify

POLL_SECONDS: Final = 0.1
REPORT_SECONDS: Final = 1.0
LINK_SECONDS: Final = 10.0
"""A broker that has not answered for this long is out of reach."""
LAST_REPORT_SECONDS: Final = {"stopped": 2.0, "abandoned": 60.0}
"""State -> how long to try to report it. A follower waits on if it never hears of a failure."""
PROGRESS_SECONDS: Final = 3600.0
"""Uptime that counts as progress if the broker has shown none. The step watchdog ends a hang sooner."""
OOM_TEXT: Final = "The kernel killed it for lack of memory. Lower the batch size or the context, or run fewer workers."

State = Literal["running", "stopped", "abandoned"]


@dataclass(frozen=True)
class Supervised:
    """A process to supervise."""

    command: Sequence[str]
    role: Literal["worker", "evaluator"]
    region: str = "local"
    route: Route | None = None
    """The way to its broker. None if its settings give none that works, which the process itself will report."""


class ProcessSupervisor:
    """Use it once, in the main thread."""

    def __init__(self, process: Supervised, logger: Logger) -> None:
        self._process = process
        self._logger = logger
        self._child = Child(process.role, process.role)
        self._report = ProcessReport(role=process.role, region=process.region)
        self._id = secrets.token_hex(8)
        self._connection = None
        if process.route is not None:
            with suppress(ConfigError):
                self._connection = process.route.connect(operator_hello())
        self._ask_at = 0.0
        self._acknowledged: ProcessReport | None = None
        self._has_seen_work = False
        self._answered_at = -math.inf
        self._had_link = False
        """Whether the broker has answered throughout the present start of the process."""
        self._running: subprocess.Popen[bytes] | None = None
        self._is_stopping = False

    @property
    def is_abandoned(self) -> bool:
        return bool(self._child.failure)

    @property
    def is_stopping(self) -> bool:
        return self._is_stopping

    def run(self, *, holds: bool = False) -> int:
        """Run the process until it ends normally, is asked to stop or is given up. Return its last exit code.

        With `holds`, wait for a request to stop after giving up, because an exit would only cause another restart.
        """
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN or number == signal.SIGTERM:
                signal.signal(number, self._forward)
        try:
            code = self._supervise()
            state: State = "abandoned" if self.is_abandoned else "stopped"
            self._update(state=state)
            deadline = time.monotonic() + LAST_REPORT_SECONDS[state]
            self._wait(lambda: self._is_reported or time.monotonic() >= deadline)
            if holds and self.is_abandoned:
                self._wait(lambda: self._is_stopping)
        finally:
            if self._connection is not None:
                self._connection.close()
        return 128 - code if code < 0 else code

    def _supervise(self) -> int:
        child = self._child
        while not self._is_stopping:
            code, message = self._run_once()
            if code == 0 or self.is_stopping:
                return 0 if code == -signal.SIGTERM else code
            child.name, child.restart_at = self._report.name, child.ended_at
            if not self._has_seen_work and child.ended_at - child.started_at >= PROGRESS_SECONDS:
                child.errors = RepeatedErrors()
            if RESTARTS.get(code) != "at once":
                child.plan_restart(code, message, child.ended_at, refusals_max=1, had_link=self._had_link)
            if child.failure:
                text = f"{child.failure}: {message}" if message else child.failure
                self._logger.error("child.abandoned", child=child.name, code=code, text=text)
                self._update(code=code, text=text[:PROCESS_TEXT_MAX])
                return code
            delay, text = round(child.restart_at - child.ended_at, 3), message or describe_exit(code)
            self._logger.warning("child.died", child=child.name, code=code, restart_seconds=delay, text=text)
            self._update(num_restarts=self._report.num_restarts + 1, is_waiting=False)
            self._wait(lambda: self._is_stopping or time.monotonic() >= (child.restart_at or 0.0))
        return 0

    def _run_once(self) -> tuple[int, str]:
        """Run the process to its end. Return its exit code and its error message."""
        child, command, oom_kills = self._child, self._process.command, count_oom_kills()
        child.started_at, self._has_seen_work = time.monotonic(), False
        self._had_link, self._answered_at = self._connection is not None, child.started_at
        try:
            process = self._running = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C reaches it once, through this process
            )
        except OSError as error:
            raise ConfigError(f"Cannot run {command[0]!r}: {error.strerror}. Check its path.") from error
        assert process.stdout is not None
        with process.stdout, GroupGuard(process.pid):
            if self._is_stopping:  # the signal came while it started
                process.terminate()
            output = OutputRelay(process.stdout.fileno(), self._logger)
            code = None
            while code is None:
                self._exchange()
                self._had_link &= time.monotonic() - self._answered_at < LINK_SECONDS
                code = process.poll()
                output.poll(is_last=code is not None)
                self._update(learner=output.learner or self._report.learner, is_waiting=output.is_waiting)
                identify(self._logger, name=self._report.learner)
        child.ended_at = time.monotonic()
        if code == -signal.SIGKILL and count_oom_kills() > oom_kills:
            return IslesError.exit_code, OOM_TEXT  # a neighbour may have taken the memory, so it gets further tries
        return output.exit_code(code), output.message if code > 0 else ""

    def _forward(self, number: int, _frame: FrameType | None) -> None:
        self._is_stopping = True
        if self._running is not None:
            self._running.send_signal(number)

    # ----------------------------------------------------------------------------------------------------------- broker

    @property
    def _is_reported(self) -> bool:
        return self._connection is None or self._connection.client.is_refused or self._acknowledged == self._report

    def _update(self, **fields: object) -> None:
        self._report = self._report.changed(**fields)

    def _wait(self, is_over: Callable[[], bool]) -> None:
        while not is_over():
            self._exchange()

    def _exchange(self) -> None:
        """Report when that is due, and wait briefly for the answer, which shows the process's progress."""
        connection = self._connection
        if connection is None or connection.client.is_refused:
            time.sleep(POLL_SECONDS)
            return
        is_due = time.monotonic() >= self._ask_at or self._acknowledged != self._report
        if is_due and not connection.client.is_asking(AskStatus):
            self._ask_at = time.monotonic() + REPORT_SECONDS
            connection.ask(AskStatus(reports_after=COUNT_MAX, supervisor=self._id, process=self._report))
        for event in connection.poll(POLL_SECONDS):
            if isinstance(event, Answered) and isinstance(event.ask, AskStatus):
                self._acknowledged, self._answered_at = event.ask.process, time.monotonic()
                if isinstance(event.reply, Status):
                    self._observe(event.reply)

    def _observe(self, status: Status) -> None:
        errors, learner = self._child.errors, self._report.learner
        steps = next((one.steps for one in status.learners if one.learner == learner), 0)
        is_not_finite = any((one.name, one.subject) == ("learner.not_finite", learner) for one in status.warnings)
        errors.observe_steps(steps, is_not_finite=is_not_finite)
        activities = status.telemetry.learners if status.telemetry else ()
        work = [one.contributed_unix or 0.0 for one in activities if one.learner == learner]
        if self._process.role == "evaluator":
            work = [report.tokens for report in status.reports]
        if work:
            self._has_seen_work = True
            errors.observe(max(work), has_new_round=False)
