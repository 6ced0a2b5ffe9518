"""Decide when a learner captures a checkpoint. `workers.learner.checkpoint` writes it."""

from collections.abc import Callable
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.runtime.clock import Clock
from isles.workers.learner.checkpoint import Checkpoint, CheckpointWriter, SavedCounters
from isles.workers.learner.session.options import Options

TIME_FRACTION_MAX: Final = 0.01
"""Largest fraction of time spent capturing checkpoints. Large models checkpoint less often than configured."""
DEFAULT_SECONDS: Final = 10.0
"""Shortest interval, unless the user sets one."""
BYTES_PER_SECOND_MAX: Final = 3e6
"""Mean rate of the checkpoints that may wait: 260 GB a day. A common SSD of 1 TB is rated for six years of that."""
FIRST_SECONDS_MAX: Final = 120.0
"""Longest wait for that rate after a start. It then doubles, so that short-lived workers have checkpoints too."""


def checkpoint_seconds(options: Options) -> float:
    return DEFAULT_SECONDS if options.checkpoint_seconds is None else options.checkpoint_seconds


class CheckpointSchedule:
    """Captures checkpoints at an interval that grows with their cost. Use it only on the training thread.

    Args:
        writer: Writes them. With None, no checkpoint is ever captured.
        capture: Copies the learner's state, or returns None if it cannot yet. Its argument says whether the checkpoint
            is the last one, for which it must wait instead.
        seconds: Minimum time between checkpoints.
        clock: Source of time.
        may_wait: Whether a checkpoint may now wait for BYTES_PER_SECOND_MAX, because the run has the learner's work.
        counters: Returns what is written in the meantime, or None if no work was sent since the last call.
    """

    def __init__(
        self,
        writer: CheckpointWriter | None,
        capture: Callable[[bool], Checkpoint | None],
        seconds: float,
        clock: Clock,
        may_wait: Callable[[], bool],
        counters: Callable[[], SavedCounters | None],
    ) -> None:
        self._writer = writer
        self._capture = capture
        self._seconds = seconds
        self._clock = clock
        self._may_wait = may_wait
        self._counters = counters
        self._due_at = self._written_at = self._started_at = 0.0
        self._num_bytes = 0
        """Size of the last capture; 0 before the first."""
        self._is_capturing = False
        """Whether a capture must be repeated. The learner holds its contributions back until then."""
        self.has_unsaved_steps = False

    @property
    def error(self) -> str:
        """Why the last write failed; empty if it did not."""
        return "" if self._writer is None else self._writer.error

    def start(self) -> None:
        """Begin the first interval."""
        self._written_at = self._started_at = self._clock.now()
        self._due_at = self._written_at + self._seconds

    def write_if_due(self) -> None:
        """Start a write if the interval has passed and the previous one is done. Raises what `write` raises."""
        if self._writer is None or self._clock.now() < self._due_at or self._writer.is_busy:
            return
        if self._is_capturing or not self._is_early():
            self.write(is_trial=not self._num_bytes)
            return
        self._due_at = self._clock.now() + self._seconds
        if (counters := self._counters()) is not None:
            self._writer.start_counters(counters)

    def _is_early(self) -> bool:
        seconds_max = max(FIRST_SECONDS_MAX, self._written_at - self._started_at)
        seconds = min(self._num_bytes / BYTES_PER_SECOND_MAX, seconds_max)
        return self._clock.now() < self._written_at + seconds and self._may_wait()

    def try_write(self) -> bool:
        """Start a write unless that means waiting. Return False to ask for another call. For use in a drain."""
        try:
            return self._writer is None or (not self._writer.is_busy and self.write())
        except ConfigError:  # `write_last` reports it
            return True

    def write_last(self) -> ConfigError | None:
        """Start a write after the previous one. Return the error for unstorable state, which must not stop a drain."""
        self.wait()
        try:
            self.write(is_last=True)
        except ConfigError as error:
            return error
        return None

    def write(self, *, is_last: bool = False, is_trial: bool = False) -> bool:
        """Capture a checkpoint, and return whether its write began. Raises ConfigError for unstorable state.

        A trial finds that error and the size early. It is written only if the rate allows that, or ranks have begun.
        """
        begun, self._is_capturing = self._clock.now(), True
        if self._writer is None or self._writer.is_busy or (checkpoint := self._capture(is_last)) is None:
            return False
        ended, self._is_capturing = self._clock.now(), False
        self._num_bytes = self._writer.num_bytes(checkpoint)
        if is_trial and self._is_early() and not checkpoint.shard_files:
            return False
        self._written_at, self._due_at = ended, ended + max(self._seconds, (ended - begun) / TIME_FRACTION_MAX)
        self.has_unsaved_steps = False
        self._writer.start(checkpoint)
        return True

    def wait(self) -> None:
        """Wait for the write in progress, if any."""
        if self._writer is not None:
            self._writer.wait()
