"""End a worker that hangs in a step, so that whatever started it can restart it.

Nothing can interrupt a call that waits for a dead device, so a second thread exits the process. It counts its own ticks
instead of reading a clock, which leaves out the time for which the process was suspended.
"""

import os
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Final

from isles.proto.errors import IslesError
from isles.proto.observability.logs import Logger

TICK_SECONDS: Final = 1.0
STEP_FACTOR: Final = 10
STEP_SECONDS_MIN: Final = 300.0
"""A step hangs after `STEP_FACTOR` times the longest one so far, and at least this long: a third of the time after
which `isles up` fails a run without rounds."""
WAIT_SECONDS_MIN: Final = 1800.0
"""The same minimum where long waits are normal: in the first step, for a batch, and for ranks that may be compiling."""
COMPILER_MODULES: Final = ("torch._dynamo.convert_frame", "torch._inductor.compile_fx")
"""One of these is on a thread's stack while `torch.compile` compiles a forward or a backward pass."""


@dataclass
class _Section:
    limit_seconds: float
    seconds: float = 0.0
    still_seconds: float = 0.0
    """Time for which the training thread has stood at `place`."""
    place: tuple[object, int] | None = None


class StepWatchdog:
    """Times the steps of the thread that creates it."""

    def __init__(self, learner: str, logger: Logger, *, has_ranks: bool = False) -> None:
        self._learner = learner
        self._logger = logger
        self._has_ranks = has_ranks
        self._thread_id = threading.get_ident()
        self._section: _Section | None = None
        self._longest_seconds = 0.0
        self._has_stepped = False

    @contextmanager
    def running(self) -> Iterator[None]:
        """Call `tick` in the background during the block."""
        done = threading.Event()

        def run() -> None:
            while not done.wait(TICK_SECONDS):
                self.tick()

        thread = threading.Thread(target=run, name="step-watchdog", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join(TICK_SECONDS)

    @contextmanager
    def watching(self, *, is_loading: bool = False) -> Iterator[None]:
        """Time one step, or the loading of its batches. Time outside such a block has no limit."""
        may_wait = is_loading or self._has_ranks or not self._has_stepped
        seconds_min = WAIT_SECONDS_MIN if may_wait else STEP_SECONDS_MIN
        section = self._section = _Section(max(seconds_min, STEP_FACTOR * self._longest_seconds))
        try:
            yield
        finally:
            self._section = None
        self._longest_seconds = max(self._longest_seconds, section.seconds)
        self._has_stepped |= not is_loading

    def tick(self) -> None:
        """Count `TICK_SECONDS`, and exit the process if the step is over its limit."""
        if (section := self._section) is None:
            return
        frames = sys._current_frames()  # noqa: SLF001 - documented, and the only way to see another thread's stack
        del frames[threading.get_ident()]  # a reference cycle would keep the step's tensors alive
        if any(map(_is_compiling, frames.values())):
            return
        frame = frames[self._thread_id]
        place = frame.f_code, frame.f_lasti
        section.seconds += TICK_SECONDS
        section.still_seconds = section.still_seconds + TICK_SECONDS if place == section.place else 0.0
        section.place = place
        # Nothing says how long a first step should take, so it may go on for as long as it moves.
        if (section.seconds if self._has_stepped else section.still_seconds) > section.limit_seconds:
            self._exit(round(section.seconds), frame)

    def _exit(self, seconds: int, frame: FrameType) -> None:
        text = (
            f"Worker {self._learner} has hung in a step for {seconds} s, and exits to be restarted. The event "
            "step.hung in its log shows where. If this recurs, check its device and its data loader."
        )
        try:
            stack = "".join(traceback.format_stack(frame))
            self._logger.error("step.hung", learner=self._learner, seconds=seconds, stack=stack, text=text)
            os.write(2, f"isles: {text}\n".encode())
        finally:
            os._exit(IslesError.exit_code)


def _is_compiling(top: FrameType) -> bool:
    return any(frame.f_globals.get("__name__") in COMPILER_MODULES for frame, _ in traceback.walk_stack(top))
