"""State machine that restarts a run's processes and shuts them down in order. Performs no I/O.

Events: ChildExited, Busy, Active, Observed, HostChanged, Interrupted, Misconfigured, Finalized, Tick.
Instructions: Start, Terminate, Kill, Finalize, End.

`Child.plan_restart` decides when a child that died starts again, or that it is given up, and `end_rules.decide`
whether the run has ended. `ExitWait` limits the wait for a script that may still be evaluating or saving its model, and
the run's model is written meanwhile. Only the wait for another machine, while no learner is live, is unbounded.

A worker on a host starts only while the host is connected. While it is not, the worker is taken to train on, and no
shutdown waits for it.

Every shutdown has the same stages: workers drain, the evaluator reports, results are written (`Finalize`), then the
outer, the relays and the broker stop. Children are kept alive until their own stage, because a draining worker needs
its broker.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from isles.ops.follow.outcome import End, Finalized
from isles.ops.monitor.end_rules import Failure, Finishing, Outcome, Situation, decide
from isles.ops.processes.child import DISPENSABLE, Child, HostState, Role, describe_exit
from isles.ops.processes.exit_wait import BUSY_SECONDS_MAX, ExitWait
from isles.ops.processes.pauses import PauseDetector
from isles.proto.errors import QuarantinedError, RestartError

STARTUP_FRACTION: Final = 1 / 3
"""Fraction of the stall timeout that applies until the run has been created."""
STALL_CYCLES: Final = 3
"""Automatic cycles that the stall timeout covers at least. A bandwidth cap can make one longer than the timeout."""
FAILED_DRAIN_SECONDS: Final = 10.0
"""Timeout of each shutdown stage in a failed run."""
LOAD_RESTARTS_MAX: Final = 5
"""Restarts after which a busy child no longer extends the start, since it may crash while loading for ever."""
NAMES_SHOWN: Final = 3
"""Maximum number of children named in a "waiting for" message."""

TERMINATED: Final = -15
"""Exit code of a process that was asked to end before it could handle SIGTERM."""

AWAITED: Final[dict[Role | Literal["finalize"], str]] = {
    "worker": "{names} to submit remaining work",
    "evaluator": "the last validation",
    "finalize": "the model to be saved",
    "outer": "{names} to end",
    "relay": "{names} to end",
    "broker": "{names} to close the store",
}
"""Text of the "waiting for" message, by shutdown stage."""


@dataclass(frozen=True, slots=True)
class ChildExited:
    """Event: a process exited. A negative code is the signal that killed it."""

    child: str
    code: int
    message: str = ""
    """The error that it logged, or else its last words."""
    kind: str = ""
    """The class of that error."""


@dataclass(frozen=True, slots=True)
class Observed:
    """Event: the broker reported the run's progress."""

    progress: float
    rounds: int
    asked_at: float
    """Time of the status request. The status is not applied to children that exited later."""
    is_live: Mapping[str, bool] = field(default_factory=dict)
    """Whether each learner that the broker lists is still in the run."""
    cycle_seconds: float = 0.0
    """Length of a cycle under automatic synchronisation; 0 with fixed settings."""
    work: Mapping[str, float] = field(default_factory=dict)
    """Child -> a number that grows with its progress: when it last contributed, or the tokens that it validated."""
    sites_awaited: int = 0
    """Further sites that must join before the first step. That may take hours, and is no stall."""
    is_validating: bool = False
    """A live site that validates has not reported on the final model yet."""
    steps: Mapping[str, int] = field(default_factory=dict)
    not_finite: frozenset[str] = frozenset()
    """The learners that keep computing NaN."""
    sites_needed: Sequence[str] = ()
    sites_missing: Sequence[str] = ()
    """As in the status."""
    final_versions: tuple[int, ...] = ()
    lost: frozenset[str] = frozenset()
    """The learners whose present process has not left the run by itself."""


@dataclass(frozen=True, slots=True)
class HostChanged:
    """Event: news of a worker's host. `added` comes first, and `preparing` repeats while the set-up goes on."""

    child: str
    state: HostState
    error: str = ""


@dataclass(frozen=True, slots=True)
class Interrupted:
    """Event: the user asked to stop. A second interrupt stops the run immediately."""

    text: str = "stopped as asked"


@dataclass(frozen=True, slots=True)
class Misconfigured:
    """Event: the run does not have the settings that the user asked for."""

    text: str


@dataclass(frozen=True, slots=True)
class Tick:
    """Event: time has passed."""


@dataclass(frozen=True, slots=True)
class Busy:
    """Event: a child has read, written or allocated many bytes, as in loading or saving a large model."""

    child: str
    has_grown: bool
    """Its memory reached a new peak, which unlike file I/O cannot go on for ever."""


@dataclass(frozen=True, slots=True)
class Active:
    """Event: a child has computed, read or written, however little."""

    child: str


Event = ChildExited | Busy | Active | Observed | HostChanged | Interrupted | Misconfigured | Finalized | Tick


@dataclass(frozen=True, slots=True)
class Start:
    """Instruction: start this child."""

    child: str


@dataclass(frozen=True, slots=True)
class Terminate:
    """Instruction: ask this child to end (SIGTERM)."""

    child: str


@dataclass(frozen=True, slots=True)
class Kill:
    """Instruction: end this child (SIGKILL)."""

    child: str


@dataclass(frozen=True, slots=True)
class Finalize:
    """Instruction: write the results while the broker and the outer still run, then report `Finalized`."""


Instruction = Start | Terminate | Kill | Finalize | End


@dataclass
class RestartPolicy:
    """Restart and shutdown state of all children. `children` is in start order."""

    children: dict[str, Child]
    drain_seconds: float = 60.0
    stall_seconds: float = 0.0
    """The run fails after this long without a new round. 0 disables the timeout."""
    has_script: bool = False
    """The workers are a user's script, which may end before the budget is reached."""
    num_load_turns: int = 1
    """Ranks of a worker that load the model one after another. Each gets the full startup time."""
    num_required: int = 0
    """Learners without which the outer does not merge."""
    unreachable_seconds: float = 0.0
    """How long a worker keeps running without a broker. The run waits that long for a host that is out of reach."""
    takes_invites: bool = False
    """Other machines can reach the broker."""
    host_file: str = ""
    """The file to which hosts can be added during the run, if any."""
    last_warning: str = ""
    """Latest warning from a child, reported as a possible cause of a stall."""
    status: Outcome | None = None
    """Final status; None until shutdown begins."""
    text: str = ""
    culprit: str = ""
    """The child that caused the run to fail, if any."""
    progress: float = 0.0
    rounds: int = -1
    _pause_detector: PauseDetector = field(default_factory=lambda: PauseDetector(0.0))
    _progressed_at: float = 0.0
    _reconnect_deadline: float | None = None
    """Reconnections restart the stall timeout until one comes after this time. Progress clears it."""
    _cycle_seconds: float = 0.0
    """Longest cycle reported since the last round, so that a restarting learner does not shorten the timeout."""
    _asked_at: float | None = None
    """Time of the latest status request that found a run."""
    _completed_at: float | None = None
    site_of: Mapping[str, str] = field(default_factory=dict)
    """Worker -> the name of its key, where that may differ from its own."""
    key_flags: Sequence[str] = ()
    """As in `Situation`."""
    _sites_needed: Sequence[str] = ()
    _sites_missing: Sequence[str] = ()
    _awaits_sites: bool = False
    _is_validating: bool = False
    _stages: list[Role | Literal["finalize"]] = field(default_factory=list)
    _is_stage_begun: bool = False
    _busy_until: float | None = None
    _final_versions: tuple[int, ...] = ()
    _early_versions: tuple[int, ...] = ()
    """The final model for which `Finalize` was last ordered before the shutdown."""
    _is_finalizing_early: bool = False
    _has_committed: bool = False
    _has_ended: bool = False
    _invited: list[str] = field(default_factory=list)
    """Live learners that are not children. They too need the broker for their last work."""
    _expects_invited: bool = False
    """Invited workers have trained during this start, so more may come."""
    _empty_at: float | None = None
    """Time of the latest status, if it had no live learner."""
    _paused_in_round: int | None = None

    @classmethod
    def of(
        cls,
        children: Sequence[tuple[str, Role]],
        *,
        drain_seconds: float,
        stall_seconds: float,
        has_script: bool = False,
        num_load_turns: int = 1,
        num_required: int = 0,
    ) -> RestartPolicy:
        """Create a policy for (name, role) pairs."""
        by_name = {name: Child(name, role) for name, role in children}
        return cls(by_name, drain_seconds, stall_seconds, has_script, num_load_turns, num_required)

    @property
    def num_restarts(self) -> int:
        return sum(child.num_restarts for child in self.children.values())

    @property
    def awaited(self) -> str:
        """Description of the pending shutdown step; empty if there is none."""
        is_finishing = self.status is None and self._completed_at is not None
        stage = "worker" if is_finishing else next(iter(self._stages), None)
        members = [child for child in self.children.values() if child.role == stage and not child.is_absent]
        names = [child.name for child in members if child.is_running or (is_finishing and child.restart_at is not None)]
        names += self._invited if is_finishing else []
        if stage is None or not (names or stage == "finalize"):
            return ""
        if len(names) > NAMES_SHOWN:
            names = [*names[:NAMES_SHOWN], f"{len(names) - NAMES_SHOWN} more"]
        text = "the script to exit on {names}" if is_finishing and self.has_script else AWAITED[stage]
        return text.format(names=" and ".join(filter(None, (", ".join(names[:-1]), *names[-1:]))))

    @property
    def awaited_learner(self) -> str:
        """A description of the learner that can still join, or "" if the stall timer is not paused.

        The timer does not pause while a local or connected worker is running, because that worker should be live.
        """
        workers = [child for child in self.children.values() if child.role == "worker" and child.host != "removed"]
        workers = [child for child in workers if not child.failure]
        is_empty = self._empty_at is not None if self.rounds >= 0 else bool(self.host_file)
        if not is_empty or self.status or self.progress >= 1 or any(child.is_reachable for child in workers):
            return ""
        ways = {
            "a host to come back": any(child.host == "unreachable" for child in workers),
            f"a new host in {self.host_file}": self.host_file,
            "an invited worker": self.takes_invites,
        }
        return " or ".join(way for way, is_open in ways.items() if is_open)

    def start(self, now: float) -> list[Instruction]:
        """Return the instructions that start all children."""
        self._pause_detector.polled_at = self._progressed_at = now
        instructions: list[Instruction] = []
        for child in self.children.values():
            instructions += self._start(child, now)
        return instructions

    def handle(self, event: Event, now: float) -> list[Instruction]:
        """Process one event and return the instructions to execute, in order."""
        if self._has_ended:
            return []
        if missed := self._pause_detector.missed(now):
            self._extend_deadlines(missed)
        instructions: list[Instruction] = []
        match event:
            case ChildExited():
                self._handle_exit(self.children[event.child], event, now)
            case Busy():
                self._handle_busy(self.children[event.child], event.has_grown, now)
            case Active():
                self._handle_active(self.children[event.child], now)
            case Observed():
                self._observe(event, now)
            case HostChanged():
                instructions = self._handle_host(event, now)
            case Interrupted():
                if self.status == "interrupted":
                    return self._stop_at_once("stopped at once; unsubmitted work is in the last checkpoints, or lost")
                self._close("interrupted", event.text, now)
            case Misconfigured():
                self._close("failed", event.text, now)
            case Finalized():
                self._handle_finalized(event)
        return [*instructions, *self._advance(now), *self._finalize_early(), *self._tick(now)]

    # --------------------------------------------------------------------------------------------------------- children

    def _start(self, child: Child, now: float) -> list[Instruction]:
        child.is_running, child.started_at, child.restart_at, child.killed_at = True, now, None, None
        child.rounds_at_start, child.has_started, child.was_cut_off = self.rounds, True, False
        child.last_error, child.has_left = "", False
        child.exit_wait = child.exit_wait and ExitWait(now, now)
        return [Start(child.name)]

    def _handle_host(self, event: HostChanged, now: float) -> list[Instruction]:
        child = self.children.setdefault(event.child, Child(event.child, "worker"))
        if event.state == "added":  # a host that is added again starts afresh, but its restarts stay counted
            fresh = Child(child.name, "worker", num_restarts=child.num_restarts, has_started=child.has_started)
            fresh.host, fresh.restart_at = "added", now
            self.children[child.name] = fresh
        elif "removed" in (event.state, child.host):
            is_draining = child.is_running and child.is_reachable and event.state == "removed"
            child.host, child.restart_at, child.is_running = "removed", None, is_draining
            return self._terminate([child], now) if is_draining else []
        else:
            is_reconnection = event.state == "connected" and child.has_started and child.host != "preparing"
            child.host, child.host_error = event.state, event.error
            child.was_cut_off |= event.state != "connected"
            if event.error:
                self.last_warning = f"{child.name}: {event.error}"
            elif is_reconnection:
                self._note_reconnection(now)
            else:
                self._progressed_at, self._reconnect_deadline = now, None
        return []

    def _note_reconnection(self, now: float) -> None:
        """Give a host that is back the time for a round, unless hosts have been reconnecting for long without one."""
        if self._reconnect_deadline is None:
            seconds = max(self.stall_seconds, self.unreachable_seconds, STALL_CYCLES * self._cycle_seconds)
            self._reconnect_deadline = self._progressed_at + seconds
        if self._progressed_at <= self._reconnect_deadline:
            self._progressed_at = now

    def _handle_exit(self, child: Child, event: ChildExited, now: float) -> None:
        code = event.code
        child.is_running, child.ended_at, child.killed_at = False, now, None
        child.last_code, child.last_error = code, event.message
        if self._is_stopping(child) or child.host == "removed":
            child.is_done = True
            if self.status == "finished" and code not in (0, TERMINATED):
                if child.role == "evaluator":
                    child.failure = f"{child.name} failed in the last validation ({describe_exit(code)})"
                child.record_crash(code, event.message)
            if self.status == "finished" and code:
                child.fail_if_refused(event.kind)  # in a worker's last check, or an evaluator's first
        elif code == 0 and child.role in DISPENSABLE:
            # A worker that is asked to leave also exits with 0. The run's progress decides whether it restarts.
            child.is_done = True
            child.crash.clear()
        elif code == RestartError.exit_code and child.role == "worker" and not self.has_script:
            child.restart_at = now
        else:
            child.record_crash(code, event.message)
            child.plan_restart(code, event.message, now, kind=event.kind)

    def _restart(self, child: Child, now: float) -> list[Instruction]:
        child.num_restarts += child.has_started
        return self._start(child, now)

    # -------------------------------------------------------------------------------------------- progress and shutdown

    def _observe(self, observed: Observed, now: float) -> None:
        if observed.rounds != self.rounds:
            self._has_committed = self.rounds >= 0
            self.rounds, self._progressed_at = observed.rounds, now
            self._cycle_seconds, self._reconnect_deadline = 0.0, None
        self._is_validating = observed.is_validating and observed.progress >= 1
        self._sites_needed, self._sites_missing = observed.sites_needed, observed.sites_missing
        self._awaits_sites = bool(observed.sites_awaited)
        if observed.sites_awaited or self._is_validating:
            self._progressed_at, self._reconnect_deadline = now, None
        self._cycle_seconds = max(self._cycle_seconds, observed.cycle_seconds)
        self.progress, self._asked_at = observed.progress, observed.asked_at
        self._final_versions = observed.final_versions
        self._invited = sorted(name for name, live in observed.is_live.items() if live and name not in self.children)
        self._expects_invited |= self.takes_invites and bool(self._invited)
        self._pause_stall_timer(now, is_empty=not any(observed.is_live.values()))
        for name in observed.is_live.keys() & self.children.keys():
            child = self.children[name]
            child.exit_wait = None if observed.is_live[name] else child.exit_wait or ExitWait(now, now)
            child.has_left = not observed.is_live[name] and name not in observed.lost
        for name in observed.work.keys() & self.children.keys():
            child = self.children[name]
            child.errors.observe_steps(observed.steps.get(name, 0), is_not_finite=name in observed.not_finite)
            child.errors.observe(observed.work[name], has_new_round=self.rounds > max(0, child.rounds_at_start))
        for child in self.children.values():
            child.observe_work(observed.work.get(child.name, 0.0) if child.role in DISPENSABLE else self.rounds, now)
        if self.status is not None:
            return
        if observed.progress < 1:
            self._completed_at = None
            for child in (one for one in self.children.values() if one.host != "removed"):
                if child.is_done and child.ended_at < observed.asked_at and not self.has_script:
                    child.is_done = False
                    child.plan_restart(0, "", now)
        elif self._completed_at is None:
            self._completed_at = now

    def _pause_stall_timer(self, now: float, *, is_empty: bool) -> None:
        """Leave out the time between two statuses without a learner. The timer runs while the broker is silent.

        The first pause after a round also restarts the timer, because the next learner needs a whole cycle.
        """
        if self._empty_at is not None and self.awaited_learner:
            seconds = now - self._progressed_at
            if self._paused_in_round == self.rounds:
                seconds = min(seconds, now - self._empty_at)
            self._paused_in_round = self.rounds
            self._progressed_at += seconds
            if self._reconnect_deadline is not None:
                self._reconnect_deadline += seconds
        self._empty_at = now if is_empty else None

    def _tick(self, now: float) -> list[Instruction]:
        instructions: list[Instruction] = []
        for child in self.children.values():
            is_due = child.restart_at is not None and now >= child.restart_at
            if is_due and child.is_reachable and not self._is_stopping(child):
                instructions += self._restart(child, now)
            elif child.is_running and child.killed_at is not None and now >= child.killed_at:
                child.killed_at = None
                child.is_running = child.host is None or not child.is_reachable  # a host may never confirm the kill
                self._give_up_script(child, "was killed, because it did not exit after its training")
                instructions.append(Kill(child.name))
        return instructions

    def _handle_busy(self, busy: Child, has_grown: bool, now: float) -> None:
        """Restart the start-up or shutdown timeouts. A worker's I/O in a started run may be mere training."""
        is_loading = not self._has_committed and (self.rounds < 0 or has_grown or busy.role != "worker")
        if is_loading and busy.num_restarts <= LOAD_RESTARTS_MAX:
            self._progressed_at, self._reconnect_deadline = now, None
        if self.status == "failed" or (self.status is None and self._completed_at is None):
            return
        self._busy_until = self._busy_until or now + BUSY_SECONDS_MAX
        if now >= self._busy_until:
            return
        if self._completed_at is not None:
            self._completed_at = self._progressed_at = now
        for child in self.children.values():
            if child.killed_at is not None and (child is busy or busy.role == "broker"):
                child.killed_at = max(child.killed_at, now + self.drain_seconds)

    def _handle_active(self, child: Child, now: float) -> None:
        """Keep waiting for a script. If it has left before the budget, and no other trains, that is no stall."""
        if not self.has_script or child.exit_wait is None:
            return
        child.exit_wait.active_at = now
        if child.has_left and self._empty_at is not None and self._is_saving(child, now):
            self._progressed_at = now

    def _exit_fault(self, child: Child, now: float) -> str:
        idle_seconds = max(self.drain_seconds, self.stall_seconds or math.inf) if child.has_left else self.drain_seconds
        return child.exit_wait.fault(now, idle_seconds, has_left=child.has_left) if child.exit_wait else ""

    def _is_saving(self, child: Child, now: float) -> bool:
        """Return whether a script is still at work after its learner has gone, as far as is known."""
        is_awaited = child.is_running and child.is_reachable and child.exit_wait is not None
        return self.has_script and is_awaited and not self._exit_fault(child, now)

    def _give_up_script(self, child: Child, fault: str) -> None:
        """Record that a script of a finished run had to be stopped, since its own files may be missing."""
        if fault and self.has_script and child.role == "worker" and self.status == "finished":
            child.failure = child.failure or f"{child.name} {fault}"

    def _extend_deadlines(self, seconds: float) -> None:
        """Extend all deadlines by the time that the launcher was suspended."""
        self._progressed_at += seconds
        if self._reconnect_deadline is not None:
            self._reconnect_deadline += seconds
        if self._completed_at is not None:
            self._completed_at += seconds
        for child in self.children.values():
            if child.killed_at is not None:
                child.killed_at += seconds
            if child.exit_wait is not None:
                child.exit_wait.delay(seconds)

    def _stall(self, now: float) -> str:
        """Return the failure message if the run has stalled, otherwise an empty string."""
        if self.has_script and self._completed_at is not None:
            return ""
        has_begun = self.rounds >= 0
        seconds = self.stall_seconds * (1.0 if has_begun else STARTUP_FRACTION)
        if not self._has_committed:  # the ranks of a resumed run load in turns too
            seconds += self.stall_seconds * STARTUP_FRACTION * (self.num_load_turns - 1)
        seconds = max(seconds, round(STALL_CYCLES * self._cycle_seconds, 0))
        if has_begun and any(child.is_running and not child.is_reachable for child in self.children.values()):
            seconds = max(seconds, self.unreachable_seconds)
        if not self.stall_seconds or now - self._progressed_at < seconds:
            return ""
        text = (
            f"no round was committed for {seconds:g} s" if has_begun else f"no worker started the run in {seconds:g} s"
        )
        if self._reconnect_deadline is not None:
            text += " after a host reconnected"
        return f"{text}; {self.last_warning}" if self.last_warning else text

    def _close(self, status: Outcome, text: str, now: float) -> None:
        if self.status is not None and not (self.status == "finished" and status == "failed"):
            return
        if self.status is None:
            self._stages = ["worker", "evaluator", "finalize", "outer", "relay", "broker"]
        self.status, self.text = status, text
        for child in self.children.values():
            if status == "failed" and child.killed_at is not None:
                child.killed_at = min(child.killed_at, now + FAILED_DRAIN_SECONDS)

    def _advance(self, now: float) -> list[Instruction]:
        """Begin the shutdown if the run has ended, and advance through its stages as far as possible."""
        if self.rounds < 0 and self.awaited_learner:  # there is no status before the first worker
            self._progressed_at = now
        situation = self._situation(now)
        if self.status is not None:  # a shutdown still needs the broker and the outer
            situation = Situation(vital_failure=situation.vital_failure)
        if (verdict := decide(situation)) is not None and not verdict.awaited:
            self.culprit = self.culprit or (verdict.culprit.name if verdict.culprit else "")
            self._close(verdict.status, verdict.text, now)
        instructions: list[Instruction] = []
        while self._stages:
            stage = self._stages[0]
            members = [child for child in self.children.values() if child.role == stage and child.is_running]
            if stage == "finalize" and self._is_finalizing_early:
                return instructions
            if not self._is_stage_begun:
                self._is_stage_begun = True
                instructions += [Finalize()] if stage == "finalize" else self._terminate(members, now)
            if any(child.is_reachable for child in members) or stage == "finalize":
                return instructions
            self._next_stage()
        if self.status is not None:
            self._has_ended = True
            instructions.append(End(self.status, self.text, has_lost_evaluator=self._has_lost_evaluator()))
        return instructions

    def _finalize_early(self) -> list[Instruction]:
        """Write a final model at once, since its scripts may work on for hours."""
        is_new = self._final_versions not in ((), self._early_versions)
        if not (self.has_script and is_new) or self.status is not None or self._is_finalizing_early:
            return []
        self._early_versions, self._is_finalizing_early = self._final_versions, True
        return [Finalize()]

    def _have_workers_ended(self) -> bool:
        """Return whether a worker has exited normally, and every other one has too or was given up."""
        workers = [child for child in self.children.values() if child.role == "worker" and not child.failure]
        workers = [child for child in workers if child.host != "removed" and child.has_started]
        return bool(workers) and all(child.is_done for child in workers)

    def _is_current(self, now: float) -> bool:
        """Return whether the known progress includes the last work of the workers, or the broker is silent.

        A script can reach the budget and exit between two status requests.
        """
        ended_at = max((child.ended_at for child in self.children.values() if child.role == "worker"), default=0.0)
        return self._asked_at is None or self._asked_at > ended_at or now - ended_at >= self.drain_seconds

    def _has_lost_evaluator(self) -> bool:
        """Return whether the evaluator was given up, or was still waiting for a restart when its stage began."""
        evaluators = (child for child in self.children.values() if child.role == "evaluator")
        return any(child.failure or child.restart_at is not None for child in evaluators)

    def _situation(self, now: float) -> Situation:
        """Describe the run for `decide`. A host that cannot be used counts like a worker that was given up."""
        lost = (one for one in self.children.values() if one.failure)
        vital = next((one for one in lost if one.role not in DISPENSABLE or one.has_script_error), None)
        workers = [child for child in self.children.values() if child.role == "worker" and child.host != "removed"]
        failed = [child for child in workers if child.failure or (child.is_absent and child.host == "unusable")]
        unseen = [child for child in workers if child.host == "unreachable" and not child.has_started]
        return Situation(
            finishing=self._finishing(now),
            vital_failure=None if vital is None else Failure(vital.name, vital.failure),
            worker_failure=_last_failure(failed) if failed and not self._expects_invited else None,
            is_only_worker=len(workers) <= 1,
            num_workers=len(workers) - len(failed) - len(unseen) + len(self._invited),
            num_required=self.num_required,
            site_failure=self._site_failure(workers, failed),
            missing_sites=self._sites_missing,
            key_flags=self.key_flags,
            has_script_ended=self.has_script and self._have_workers_ended() and self._is_current(now),
            stall=self._stall(now),
        )

    def _site_failure(self, workers: Sequence[Child], failed: Sequence[Child]) -> Failure | None:
        """Return the end of a needed site's last worker. Only a later status shows whether its key was revoked."""
        done = [child for child in workers if child.is_done and self.has_script and self._awaits_sites]
        ended = {child.name for child in (*failed, *done) if child.ended_at < (self._asked_at or 0.0)}
        for site in self._sites_needed if ended else ():
            own = [child for child in workers if self.site_of.get(child.name, child.name) == site]
            if own and all(child.name in ended for child in own):
                name, text = _last_failure(own)
                return Failure(name, f"site {site} has no worker left, and no other has its private data: {text}")
        return None

    def _finishing(self, now: float) -> Finishing | None:
        if self._completed_at is None:
            return None
        workers = [child for child in self.children.values() if child.role == "worker" and not child.is_absent]
        # Later restarts are not awaited: a script that always fails at its end would restart for ever.
        deadline = self._completed_at + self.drain_seconds
        is_saving = any(self._is_saving(one, now) and one.started_at <= deadline for one in workers)
        is_over = not self._invited and all(one.is_done or one.failure or _is_quarantined(one) for one in workers)
        return Finishing(
            seconds=now - self._completed_at,
            has_workers=is_saving or not is_over or (bool(self._sites_missing) and not self._is_current(now)),
            leave_seconds=math.inf if is_saving else self.drain_seconds,
            is_validating=self._is_validating and not is_over,  # the evaluator has its own stage
            validation_seconds=self.stall_seconds,
        )

    def _terminate(self, members: Sequence[Child], now: float) -> list[Instruction]:
        seconds = FAILED_DRAIN_SECONDS if self.status == "failed" else self.drain_seconds
        for child in members:
            child.killed_at = now + seconds
            self._give_up_script(child, self._exit_fault(child, now))
            if child.role == "evaluator" and self.status == "finished":  # validating a large model takes minutes
                child.killed_at = now + max(seconds, self.stall_seconds)
        return [Terminate(child.name) for child in members]

    def _handle_finalized(self, finalized: Finalized) -> None:
        if self._is_finalizing_early:  # after a fault, the shutdown tries again
            self._is_finalizing_early = False
        elif self._stages and self._stages[0] == "finalize":
            if finalized.fault and self.status == "finished":
                self.status, self.text = "failed", finalized.fault
            elif finalized.fault and self.status == "interrupted":
                self.text = f"{self.text}; {finalized.fault}"
            self._next_stage()

    def _next_stage(self) -> None:
        self._stages.pop(0)
        self._is_stage_begun = False

    def _is_stopping(self, child: Child) -> bool:
        """Return whether the child's shutdown stage has begun or passed."""
        return self.status is not None and (
            child.role not in self._stages or (self._stages[0] == child.role and self._is_stage_begun)
        )

    def _stop_at_once(self, text: str) -> list[Instruction]:
        self.text, self._has_ended = text, True
        kills: list[Instruction] = [Kill(child.name) for child in self.children.values() if child.is_running]
        return [*kills, End("interrupted", text, has_lost_evaluator=self._has_lost_evaluator())]


def _last_failure(failed: Sequence[Child]) -> Failure:
    last = max(failed, key=lambda child: child.ended_at)
    if last.failure or last.is_done:
        return Failure(last.name, last.failure or f"{last.name} ended before the first step")
    return Failure("", f"cannot use the host {last.name}: {last.host_error}")


def _is_quarantined(child: Child) -> bool:
    return not child.is_running and child.last_code == QuarantinedError.exit_code
