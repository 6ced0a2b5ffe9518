"""Driver for `RestartPolicy`: starts and stops processes, and tells the run's `Follower` what they do."""

import signal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType
from typing import Final, Self

from isles.ops.crash import Crash
from isles.ops.follow.ending import awaits_workers_validation
from isles.ops.follow.event_command import HANGUP_SIGNALS
from isles.ops.follow.follower import Follower
from isles.ops.follow.live import warning_line
from isles.ops.follow.outcome import End
from isles.ops.hosts.agent import Worker
from isles.ops.launcher.child_logs import ChildLogs
from isles.ops.launcher.failure_text import crash_texts, host_remedy
from isles.ops.launcher.rank_group import RankProcesses
from isles.ops.launcher.remote_workers import LOST, RemoteWorker, RemoteWorkers
from isles.ops.launcher.restart_policy import (
    Active,
    Busy,
    ChildExited,
    Event,
    Finalize,
    HostChanged,
    Instruction,
    Interrupted,
    Kill,
    Misconfigured,
    Observed,
    RestartPolicy,
    Start,
    Terminate,
    Tick,
)
from isles.ops.launcher.script import WorkerScript
from isles.ops.launcher.step_notice import StepNotice
from isles.ops.monitor.activity import ActivityMonitor
from isles.ops.monitor.client import BrokerEndpoint, key_in
from isles.ops.monitor.crashes import crash_findings
from isles.ops.monitor.health import automatic_cycle_seconds
from isles.ops.monitor.processes import departed
from isles.ops.processes.activities import FIRST, SCRIPT, activity_after
from isles.ops.processes.child import DISPENSABLE, REFUSED_FOR, Child, describe_exit
from isles.ops.processes.child_process import ChildProcess, hash_seed_variable
from isles.ops.processes.error_events import ErrorReader, ProcessError, has_own_error
from isles.ops.processes.worker_script import WorkerScriptProcess
from isles.ops.run_dir import Phase, RunFolder, State
from isles.ops.terminal.faults import FaultSource, NoFaults
from isles.proto.config.credentials import redact
from isles.proto.errors import RestartError, UsageError
from isles.proto.messages import Status
from isles.proto.observability.logs import Logger
from isles.proto.observability.rotation import rotate_output
from isles.proto.runtime.clock import Clock
from isles.workers.learner.settings import RANK_VARIABLE

POLL_SECONDS: Final = 0.1
"""Poll interval. It bounds the time to detect a crash, which adds to a learner's recovery time."""
STATE_SECONDS: Final = 5.0
"""Interval between state writes. A killed supervisor loses at most this much recorded wall time."""
REAP_SECONDS: Final = 10.0
"""Timeout for a killed process to exit. Only an unhealthy machine takes longer."""

LOG_SECONDS: Final = 1.0
"""Interval between reads of the children's logs."""

PHASES: Final = {"finished": "finishing", "interrupted": "draining", "failed": "stopping"}


def local_rank(child: str, commands: Mapping[str, Sequence[str]]) -> int:
    """Number the workers from 0. Other processes come next, so that the evaluator gets a spare GPU if there is one."""
    workers = [name for name, arguments in commands.items() if arguments[0] == "worker"]
    return workers.index(child) if child in workers else len(workers)


class Signals:
    """Context manager that counts requests to stop. Signals that are never consumed have no effect.

    Every SIGINT counts. SIGTERM counts only as the first signal, because schedulers and wrapper scripts repeat it.
    SIGHUP and SIGUSR1 count like SIGTERM, unless they are ignored, as under nohup.
    `reason` returns the summary's text for a request that has come.
    """

    def __init__(self, reason: Callable[[], str] = lambda: Interrupted().text) -> None:
        self.reason = reason
        self._count = 0
        self.has_come = False
        self._before: dict[signal.Signals, Callable[[int, FrameType | None], object] | int | None] = {}

    def __enter__(self) -> Self:
        heeded = [number for number in HANGUP_SIGNALS if signal.getsignal(number) != signal.SIG_IGN]
        for number in (signal.SIGINT, signal.SIGTERM, *heeded):
            self._before[number] = signal.signal(number, self._handle_signal)
        return self

    def __exit__(self, *_exception: object) -> None:
        for number, handler in self._before.items():
            # The user may interrupt again while this process exits, which must not look like a crash.
            if not self.has_come:
                signal.signal(number, handler)
            elif number not in HANGUP_SIGNALS:  # these keep the handler, since an event command would inherit SIG_IGN
                signal.signal(number, signal.SIG_IGN)

    def _handle_signal(self, number: int, _frame: FrameType | None) -> None:
        is_first, self.has_come = not self.has_come, True
        if is_first or number == signal.SIGINT:
            self._count += 1

    def take(self) -> int:
        """Return the number of signals since the last call."""
        count, self._count = self._count, 0
        return count


@dataclass(frozen=True)
class ProcessSettings:
    """What the local processes of a run execute."""

    commands: Mapping[str, Sequence[str]]
    """Child -> its arguments after `isles`."""
    environment: Mapping[str, str]
    num_ranks: int = 1
    """Processes of each worker."""
    script: WorkerScript | None = None
    """Runs in place of the built-in worker."""
    export_flags: Sequence[str] = ()
    """Added to the final `isles export`."""

    def start(self, child: str, folder: RunFolder) -> ChildProcess | RankProcesses:
        is_worker = self.commands[child][0] == "worker"
        script = self.script if is_worker else None
        # A script is shown only its own GPUs. Other children see all of them, and take the one at this index.
        first_gpu = 0 if script else local_rank(child, self.commands) * self.num_ranks
        shared = {**self.environment, **({} if self.commands[child][0] == "broker" else hash_seed_variable())}

        def start(output: Path, variables: Mapping[str, str]) -> ChildProcess:
            if script:
                environment = {**shared, **script.variables[child], **variables}
                return WorkerScriptProcess(script.command, output=output, environment=environment)
            environment = {**shared, RANK_VARIABLE: str(first_gpu), **variables}
            return ChildProcess(self.commands[child], output=output, environment=environment)

        if is_worker and self.num_ranks > 1:
            return RankProcesses(child, self.num_ranks, start, folder, first_gpu)
        return start(folder.errors(child), {})


class Supervisor:
    """Runs the children until the run ends, and stops all of them on every exit path."""

    def __init__(
        self,
        policy: RestartPolicy,
        processes: ProcessSettings,
        follower: Follower,
        *,
        folder: RunFolder,
        state: State,
        logger: Logger,
        clock: Clock,
        signals: Signals,
        hosts: RemoteWorkers | None = None,
        faults: FaultSource | None = None,
    ) -> None:
        """Set up the supervisor without starting any process.

        `state` is saved to the folder periodically. `hosts` runs the workers of `--hosts`, which are not among
        `processes`. `faults` supplies the injected faults to show.
        """
        self._policy = policy
        self._processes = processes
        self._follower = follower
        self._view = follower.view
        self._poller = follower.poller
        self._logger = logger
        self._faults = faults or NoFaults()
        self._awaited_learner = ""
        self._folder = folder
        self._state = state
        self._clock = clock
        self._signals = signals
        self._hosts = hosts
        self._running: dict[str, Worker] = {}
        self._errors: dict[str, ErrorReader] = {}
        self._activity = ActivityMonitor()
        self._is_script_checked = False
        self._end: End | None = None
        self._phase = Phase("starting")
        self._crashes: tuple[Crash, ...] = ()
        self._failed: dict[str, Crash] = {}
        """The children without which the run goes on, as they were first reported."""
        self._logs = ChildLogs({name: folder.log(name) for name in processes.commands})
        self._num_choices_shown = 0
        self._step_notice = StepNotice(self._view.tokens_per_epoch)
        self._began_at = self._written_at = self._logs_read_at = clock.now()
        self._began_unix = clock.unix()
        self._is_state_refused = False
        self._is_refused = False
        self._wall_before = state.wall_seconds
        self._restarts_before = dict(state.restarts)

    def run(self) -> End:
        """Supervise the children until the run ends."""
        try:
            self._perform(self._policy.start(self._clock.now()))
            while self._end is None:
                self._step()
            text = self._with_culprit(self._end.text)
            warnings = (*self._view.failures, *self._crash_warnings(), *self._host_warnings())
            return replace(self._end, text=text, warnings=warnings)
        except Exception as error:
            self._phase = Phase("failed", redact(str(error)))
            raise
        finally:
            self._follower.close()
            self._stop_rest()
            self._write_state()
            self._write_phase(self._phase if self._phase.text else Phase("exited"))

    def _step(self) -> None:
        events = [
            *self._observations(self._follower.poll(POLL_SECONDS)),
            *self._check_script(),
            *self._host_events(),
            *self._exits(),
            *self._busy(),
            *(Interrupted(self._signals.reason()) for _ in range(self._signals.take())),
            Tick(),
        ]
        if (finalized := self._follower.poll_export()) is not None:
            events.append(finalized)
            if not (finalized.fault or finalized.is_repeat):
                self._follower.send_last_model()
        for event in events:
            status = self._policy.status
            self._perform(self._policy.handle(event, self._clock.now()))
            if isinstance(event, ChildExited):
                self._note_exit(event)
            if self._policy.status != status:
                self._note_end()
            self._note_failures()
        self._note_crashes()
        self._note_wait()
        self._show()
        has_begun = self._view.tokens_per_second or self._policy.num_restarts or self._policy.awaited_learner
        if self._phase.name == "starting" and (has_begun or self._crashes):
            self._write_phase(Phase("running"))
        if self._clock.now() - self._written_at >= STATE_SECONDS:
            self._write_state()
            rotate_output(self._folder.output)

    # ----------------------------------------------------------------------------------------------------------- events

    def _observations(self, status: Status | None) -> list[Event]:
        if status is None:
            return []
        is_live = {learner.learner: learner.is_live for learner in status.learners}
        final_versions = status.run_state.final_versions if status.run_state else ()
        if self._processes.script and not status.sites and final_versions:
            # A script stays connected in case it validates the final model.
            drained = {learner.learner for learner in status.learners if learner.is_draining}
            is_live |= dict.fromkeys(drained & self._policy.children.keys(), False)
        activities = status.telemetry.learners if status.telemetry else ()
        work = {known.learner: known.contributed_unix or 0.0 for known in activities}  # steps may all have been NaN
        if points := self._poller.curve.points:
            work["evaluator"] = points[-1].tokens
        observed = Observed(
            status.progress,
            status.totals.rounds_committed,
            self._poller.status_asked_at,
            is_live,
            automatic_cycle_seconds(status),
            work,
            sites_awaited=status.sites_awaited,
            sites_needed=status.sites_needed,
            sites_missing=status.sites_missing,
            is_validating=self._poller.view is not None and awaits_workers_validation(self._poller.view),
            steps={learner.learner: learner.steps for learner in status.learners},
            not_finite=frozenset(alert.subject for alert in status.warnings if alert.name == "learner.not_finite"),
            final_versions=final_versions,
            lost=frozenset(self._policy.children.keys() - filter(self._has_spoken, departed(status))),
        )
        return [observed]

    def _check_script(self) -> list[Event]:
        """Compare the run that a script created with the settings that it was given, once."""
        script, record = self._processes.script, self._poller.record
        if script is None or record is None or self._is_script_checked:
            return []
        self._is_script_checked = True
        self._view.budget = self._follower.budget or record.budget
        conflict = script.conflict(record)
        return [Misconfigured(conflict)] if conflict else []

    def _host_events(self) -> list[Event]:
        if self._hosts is None:
            return []
        events = self._hosts.poll(self._policy.children, self._clock.now(), is_ending=self._policy.status is not None)
        for event in events:
            if isinstance(event, HostChanged) and event.state == "added":
                self._running.pop(event.child, None)
                self._failed.pop(event.child, None)
                self._logs.follow(event.child, self._folder.log(event.child))
        return events

    def _busy(self) -> list[Event]:
        pids = {name: process.pids for name, process in self._running.items()}
        children = self._policy.children.values()
        stopping_outers = {child.name for child in children if child.role == "outer" and child.killed_at is not None}
        busy = self._activity.poll(pids, self._clock.now(), stopping_outers)
        return [*(Busy(*found) for found in busy.items()), *map(Active, self._activity.active)]

    def _exits(self) -> list[Event]:
        codes = {name: process.poll() for name, process in self._running.items()}
        events: list[Event] = []
        for name, code in codes.items():
            if code is not None:
                process = self._running.pop(name)
                process.close()
                error = self._errors[name].error() if code else ProcessError()
                if not (has_own_error(code) or error.kind in REFUSED_FOR):  # a signal may overtake a refusal's exit
                    error = ProcessError()
                if isinstance(process, RemoteWorker) and process.is_lost:
                    error = ProcessError(LOST)
                events.append(ChildExited(name, code, error.text, error.kind))
        return events

    # ----------------------------------------------------------------------------------------------------- instructions

    def _perform(self, instructions: Sequence[Instruction]) -> None:
        for instruction in instructions:
            match instruction:
                case Start(child):
                    self._start(child)
                    role = self._policy.children[child].role
                    is_script = self._processes.script is not None and role == "worker"
                    self._view.activities[child] = SCRIPT if is_script else activity_after(role, FIRST, "")
                case Terminate(child) if child in self._running:
                    self._running[child].terminate()
                case Kill(child) if child in self._running:
                    self._logger.warning("child.killed", child=child)
                    self._running[child].kill()
                case Finalize():
                    self._follower.begin_export(
                        BrokerEndpoint(self._state.address, key_in(self._folder.path)),
                        self._processes.environment,
                        self._processes.export_flags,
                        has_failed=self._policy.status == "failed",
                        skips_written=True,
                    )
                case End():
                    self._end = instruction

    def _start(self, child: str) -> None:
        processes = self._processes
        self._errors[child] = ErrorReader(self._folder, child)
        if self._hosts is not None and child not in processes.commands:
            self._running[child] = self._hosts.start(child)
            self._logger.info("child.started", child=child, pid=None)
            return
        self._running[child] = process = processes.start(child, self._folder)
        ranks = {"rank_pids": process.pids} if isinstance(process, RankProcesses) else {}
        self._logger.info("child.started", child=child, pid=process.pid, **ranks)

    def _stop_rest(self) -> None:
        """Kill and reap remaining children. There are some only after a second interrupt or an internal error."""
        for process in self._running.values():
            process.kill()
        for process in self._running.values():
            process.wait(REAP_SECONDS)
            process.close()
        if self._hosts is not None:
            self._hosts.close()

    # ------------------------------------------------------------------------------------------------ display and state

    def _note_exit(self, event: ChildExited) -> None:
        child = self._policy.children[event.child]
        if event.code == 0 or (child.is_done and not child.failure):
            return
        delay = None
        if child.is_running:
            delay = 0.0
        elif child.restart_at is not None:
            delay = round(child.restart_at - child.ended_at, 3)
        is_asked = event.code == RestartError.exit_code and self._processes.script is None
        text = f"{child.name} " + ("asked for a restart" if is_asked else f"died ({describe_exit(event.code)})")
        if event.message == LOST:
            text = f"{child.name} ended while its host was out of reach"
        elif event.message:
            text += f": {event.message}"
        self._logger.warning("child.died", child=child.name, code=event.code, restart_seconds=delay, text=text)
        self._view.note(self._clock.now(), text + (", started again" if child.is_running else ""))

    def _note_end(self) -> None:
        """Record why the run ends as soon as that is decided, since the shutdown may take minutes."""
        policy, text = self._policy, self._with_culprit(self._policy.text)
        self._logger.info("run.stopping", status=policy.status, text=text)
        if policy.status == "failed":
            self._write_phase(Phase("failed", text))
        elif policy.status == "finished" and policy.progress < 1:
            self._write_phase(Phase("script ended", text))

    def _with_culprit(self, text: str) -> str:
        """Add the error and the log of the child that failed the run, if any."""
        if not (culprit := self._policy.culprit):
            return text
        folder, output = self._folder, self._policy.children[culprit].last_error
        log = folder.errors(culprit) if self._processes.script else folder.log(culprit)  # a script prints its errors
        return text + (f": {output}" if output else "") + f" (more in {log})"

    def _crash_of(self, child: Child) -> Crash:
        log = self._folder.errors(child.name) if self._processes.script else self._folder.log(child.name)
        has_finished = self._policy.has_script and self._policy.progress >= 1
        text, remedy = crash_texts(child, log, has_finished=has_finished, is_ending=self._policy.status is not None)
        unix = self._began_unix + (child.crash.at or child.started_at) - self._began_at
        region = self._view.regions.get(child.name, "")
        return Crash(child.name, child.role, region, text, remedy, unix, is_given_up=bool(child.failure))

    def _note_crashes(self) -> None:
        """Tell the status, the dashboard and the alerts which children have crashed, whenever that changes.

        In the end, only the errors of workers and the evaluator still matter, since nothing has to be restarted.
        """
        children = (one for one in self._policy.children.values() if one.host != "removed")
        faulty = [one for one in children if one.failure or one.crash.text]
        if self._end is not None:
            faulty = [one for one in faulty if one.failure or (one.crash.is_error and one.role in DISPENSABLE)]
        if (crashes := tuple(self._failed.get(one.name) or self._crash_of(one) for one in faulty)) != self._crashes:
            self._crashes = self._poller.crashes = crashes
            self._write_phase(self._phase)
            self._follower.events.send_alerts(crash_findings(crashes))

    def _note_failures(self) -> None:
        """Report once each child that was given up. The one that failed the run is named in the run's error."""
        for name, child in self._policy.children.items():
            if child.failure and name not in self._failed and self._policy.status in (None, "finished"):
                self._failed[name] = self._crash_of(child)
                text = _warning(self._failed[name])
                self._logger.error("child.abandoned", child=name, code=child.last_code, text=text)
                self._view.failures.append(text)

    def _crash_warnings(self) -> list[str]:
        """Describe the crashes that neither `_note_failures` nor the run's error has named."""
        return [_warning(one) for one in self._crashes if one.name not in (*self._failed, self._policy.culprit)]

    def _note_wait(self) -> None:
        """Say why the run waits, whenever the reason changes."""
        before, self._awaited_learner = self._awaited_learner, self._policy.awaited_learner
        if self._awaited_learner not in ("", before):
            text = f"no worker is live: waiting for {self._awaited_learner}; the stall timer is paused"
            self._logger.info("run.waiting", text=text)
            self._view.note(self._clock.now(), text)

    def _host_warnings(self) -> list[str]:
        """Describe the hosts that were not used or not stopped, and what the one that failed the run may lack."""
        if self._hosts is None:
            return []
        policy = self._policy
        culprit = policy.children.get(policy.culprit)
        remedy = host_remedy(culprit, culprit.last_error) if culprit else ""
        return [*self._hosts.warnings(policy.children, policy.text), *filter(None, [remedy])]

    def _note_warnings(self) -> None:
        now = self._clock.now()
        if now - self._logs_read_at >= LOG_SECONDS:
            self._logs_read_at = now
            for warned in self._logs.poll():
                self._view.warn(now, warned)
                if not self._is_refused:
                    self._policy.last_warning = f"last {warning_line(warned, 0)}"
            self._view.notices += self._logs.notices
            self._logs.notices.clear()

    def _note_start(self) -> None:
        """Follow what each process does until it is at work, and announce the run's optimizer steps."""
        view, children = self._view, self._policy.children
        for name, event in self._logs.start_events:
            if name in children:
                view.activities[name] = activity_after(children[name].role, event, view.activities.get(name, ""))
        self._logs.start_events.clear()
        for learner in view.run.learners if view.run else ():
            if (
                learner.learner in self._follower.live
                and learner.state != "starting"
                and self._has_spoken(learner.learner)
            ):
                view.activities.pop(learner.learner, None)
        if self._policy.status is None and not self._follower.is_epoch_open:
            self._step_notice.tokens_per_epoch = view.tokens_per_epoch
            workers = [
                name
                for name, child in children.items()
                if child.role == "worker" and not child.failure and child.host != "removed"
            ]
            notice, logs = self._step_notice, self._logs
            notice.warmup_fraction, notice.unit = logs.warmup_fraction, logs.step_unit
            if self._processes.script is None:
                view.notices += notice.poll(view.budget, workers, logs.tokens_per_step, view.status, logs.batching)
            else:
                view.notices += notice.poll_script(view.budget, workers, view.status)

    def _has_spoken(self, name: str) -> bool:
        """Return whether the broker's record of a worker is about its present process, which a lease outlives."""
        child, status = self._policy.children.get(name), self._view.status
        if child is None or status is None:
            return False
        started_unix = self._clock.unix() - (self._clock.now() - child.started_at)
        return any(learner.learner == name and learner.last_seen_unix >= started_unix for learner in status.learners)

    def _note_refusal(self) -> None:
        """Report once that the broker refused the launcher. Without status updates, the run then fails as stalled."""
        refusal = self._poller.refusal
        if refusal is not None and not self._is_refused:
            self._is_refused = True
            self._logger.warning("message.refused", code=refusal.code, text=refusal.text)
            text = f"the broker refused `isles up` ({refusal.code}): {refusal.text}"
            self._view.note(self._clock.now(), text)
            self._policy.last_warning = text

    def _show(self) -> None:
        self._note_warnings()
        self._note_refusal()
        view, status = self._view, self._poller.status
        for text in self._faults.new_messages():
            view.note(self._clock.now(), text)
        for child in list(self._logs.joining):
            view.note(self._clock.now(), f"{child} is {self._logs.joining.pop(child)}")
        for text in list(self._logs.choices.values())[self._num_choices_shown :]:
            view.note(self._clock.now(), text)
        self._num_choices_shown = len(self._logs.choices)
        view.devices = self._logs.devices
        view.faults = self._faults.shown()
        self._note_start()
        view.awaited = self._policy.awaited
        if view.awaited or self._policy.status is not None:
            view.phase = PHASES[self._policy.status or "finished"]
        else:
            view.phase = "training" if status is not None and status.run else "starting"
        self._follower.show()

    def _write_phase(self, phase: Phase) -> None:
        self._phase = phase
        self._folder.write_phase(replace(phase, unix=self._clock.unix(), crashes=self._crashes))

    def _write_state(self) -> None:
        self._written_at = self._clock.now()
        self._state.wall_seconds = self._wall_before + self._written_at - self._began_at
        for child in self._policy.children.values():
            self._state.restarts[child.name] = self._restarts_before.get(child.name, 0) + child.num_restarts
        try:
            self._folder.write_state(self._state)
        except UsageError as error:
            # A full disk is not fatal here: at worst, the wall time of this start is lost.
            if not self._is_state_refused:
                self._view.note(self._written_at, str(error))
            self._is_state_refused = True
        else:
            self._is_state_refused = False


def _warning(crash: Crash) -> str:
    return f"{crash.text} {crash.remedy}"
