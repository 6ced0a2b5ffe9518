"""One supervised process, and the rules for restarting it or giving it up. Performs no I/O.

A child that dies restarts immediately, then with a backoff of 1, 2, 4 .. 30 s. Ten seconds of uptime reset the backoff.
A child is given up after running out of memory, a fault of its script, repeated refusals or a crash loop; a worker or
the evaluator also after repeating an error without progress.
"""

from dataclasses import dataclass, field
from typing import Final, Literal

from isles.ops.exit_codes import HOPELESS_CODES, WAIT_CODES
from isles.ops.processes.crash_record import CrashRecord
from isles.ops.processes.exit_wait import ExitWait
from isles.ops.processes.repeated_errors import REPEATS_MAX, UNCOUNTED_CODES, RepeatedErrors
from isles.proto.errors import (
    ManifestError,
    ManifestMismatchError,
    OutOfMemoryError,
    SameBatchesError,
    ScriptError,
    SplitError,
)

HEALTHY_SECONDS: Final = 10.0
"""Uptime after which a child restarts without delay."""
BACKOFF_SECONDS: Final = (0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 30.0)
"""Delay before the n-th restart in a row."""
CRASHES_MAX: Final = 8
"""Consecutive crashes without ten seconds of uptime after which a child is given up: about a minute of retries."""
REFUSALS_MAX: Final = 3
"""Consecutive refusals after which a child is given up. Above 1 because an exiting broker may still hold its lock."""
REFUSAL_MEMORY_SECONDS: Final = 60.0
"""Uptime after which the count of consecutive refusals resets."""

COPY_ERRORS: Final = (ManifestMismatchError.__name__, SameBatchesError.__name__, SplitError.__name__)
"""Errors of a script whose copies cannot share a run, as after a split without a seed."""
REFUSED_FOR: Final = {
    ManifestError.__name__: "has a model that the run cannot follow",
    ScriptError.__name__: "has a script that the run cannot follow",
}
"""The errors with which a learner's checks refuse a script."""

Role = Literal["broker", "relay", "outer", "evaluator", "worker"]
HostState = Literal["added", "preparing", "connected", "unreachable", "unusable", "removed"]
"""`unusable` means that the user must change something."""

DISPENSABLE: Final = ("worker", "evaluator")
"""Roles whose members may be given up without failing the run."""


@dataclass(slots=True)
class Child:
    """State and restart history of one child process."""

    name: str
    role: Role
    is_running: bool = False
    is_done: bool = False
    """The child exited normally and needs no restart."""
    exit_wait: ExitWait | None = None
    """Set while the child's learner was in the run and no longer is."""
    has_left: bool = False
    """The present process has left the run by itself, unlike one whose lease has expired."""
    started_at: float = 0.0
    ended_at: float = 0.0
    restart_at: float | None = None
    num_restarts: int = 0
    num_crashes: int = 0
    """Consecutive crashes since the last healthy period."""
    num_refusals: int = 0
    errors: RepeatedErrors = field(default_factory=RepeatedErrors)
    crash: CrashRecord = field(default_factory=CrashRecord)
    is_progress_known: bool = False
    """`errors` is told of this child's progress, as it always is for a worker or the evaluator."""
    rounds_at_start: int = -1
    failure: str = ""
    """Why the child was given up, as a phrase that starts with its name; empty if it was not."""
    has_script_error: bool = False
    """It was given up for a fault of its script. The other workers run that too, but may never meet the error."""
    last_code: int | None = None
    last_error: str = ""
    killed_at: float | None = None
    """Deadline at which the child is killed if still running."""
    host: HostState | None = None
    """The state of a remote worker's host; None for a local process."""
    host_error: str = ""
    has_started: bool = False
    was_cut_off: bool = False
    """Its host has been out of reach since it last started."""

    @property
    def is_reachable(self) -> bool:
        """Whether it can be started and signalled."""
        return self.host in (None, "connected") or (self.host == "removed" and self.is_running)

    @property
    def is_absent(self) -> bool:
        """Whether it is not running, and cannot start until its host is connected."""
        return not self.is_running and not self.is_reachable

    def plan_restart(
        self,
        code: int,
        message: str,
        now: float,
        *,
        kind: str = "",
        refusals_max: int = REFUSALS_MAX,
        had_link: bool = False,
        may_pass: bool = False,
    ) -> None:
        """Set `restart_at` after an exit with this code and error message, or `failure` if a restart would not help.

        `kind` is the class of the error.
        `had_link` means that the broker was within reach, so that it was something else if the process found no peer.
        With `may_pass`, the cause lies elsewhere, so the child is restarted however often this happens.
        """
        may_pass |= code in WAIT_CODES
        self._count_death(code, may_pass=may_pass)
        is_counted = (self.role in DISPENSABLE or self.is_progress_known) and not may_pass
        had_link |= self.host == "connected" and not self.was_cut_off
        num_repeats = self.errors.add(code, message, had_link=had_link) if is_counted else 0
        if self.fail_if_refused(kind):
            return
        if code == OutOfMemoryError.exit_code:
            reason = "ran out of memory"
        elif self.num_refusals >= refusals_max:
            reason = f"cannot run (exit code {code}{f', {refusals_max} times' if refusals_max > 1 else ''})"
        elif num_repeats >= REPEATS_MAX:
            reason = f"failed {REPEATS_MAX} times with the same error and no progress ({describe_exit(code)})"
        elif self.num_crashes >= CRASHES_MAX:
            reason = f"died {CRASHES_MAX} times in a row, each within {HEALTHY_SECONDS:g} s ({describe_exit(code)})"
        else:
            self.restart_at = now + BACKOFF_SECONDS[min(self.num_crashes, len(BACKOFF_SECONDS)) - 1]
            return
        self.failure = f"{self.name} {reason}"

    def record_crash(self, code: int, message: str) -> None:
        """Record the exit at `ended_at`, unless it was a normal one."""
        if code:
            text = f"{self.name} died ({describe_exit(code)})" + (f": {message}" if message else "")
            is_error = code not in UNCOUNTED_CODES | WAIT_CODES
            self.crash.add(text, self.ended_at, self.ended_at - self.started_at, is_error=is_error)

    def observe_work(self, work: float, now: float) -> None:
        """Forget the last crash if this number, which grows with the child's work, shows that it has recovered."""
        self.crash.observe(work, now - self.started_at if self.is_running else 0.0)

    def fail_if_refused(self, kind: str) -> bool:
        """Give the child up if an error of this class is a refusal of its script, and return whether it is."""
        is_bad_copy = kind in COPY_ERRORS and self.rounds_at_start <= 0  # a latecomer must not end a healthy run
        if reason := "cannot share the run" if is_bad_copy else REFUSED_FOR.get(kind):
            self.has_script_error, self.failure = True, f"{self.name} {reason}"
        return bool(reason)

    def _count_death(self, code: int, *, may_pass: bool) -> None:
        lifetime = self.ended_at - self.started_at
        self.num_crashes = 1 if lifetime >= HEALTHY_SECONDS else self.num_crashes + 1
        if may_pass:
            self.num_crashes = min(self.num_crashes, CRASHES_MAX - 1)
        if may_pass or code not in HOPELESS_CODES:
            self.num_refusals = 0
        else:
            self.num_refusals = 1 if lifetime >= REFUSAL_MEMORY_SECONDS else self.num_refusals + 1


def describe_exit(code: int) -> str:
    """Format an exit code: `exit code 3`, `signal 9`."""
    return f"signal {-code}" if code < 0 else f"exit code {code}"
