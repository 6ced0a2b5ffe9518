"""Count how often a process fails with the same error without making progress. Performs no I/O."""

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from isles.proto.errors import UnreachableError

REPEATS_MAX: Final = 3
"""Occurrences of one error after which a restart is not expected to help."""
RECOVERY_STEPS: Final = 200
"""Steps after a NaN alert in which contributions are no progress: a restarted worker sends some before it notices."""
KILL_SIGNALS: Final = (1, 2, 9, 15)
"""SIGHUP, SIGINT, SIGKILL and SIGTERM come from outside. Other signals, such as SIGSEGV, are errors of the process."""
UNCOUNTED_CODES: Final = frozenset(
    {0, UnreachableError.exit_code, *(code for number in KILL_SIGNALS for code in (-number, 128 + number))}
)
"""Normal exits, lost links and kills. A shell reports a signal as 128 plus its number."""
VARYING_PARTS: Final = re.compile(r"^rank \d+: |0x[0-9a-f]+|\d+")
"""Parts of a message that differ between two occurrences of one error: the rank, addresses, times and process IDs."""


@dataclass(slots=True)
class RepeatedErrors:
    """The errors of one child since its last progress."""

    _counts: Counter[tuple[int, str]] = field(default_factory=Counter)
    _work: float = 0.0
    _work_max: float = 0.0
    _steps: int = 0
    _recovery_steps_left: int = 0

    def add(self, code: int, message: str, *, had_link: bool = False) -> int:
        """Record an exit, and return how often it has occurred without progress; 0 if it does not count.

        `had_link` means that the way to the broker is known to have been open, so something else was unreachable.
        """
        if code in UNCOUNTED_CODES and not (had_link and code == UnreachableError.exit_code):
            return 0
        error = code, VARYING_PARTS.sub("", message)
        self._counts[error] += 1
        return self._counts[error]

    def observe_steps(self, steps: int, *, is_not_finite: bool) -> None:
        """Record a worker's step count, which a restart may lower, and whether it keeps computing NaN."""
        num_taken, self._steps = max(0, steps - self._steps), steps or self._steps
        self._recovery_steps_left = RECOVERY_STEPS if is_not_finite else max(0, self._recovery_steps_left - num_taken)

    def observe(self, work: float, *, has_new_round: bool) -> None:
        """Record a number that grows with the child's work, and forget the errors if it shows progress.

        The number may fall, as when a clock is set back. Growth below its peak then counts only if a round was
        committed since the child started.
        """
        has_grown = work > self._work_max or (has_new_round and work > self._work > 0)
        if has_grown and not self._recovery_steps_left:
            self._counts.clear()
        self._work, self._work_max = work, max(work, self._work_max)
