"""Decide when a learner captures a checkpoint. `workers.checkpoint` writes it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.runtime.clock import Clock
from isles.workers.learner.checkpoint import Checkpoint, CheckpointWriter

TIME_FRACTION_MAX: Final = 0.01
"""Largest fraction of time spent capturing checkpoints. Large models checkpoint less often than configured."""


class CheckpointSchedule:
    """Captures checkpoints at an interval that grows with their cost. Use it only on the training thread.

    Args:
        writer: Writes them. With None, no checkpoint is ever captured.
        capture: Copies the learner's state, or returns None if it cannot yet. Its argument says whether the checkpoint
            is the last one, for which it must wait instead.
        seconds: Minimum time between checkpoints.
        clock: Source of time.
    """

    def __init__(
        self,
        writer: CheckpointWriter | None,
        capture: Callable[[bool], Checkpoint | None],
        seconds: float,
        clock: Clock,
    ) -> None:
        self._writer = writer
        self._capture = capture
        self._seconds = seconds
        self._clock = clock
        self._due_at = 0.0
        self.has_unsaved_steps = False

    @property
    def error(self) -> str:
        """Why the last write failed; empty if it did not."""
        return "" if self._writer is None else self._writer.error

    def start(self) -> None:
        """Begin the first interval."""
        self._due_at = self._clock.now() + self._seconds

    def write_if_due(self) -> None:
        """Start a write if the interval has passed and the previous one is done. Raises what `write` raises."""
        if self._writer is not None and self._clock.now() >= self._due_at and not self._writer.is_busy:
            self.write()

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

    def write(self, *, is_last: bool = False) -> bool:
        """Capture a checkpoint, and return whether its write began. Raises ConfigError for unstorable state."""
        begun = self._clock.now()
        if self._writer is None or (checkpoint := self._capture(is_last)) is None:
            return False
        ended = self._clock.now()
        self._due_at = ended + max(self._seconds, (ended - begun) / TIME_FRACTION_MAX)
        self.has_unsaved_steps = False
        self._writer.start(checkpoint)
        return True

    def wait(self) -> None:
        """Wait for the write in progress, if any."""
        if self._writer is not None:
            self._writer.wait()
