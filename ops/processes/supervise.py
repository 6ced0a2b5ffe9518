"""Supervise one worker, evaluator or outer where no launcher does: in a container, a pod or a shell.

It restarts the process by the launcher's rules, gives it up by them, and tells the broker, so that `isles follow` can
name the process or fail the run. In a container it holds: it outlives the process, and starts it whenever it is needed.
"""

import math
import os
import secrets
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final

from isles.ops.exit_codes import RESTARTS, WAIT_CODES
from isles.ops.monitor.client import operator_hello
from isles.ops.monitor.processes import departed
from isles.ops.processes.child import REFUSED_FOR, Child, describe_exit
from isles.ops.processes.child_process import GroupGuard, count_oom_kills, hash_seed_variable
from isles.ops.processes.error_events import ProcessError, has_own_error
from isles.ops.processes.exit_guard import ExitGuard
from isles.ops.processes.output import OutputRelay
from isles.ops.processes.pipes import named_pipe
from isles.ops.processes.repeated_errors import RepeatedErrors
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import Answered
from isles.proto.client.route import Route
from isles.proto.config.loader import variable_name
from isles.proto.errors import (
    ConfigError,
    GpuUnavailableError,
    HangError,
    IslesError,
    OfflineError,
    PayloadError,
    RefusedError,
    UnreachableError,
)
from isles.proto.messages import COUNT_MAX, PROCESS_TEXT_MAX, AskStatus, LogLine, ProcessReport, ProcessRole, Status
from isles.proto.observability.declaration import MARK_VARIABLE
from isles.proto.observability.disclosure import OOM_TEXT
from isles.proto.observability.forwarding import LocalText, LogOutbox
from isles.proto.observability.logs import Logger, identify
from isles.proto.runtime.advice import truncated
from isles.workers.learner.settings import HELD_VARIABLE

POLL_SECONDS: Final = 0.1
REPORT_SECONDS: Final = 1.0
LINK_SECONDS: Final = 10.0
"""A broker that has not answered for this long is out of reach."""
STOP_REPORT_SECONDS: Final = 2.0
REPORT_SECONDS_MAX: Final = 60.0
"""How long to try to report a failure before exiting. A follower waits on if it never hears of one."""
DIAL_SECONDS: Final = 10.0
"""Interval between attempts with a key that the broker has refused, and may yet be given."""
GPU_PAUSE_SECONDS: Final = 10.0
"""Wait before a container without its GPU exits. After a shorter life, Docker would delay each restart further."""
REFUSED: Final = "refused"
PROGRESS_SECONDS: Final = 3600.0
"""Uptime that counts as progress if the broker has shown none. The step watchdog ends a hang sooner."""
OUTER_OOM_TEXT: Final = "The kernel killed it for lack of memory. Give it more (OUTER_MEMORY under Compose)."


@dataclass(frozen=True)
class Supervised:
    """A process to supervise."""

    command: Sequence[str]
    role: ProcessRole
    region: str = "local"
    route: Route | None = None
    """The way to its broker. None if its settings give none that works, which the process itself will report."""
    script_version: Callable[[str], str] | None = None
    """Set for a user's script, and given the store's ID. An ended script needs another version, run or budget."""


class ProcessSupervisor:
    """Use it once, in the main thread."""

    def __init__(self, process: Supervised, logger: Logger) -> None:
        self._process = process
        self._logger = logger
        self._holds = self._is_container = False
        self._connection: Connection | None = None
        self._dial_at = self._ask_at = 0.0
        self._acknowledged: ProcessReport | None = None
        self._status: Status | None = None
        """The broker's last answer, unless the process has ended since."""
        self._has_seen_work = False
        self._answered_at = -math.inf
        self._had_link = False
        """Whether the broker has answered throughout the present start of the process."""
        self._first_broker = ""
        """The incarnation of the first broker to answer since that start, or `REFUSED`."""
        self._running: subprocess.Popen[bytes] | None = None
        self._is_pausing = False
        self._stop_signal = 0
        self._first_store = ""
        self._started_work = self._ended_work = ""
        """The `_work` of a script's last start, and of the last start that has ended by itself."""
        self._outbox = LogOutbox(os.environ)
        self._begin()

    @property
    def is_abandoned(self) -> bool:
        return bool(self._child.failure)

    @property
    def is_stopping(self) -> bool:
        return bool(self._stop_signal)

    def run(
        self,
        *,
        holds: bool = False,
        is_container: bool = False,
        retry_file: Path | None = None,
        finished_file: Path | None = None,
    ) -> int:
        """Run the process until it ends normally, is asked to stop or is given up. Return its last exit code.

        Args:
            holds: Return only when asked to stop, because an exit would cause a restart. The process then runs
                whenever the run needs it, and is never given up for a fault that may pass.
            is_container: An exit restarts the container. Return if the GPU is unavailable, since only that restart
                may bring it back.
            retry_file: When this file is written again, a process that was given up gets another try.
            finished_file: Exists while the run has finished, so that this is known after a reboot without a broker.
        """
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN or number == signal.SIGTERM:
                signal.signal(number, self._forward)
        self._holds, self._is_container, code = holds, is_container, 0
        was_finished = finished_file is not None and finished_file.exists()
        try:
            if self._process.script_version is not None:  # unlike a worker, it might do its work again
                self._ended_work = finished_file.read_text() if finished_file and was_finished else ""
                self._child.ended_at = time.monotonic()
                self._exchange()
                self._wait(self._is_informed)
                was_finished = self._is_script_done if self._status is not None else was_finished
            while True:
                stamp = _stamp(retry_file)
                code, was_finished = 0 if was_finished else self._supervise(), False
                if self._needs_new_container(code):
                    return code  # without a final report, so that the status names the cause during the restart
                if self.is_abandoned:
                    self._update(state="abandoned")
                else:
                    has_ended = bool(self._ended_work) and not (self._must_end or self._is_pausing)
                    self._update(state="ended" if has_ended else "stopped", code=-self._stop_signal)
                if holds and not self._must_end:
                    self._hold(code, partial(_is_rewritten, retry_file, stamp), finished_file)
                if not holds or self.is_stopping:
                    break
                self._begin()
            seconds = REPORT_SECONDS_MAX if self.is_abandoned and not holds else STOP_REPORT_SECONDS
            deadline = time.monotonic() + seconds
            self._wait(lambda: self._is_reported or time.monotonic() >= deadline)
        finally:
            if self._connection is not None:
                self._connection.close()
        return 128 - code if code < 0 else code

    @property
    def _must_end(self) -> bool:
        """Whether the work for the present run is over. In the next run, no failure of this one counts."""
        return self.is_stopping or self._has_run_changed

    def _begin(self) -> None:
        """Start afresh, under a new ID, because the broker takes the last report of the old one as final."""
        role = self._process.role
        self._id = secrets.token_hex(8)
        self._child = Child(role, role, is_progress_known=True)
        self._report = ProcessReport(role=role, region=self._process.region)
        self._texts: dict[str, LocalText] = {}
        """The report's fields of free text, which `_filtered_report` adds."""
        self._outbox = self._outbox.successor()
        self._store = ""
        """The store of the run that the report is about."""
        self._has_run_changed = False
        self._is_pausing = False

    def _supervise(self) -> int:
        child = self._child
        while not self._must_end:
            with named_pipe() if self._process.script_version else nullcontext((None, None)) as (log_file, events):
                code, cause, traceback = self._run_once(log_file, events)
            message, error, details = cause.text, cause.error, {"traceback": traceback} if traceback else {}
            if self._is_pausing:
                return 0
            if self._holds and code in (0, RefusedError.exit_code):
                self._wait(self._is_informed)
            if code == 0 and not self._must_end:
                self._texts.pop("text", None)
                self._ended_work = self._started_work
            is_done = code == 0 and not (self._holds and self._is_needed)
            if (is_done and not child.failure) or self._must_end:
                return 0 if code == -signal.SIGTERM else code
            child.name, child.restart_at = self._report.name, child.ended_at
            if not self._has_seen_work and child.ended_at - child.started_at >= PROGRESS_SECONDS:
                child.errors = RepeatedErrors()
            may_pass = self._holds and (_is_outage(self._process.role, code, error) or self._is_refusal_outdated(code))
            may_pass |= code == GpuUnavailableError.exit_code
            if self._needs_new_container(code):
                child.restart_at = child.ended_at + GPU_PAUSE_SECONDS
            elif RESTARTS.get(code) != "at once" and not child.failure:
                child.plan_restart(
                    code,
                    message,
                    child.ended_at,
                    kind=error,
                    refusals_max=1,
                    had_link=self._had_link,
                    may_pass=may_pass,
                )
            if child.failure:
                text = f"{child.failure}: {message}" if message else child.failure
                self._logger.error("child.abandoned", child=child.name, code=code, text=text, **details)
                self._update(code=code, is_refused=child.failure.endswith(tuple(REFUSED_FOR.values())))
                self._texts["text"] = replace(cause, heading=child.failure)
                return code
            delay, text = round(child.restart_at - child.ended_at, 3), message or describe_exit(code)
            self._logger.warning("child.died", child=child.name, code=code, restart_seconds=delay, text=text, **details)
            self._report_death(code, cause, traceback, may_pass=may_pass)
            num_restarts = self._report.num_restarts + (not self._needs_new_container(code))  # which counts by itself
            self._update(num_restarts=num_restarts, is_waiting=False)
            self._wait(lambda: self._must_end or time.monotonic() >= (child.restart_at or 0.0))
            if self._needs_new_container(code):
                return code
        return 0

    def _report_death(self, code: int, cause: LocalText, traceback: str, *, may_pass: bool) -> None:
        death = replace(cause, heading=describe_exit(code))
        self._texts = {"obstacle": cause if cause.text else death} if may_pass else {}
        is_crash = not (may_pass or code == 0 or code in WAIT_CODES or RESTARTS.get(code) == "at once")
        if is_crash:
            self._child.crash.clear()
            self._child.record_crash(code, "")  # without the error, which must pass the filter
            self._texts["text"] = replace(cause, heading=self._child.crash.text)
        line = LogLine(level="error" if is_crash else "warning", event="child.died", is_crash=is_crash)
        self._outbox.add(line.changed(traceback=traceback), death)

    def _needs_new_container(self, code: int) -> bool:
        return self._is_container and code == GpuUnavailableError.exit_code and not self.is_stopping

    def _hold(self, code: int, is_retry_asked: Callable[[], bool], finished_file: Path | None) -> None:
        """Wait without a process, and so without a GPU, until there is a reason to start one."""
        name, role = self._report.name, self._process.role
        if self.is_abandoned:
            self._wait(lambda: self._must_end or is_retry_asked() or self._is_refusal_outdated(code))
            return
        text = f"The run has finished. The {role} has exited and holds no GPU. It starts again if the run is reopened."
        if self._process.script_version is not None:
            text = "The script has ended. It starts again for a larger budget or the next run."
        if self._is_pausing:
            text = f"The {role} is stopped until an outer runs again."
        elif finished_file is not None and (self._status is not None or self._ended_work):
            with suppress(OSError):
                finished_file.parent.mkdir(exist_ok=True)
                finished_file.write_text(self._ended_work)
        self._logger.info("child.held", child=name, text=text)
        self._wait(lambda: self.is_stopping or self._is_needed)
        if finished_file is not None and not self.is_stopping:
            finished_file.unlink(missing_ok=True)

    def _run_once(self, log_file: Path | None, events: int | None) -> tuple[int, LocalText, str]:
        """Run the process to its end. Return its exit code, its error and the traceback of that.

        A script logs into the pipe `log_file`, whose reading end is `events`.
        """
        child, command, oom_kills = self._child, self._process.command, count_oom_kills()
        child.started_at, child.is_running, self._has_seen_work = time.monotonic(), True, False
        self._had_link, self._answered_at, self._first_broker = True, child.started_at, ""
        mark, self._started_work, self._ended_work = secrets.token_hex(8), self._work, ""
        variables = {MARK_VARIABLE: mark} | ({HELD_VARIABLE: self._first_store} if self._holds else {})
        if log_file is not None:
            variables[variable_name("log.file")] = str(log_file)
        try:
            process = self._running = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                env=os.environ | hash_seed_variable() | variables,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C reaches it once, through this process
            )
        except OSError as error:
            raise ConfigError(f"Cannot run {command[0]!r}: {error.strerror}. Check its path.") from error
        assert process.stdout is not None
        with process.stdout, GroupGuard(process.pid, held=process.stdout.fileno()):
            if self.is_stopping:  # the signal came while it started
                process.terminate()
            output = OutputRelay(process.stdout.fileno(), self._logger, self._outbox, mark, events)
            code, guard = None, ExitGuard(process, time.monotonic())
            while code is None:
                self._exchange()
                self._stop_if_useless(guard)
                self._had_link &= self._connection is not None and time.monotonic() - self._answered_at < LINK_SECONDS
                code = process.poll()
                output.poll(is_last=code is not None)
                self._update(learner=output.learner or self._report.learner, is_waiting=output.is_waiting)
                if output.is_at_work:
                    self._texts.pop("obstacle", None)
                identify(self._logger, name=self._report.learner)
        child.ended_at, child.is_running, self._status = time.monotonic(), False, None
        if guard.fault:
            child.failure = f"{self._report.name} {guard.fault}"
            return code, LocalText(output.start, ""), ""
        if code == -signal.SIGKILL and count_oom_kills() > oom_kills:
            text = OUTER_OOM_TEXT if self._process.role == "outer" else OOM_TEXT
            # A neighbour may have taken the memory, so it gets further tries.
            return IslesError.exit_code, LocalText(output.start, text), ""
        cause = output.error if has_own_error(code) else ProcessError()
        return output.exit_code(code), LocalText(output.start, cause.text, cause.kind), cause.traceback

    def _stop_if_useless(self, guard: ExitGuard) -> None:
        """Stop a process whose work nothing would merge, and a script that hangs after its run.

        A worker keeps its work in its checkpoint.
        """
        status, may_pause = self._status, self._holds and self._process.role != "outer"
        lacks_outer = may_pause and status is not None and status.run and status.outer_failure is not None
        if (lacks_outer or self._has_run_changed) and not self._is_pausing:
            self._is_pausing = True
            guard.terminate()
        is_final = status is not None and status.run_state is not None and bool(status.run_state.final_versions)
        staying = {one.learner for one in status.learners} - departed(status) if status else set()
        has_left = self._report.learner not in staying  # a script whose name is unknown gets the longer limits
        guard.poll(time.monotonic(), is_over=is_final and self._process.script_version is not None, has_left=has_left)

    def _forward(self, number: int, _frame: FrameType | None) -> None:
        self._stop_signal = number
        if self._running is not None:
            self._running.send_signal(number)

    # ----------------------------------------------------------------------------------------------------------- broker

    @property
    def _is_reported(self) -> bool:
        return self._connection is None or (self._acknowledged == self._filtered_report and self._outbox.is_empty)

    @property
    def _filtered_report(self) -> ProcessReport:
        texts = {name: truncated(self._outbox.text_of(text), PROCESS_TEXT_MAX) for name, text in self._texts.items()}
        return self._report.changed(**texts)

    @property
    def _is_needed(self) -> bool:
        """Whether the run is known to have work for the process. Only workers leave a finished run."""
        status = self._status
        if self._is_pausing:
            return status is not None and status.outer_failure is None
        if self._process.role != "worker" or status is None:
            return self._process.role != "worker"
        return status.run_state is None or not (status.run_state.is_finished or self._is_script_done)

    @property
    def _work(self) -> str:
        """Name what a script is asked to do. Empty for other processes, and while no run is known."""
        version, status = self._process.script_version, self._status
        if version is None or status is None or status.run_state is None:
            return ""
        store, rollback = status.store_id, status.rollback
        return f"{version(store)} {store} {status.run_state.budget} {rollback and rollback.at_round}"

    @property
    def _is_script_done(self) -> bool:
        state = self._status.run_state if self._status else None
        return state is not None and (bool(state.final_versions) or "" != self._ended_work == self._work)

    def _is_informed(self) -> bool:
        """Return whether the broker has answered since the process ended, or cannot be expected to."""
        is_overdue = time.monotonic() >= self._child.ended_at + LINK_SECONDS
        return self._status is not None or self._connection is None or self.is_stopping or is_overdue

    def _is_refusal_outdated(self, code: int) -> bool:
        """Return whether the broker that refused the process has since restarted, or begun to accept its key."""
        status = self._status
        return code == RefusedError.exit_code and status is not None and status.broker_incarnation != self._first_broker

    def _update(self, **fields: object) -> None:
        self._report = self._report.changed(**fields)

    def _wait(self, is_over: Callable[[], bool]) -> None:
        while not is_over():
            self._exchange()

    def _exchange(self) -> None:
        """Report when that is due, and wait briefly for the answer, which shows the process's progress."""
        if self._connection is None and self._process.route is not None and time.monotonic() >= self._dial_at:
            self._dial_at = time.monotonic() + DIAL_SECONDS
            with suppress(ConfigError):
                self._connection = self._process.route.connect(operator_hello())
        if (connection := self._connection) is None:
            time.sleep(POLL_SECONDS)
            return
        report = self._filtered_report
        is_due = time.monotonic() >= self._ask_at or self._acknowledged != report
        if is_due and not connection.client.is_asking(AskStatus):
            self._ask_at = time.monotonic() + REPORT_SECONDS
            ask = AskStatus(reports_after=COUNT_MAX, supervisor=self._id, process=report, store_id=self._store)
            connection.ask(ask.changed(logs=self._outbox.batch(time.monotonic())))
        for event in connection.poll(POLL_SECONDS):
            if isinstance(event, Answered) and isinstance(event.ask, AskStatus):
                self._acknowledged, self._answered_at = event.ask.process, time.monotonic()
                if isinstance(event.reply, Status):
                    self._outbox.acknowledge(event.ask.logs)
                    self._observe(event.reply)
        if connection.client.is_refused:
            connection.close()
            self._connection, self._status, self._first_broker = None, None, REFUSED

    def _observe(self, status: Status) -> None:
        self._status, self._first_broker = status, self._first_broker or status.broker_incarnation
        if self._holds and status.store_id:
            self._first_store, self._store = self._first_store or status.store_id, self._store or status.store_id
            self._has_run_changed = status.store_id != self._store
        self._started_work = self._started_work or self._work
        if status.has_private_data is not None and self._process.role != "outer":  # which never sees the data
            self._outbox.note_run(is_private=status.has_private_data)
        errors, learner = self._child.errors, self._report.learner
        steps = next((one.steps for one in status.learners if one.learner == learner), 0)
        is_not_finite = any((one.name, one.subject) == ("learner.not_finite", learner) for one in status.warnings)
        errors.observe_steps(steps, is_not_finite=is_not_finite)
        activities = status.telemetry.learners if status.telemetry else ()
        work = [one.contributed_unix or 0.0 for one in activities if one.learner == learner]
        if self._process.role == "evaluator":
            work = [report.tokens for report in status.reports]
        elif self._process.role == "outer":
            work = [status.totals.rounds_committed]
        if work:
            self._has_seen_work = True
            errors.observe(max(work), has_new_round=False)
        self._child.observe_work(max(work, default=0.0), time.monotonic())
        if not (self._child.crash.text or self._child.failure):
            self._texts.pop("text", None)


def _is_outage(role: ProcessRole, code: int, error: str) -> bool:
    """Return whether a process failed because another machine, or the run, is not there or sends damaged data."""
    is_remote = error == OfflineError.__name__ or (error == PayloadError.__name__ and role != "outer")
    return is_remote or (code == UnreachableError.exit_code and error != HangError.__name__)


def _stamp(path: Path | None) -> int:
    with suppress(OSError):
        return path.stat().st_mtime_ns if path else 0
    return 0


def _is_rewritten(path: Path | None, stamp: int) -> bool:
    return _stamp(path) != stamp
