"""Lengthen a learner's steps to the pace that the broker gives its site. See `brokers.core.pacing` for the rule."""

import time
from collections.abc import Callable
from typing import Final

from isles.proto.messages import Pace
from isles.proto.observability.logs import Logger
from isles.proto.runtime.clock import Clock
from isles.workers.learner.comm.run_record import SLICE_SECONDS

CREDIT_STEPS: Final = 4.0
"""Lateness that later steps may make up for, in paced steps. Step times vary, and a sleep often lasts too long."""
PAUSE_SECONDS_MIN: Final = 1e-4
"""About the resolution of a sleep."""
NOTICE_SECONDS: Final = 1.0
"""Total wait after which the learner says why it waits. The first, unsteady step times can cause shorter ones."""


class Pacer:
    """Waits on the training thread. To the rest of the system, a paced learner is just a slower one.

    Args:
        read_pace: Returns the present pace, or None if there is no reason to wait.
        should_stop: Polled during a long wait.
        clock: Source of time.
        log: Receives the reason for the waits, once.
        sleep: Blocks for a number of seconds.
    """

    def __init__(
        self,
        read_pace: Callable[[], Pace | None],
        should_stop: Callable[[], bool],
        clock: Clock,
        log: Logger,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self.step_seconds = 0.0
        """The step time that the learner keeps to at present, or 0. Any thread may read it."""
        self._read_pace = read_pace
        self._should_stop = should_stop
        self._clock = clock
        self._log = log
        self._sleep = sleep
        self._credit_seconds = self._seconds_waited = 0.0

    def wait(self, seconds: float) -> None:
        """Wait for the rest of a step whose work took `seconds`."""
        begun, waited = self._clock.now(), 0.0
        while (pace := self._read_pace()) is not None:
            self.step_seconds = pace.step_seconds
            left = pace.step_seconds - seconds - self._credit_seconds - waited
            if left <= 0:
                self._credit_seconds = min(-left, CREDIT_STEPS * pace.step_seconds)
                return
            if waited >= SLICE_SECONDS and self._should_stop():
                break
            pause = max(PAUSE_SECONDS_MIN, min(left, SLICE_SECONDS))
            self._pause(pause, pace.site)
            waited = max(waited + pause, self._clock.now() - begun)  # an injected clock may stand still
        self.step_seconds = self._credit_seconds = 0.0

    def _pause(self, seconds: float, site: str) -> None:
        if self._seconds_waited < NOTICE_SECONDS <= self._seconds_waited + seconds:
            text = (
                f"This site waits between steps, so that the slower site {site} gets its share of the run. To train at "
                "full speed, start the broker or `isles up` with --max-site-slowdown 1."
            )
            self._log.info("site.paced", site=site, text=text)
        self._seconds_waited += seconds
        self._sleep(seconds)
