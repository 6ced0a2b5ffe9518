"""Learner model of the event-driven goodput simulator. No I/O.

It models the timing of pauses, submissions and new versions at step boundaries, but no computation. Submission rules
follow `isles.workers.learner.sync.state_machine`.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from isles.ops.planning.goodput.chip_group import Group
from isles.ops.planning.goodput.scenario import Scenario
from isles.ops.simulation.event_queue import Timeline
from isles.workers.learner.sync.fragment_state import first_clock

BOUNDARY_TOLERANCE: Final = 1e-6
"""Tolerance for rounding errors at step boundaries, as a fraction of a step."""


@dataclass
class FragmentSyncState:
    """The sync state of one fragment, counted in the learner's step boundaries."""

    fragment: int
    last: int
    """Boundary of the last contribution."""
    ready: int = 0
    """Earliest boundary for the next contribution."""
    version: int = 0
    requested_version: int | None = None
    """Version of the open round, if the learner received a sync request for it."""
    request_boundary: int = 0
    is_open: bool = False
    """Whether a contribution is awaiting its outcome."""
    is_accepted: bool = False
    """Whether that contribution is stored and would survive a learner crash."""
    taken: float = 0.0
    """Trained seconds at the last contribution."""
    accepted: float = 0.0
    """Trained seconds covered by stored contributions."""
    num_planned: int = 0


@dataclass
class TimeTotals:
    """A learner's cumulative times, in seconds."""

    trained: float = 0.0
    missing: float = 0.0
    """Training time multiplied by the number of missing chips."""
    lost: float = 0.0
    updated_at: float = 0.0


class Learner:
    """A simulated learner, which calls `submit(learner, fragment, incarnation)` for each contribution."""

    def __init__(
        self,
        number: int,
        scenario: Scenario,
        timeline: Timeline,
        *,
        step_seconds: float,
        is_elastic: bool,
        submit: Callable[[Learner, int, int], None],
        lease_ends: Callable[[Learner], None],
        on_change: Callable[[], None],
    ) -> None:
        self.number = number
        self.totals = TimeTotals()
        self.group = Group(
            scenario,
            timeline,
            is_elastic=is_elastic,
            pause=lambda: self.pause("forms"),
            resume=lambda: self.resume("forms"),
        )
        self.is_live = True
        """Whether the learner's lease is valid, so that rounds expect it."""
        self.incarnation = 0
        self._scenario = scenario
        self._timeline = timeline
        self._step = step_seconds
        self._is_elastic = is_elastic
        self._submit = submit
        self._lease_ends = lease_ends
        self._on_change = on_change
        self._reasons: list[str] = []
        self._num_pauses = 0
        self._checkpoint = 0.0
        self._is_synchronised = False
        interval, count = scenario.interval_steps, scenario.num_fragments
        self.fragments = [FragmentSyncState(n, last=-first_clock(n, count, interval)) for n in range(count)]

    # -------------------------------------------------------------------------------------------------------- time

    @property
    def is_paused(self) -> bool:
        return bool(self._reasons)

    def update_totals(self) -> None:
        """Update the time totals to the current time."""
        seconds = self._timeline.now - self.totals.updated_at
        self.totals.updated_at = self._timeline.now
        if not self._reasons:
            self.totals.trained += seconds
            if self._is_elastic:
                self.totals.missing += seconds * self.group.num_away

    def fail_chip(self) -> None:
        self.update_totals()
        self.group.fail()

    def take_back_chip(self) -> None:
        self.update_totals()
        self.group.take_back()

    def pause(self, reason: str) -> None:
        """Pause training until this reason and all others are cleared."""
        self.update_totals()
        self._reasons.append(reason)
        if len(self._reasons) == 1:
            self._num_pauses += 1
            lease = self._scenario.learner_lease_seconds
            self._timeline.plan(self._timeline.now + lease, self._expire, self._num_pauses)
            self._on_change()

    def resume(self, reason: str) -> None:
        """Clear one pause reason and resume training if none remains."""
        self.update_totals()
        self._reasons.remove(reason)
        if self._reasons:
            return
        self.is_live = True
        self._on_change()
        for state in self.fragments:
            self._plan(state)

    def _expire(self, num_paused: int) -> None:
        if self._reasons and num_paused == self._num_pauses:
            self.is_live = False
            self._lease_ends(self)

    # ------------------------------------------------------------------------------------------ crashes and checkpoints

    def die(self) -> None:
        """Crash and lose the work that is neither stored nor checkpointed, averaged over fragments."""
        self.pause("dead")
        self.incarnation += 1
        trained = self.totals.trained
        held = [max(state.accepted, self._checkpoint) for state in self.fragments]
        self.totals.lost += sum(trained - one for one in held) / len(held)
        for state in self.fragments:
            state.is_open = state.is_open and state.is_accepted

    def take_checkpoint(self) -> None:
        """Record the progress that a restart would restore."""
        self.update_totals()
        self._checkpoint = self.totals.trained

    # ------------------------------------------------------------------------------------------------------- submission

    def begin(self) -> None:
        """Schedule the first contributions. Not called for a group that trains without synchronising."""
        self._is_synchronised = True
        for state in self.fragments:
            self._plan(state)

    def handle_sync_request(self, fragment: int, version: int) -> None:
        """Handle a sync request by submitting any new work at the next boundary."""
        state = self.fragments[fragment]
        if version < state.version:
            return
        state.requested_version, state.request_boundary = version, self._next_boundary()
        self._plan(state)

    def handle_accepted(self, fragment: int) -> None:
        """Record that the broker stored the contribution."""
        state = self.fragments[fragment]
        state.is_accepted, state.accepted = True, state.taken

    def handle_version(self, fragment: int, version: int, *, has_own: bool) -> None:
        """Apply a version at the next boundary. With `has_own`, it also completes the open contribution."""
        state = self.fragments[fragment]
        state.version = version
        if state.requested_version is not None and state.requested_version < version:
            state.requested_version = None
        if has_own:
            state.is_open = state.is_accepted = False
            state.ready = max(self._next_boundary(), state.last + 1)
        self._plan(state)

    def _next_boundary(self) -> int:
        self.update_totals()
        return math.ceil(self.totals.trained / self._step - BOUNDARY_TOLERANCE)

    def _plan(self, state: FragmentSyncState) -> None:
        """Schedule the next contribution, cancelling any earlier schedule."""
        state.num_planned += 1
        if self._reasons or state.is_open or not self._is_synchronised:
            return
        boundary = state.last + self._scenario.interval_steps
        if state.requested_version is not None:
            boundary = min(boundary, state.request_boundary)
        boundary = max(boundary, state.ready, state.last + 1)
        self.update_totals()
        wait = max(0.0, boundary * self._step - self.totals.trained)
        self._timeline.plan(self._timeline.now + wait, self._contribute, state, boundary, state.num_planned)

    def _contribute(self, state: FragmentSyncState, boundary: int, num_planned: int) -> None:
        if num_planned != state.num_planned or self._reasons:
            return
        self.update_totals()
        state.last, state.taken = boundary, self.totals.trained
        state.is_open, state.is_accepted, state.requested_version = True, False, None
        self._submit(self, state.fragment, self.incarnation)


@dataclass
class Uptime:
    """Tracks the time during which at least one learner trains."""

    num_learners: int
    num_paused: int = 0
    paused_seconds: float = 0.0
    since: float = field(default=0.0)

    def count(self, now: float, num_paused: int) -> None:
        """Record the number of learners that are paused from `now` on."""
        if self.num_paused == self.num_learners:
            self.paused_seconds += now - self.since
        self.num_paused, self.since = num_paused, now
