"""Chip failures, repairs and group reconfiguration in the event-driven goodput simulator. No I/O.

A non-elastic group pauses for a restart, which also covers any failures during the pause. An elastic group pauses more
briefly and continues without the failed chips. A repaired chip rejoins at the next pause, or forces one after
`return_wait_seconds`. Failures and repairs during a reconfiguration are handled in the same pause.
"""

from collections.abc import Callable

from isles.ops.planning.goodput.scenario import Scenario
from isles.ops.simulation.event_queue import Timeline


class Group:
    """A group of chips that calls `pause` when it stops training and `resume` when it continues."""

    def __init__(
        self,
        scenario: Scenario,
        timeline: Timeline,
        *,
        is_elastic: bool,
        pause: Callable[[], None],
        resume: Callable[[], None],
    ) -> None:
        self.num_away = 0
        """Failed chips that have not rejoined."""
        self._scenario = scenario
        self._timeline = timeline
        self._is_elastic = is_elastic
        self._pause = pause
        self._resume = resume
        self._is_forming = False
        self._num_waiting = 0
        """Chips among `num_away` that are repaired and waiting to rejoin."""
        self._num_formed = 0

    def fail(self) -> None:
        """Handle the failure of one chip."""
        self.num_away += 1
        if not self._is_forming:
            self._form(self._scenario.scale_down_seconds if self._is_elastic else self._scenario.restart_seconds)

    def take_back(self) -> None:
        """Handle the repair of one chip."""
        if self._is_forming or not self._is_elastic:
            self.num_away -= 1
            return
        self._num_waiting += 1
        if self._num_waiting == 1:
            until = self._timeline.now + self._scenario.return_wait_seconds
            self._timeline.plan(until, self._force_rejoin, self._num_formed)

    def _force_rejoin(self, num_formed: int) -> None:
        if num_formed == self._num_formed:
            self._form(self._scenario.scale_up_seconds)

    def _form(self, seconds: float) -> None:
        self._is_forming = True
        self._num_formed += 1
        self._pause()
        self.num_away -= self._num_waiting
        self._num_waiting = 0
        self._timeline.plan(self._timeline.now + seconds, self._formed)

    def _formed(self) -> None:
        self._is_forming = False
        self._resume()
