"""Broker and outer model of the event-driven goodput simulator. No I/O.

It uses the real outer's functions for the quorum, grace window and moving averages.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import median

from isles.ops.planning.goodput.learner import Learner
from isles.ops.planning.goodput.scenario import Scenario
from isles.ops.simulation.event_queue import Timeline
from isles.outer.rounds.grace_window import grace_seconds, updated
from isles.outer.rounds.quorum import has_everyone, has_quorum
from isles.proto.messages import Averages


@dataclass(frozen=True, slots=True)
class Merged:
    """One committed round."""

    fragment: int
    num_participants: int
    merge_seconds: float
    """Time from submission to commit, averaged over the participants."""


@dataclass
class Fragment:
    """The round of one fragment."""

    fragment: int
    version: int = 0
    pending: dict[int, float] = field(default_factory=dict)
    """Submission time by learner."""
    averages: Averages = field(default_factory=Averages)
    opened_at: float | None = None
    quorum_at: float | None = None
    grace: float = 0.0
    is_merging: bool = False
    is_sync_requested: bool = False
    sync_seconds: float | None = None
    num_begun: int = 0
    """Generation counter that invalidates the timers of earlier rounds."""

    def begin(self) -> None:
        """Reset the round, keeping pending contributions."""
        self.opened_at = self.quorum_at = None
        self.is_merging = False
        self.num_begun += 1


class Outer:
    """Simulates the store and the rounds of all fragments."""

    def __init__(
        self,
        scenario: Scenario,
        timeline: Timeline,
        learners: Sequence[Learner],
        steps: Sequence[float],
        note: Callable[[Merged], None],
    ) -> None:
        self._scenario = scenario
        self._sync = scenario.sync
        self._timeline = timeline
        self._learners = learners
        self._steps = steps
        self._note = note
        self._num_away = 0
        """Number of current broker and outer outages."""
        self._is_broker_away = False
        self._held: list[tuple[Callable[..., None], tuple[object, ...]]] = []
        """Calls deferred until the broker recovers."""
        self._fragments = [Fragment(n) for n in range(scenario.num_fragments)]

    # ---------------------------------------------------------------------------------------------------- contributions

    def expect(self, learner: Learner, fragment: int, incarnation: int) -> None:
        """Schedule a contribution to arrive after the transfer time."""
        now = self._timeline.now
        self._timeline.plan(now + self._scenario.transfer_seconds, self._arrive, learner, fragment, incarnation, now)

    def _arrive(self, learner: Learner, fragment: int, incarnation: int, submitted_at: float) -> None:
        if self._is_broker_away:
            self._held.append((self._arrive, (learner, fragment, incarnation, submitted_at)))
            return
        if incarnation != learner.incarnation:
            return
        round_ = self._fragments[fragment]
        round_.pending[learner.number] = submitted_at
        learner.handle_accepted(fragment)
        if self._scenario.sync_requests and not round_.is_sync_requested:
            round_.is_sync_requested = True
            heard_at = self._timeline.now + self._scenario.message_seconds
            for other in self._learners:
                if other is not learner:
                    self._timeline.plan(heard_at, other.handle_sync_request, fragment, round_.version)
        self._advance(round_)

    def advance_all(self, _: object = None) -> None:
        """Re-evaluate all rounds after a lease expires or an outage ends."""
        for fragment in self._fragments:
            self._advance(fragment)

    # ------------------------------------------------------------------------------------------------------- outages

    def start_outage(self, *, is_broker: bool) -> None:
        """Start an outage of the broker or active outer, which resets all rounds."""
        self._num_away += 1
        self._is_broker_away = self._is_broker_away or is_broker
        for fragment in self._fragments:
            fragment.begin()

    def end_outage(self, *, is_broker: bool) -> None:
        """End an outage. A recovered broker delivers all deferred messages."""
        self._num_away -= 1
        if is_broker:
            self._is_broker_away = False
            held, self._held = self._held, []
            for call, arguments in held:
                call(*arguments)
        self.advance_all()

    # -------------------------------------------------------------------------------------------------------- rounds

    def _advance(self, fragment: Fragment) -> None:
        """Advance a round, making decisions in the same order as `isles.outer.rounds.state_machine`."""
        now = self._timeline.now
        if self._num_away or fragment.is_merging or not fragment.pending:
            return
        live = frozenset(str(one.number) for one in self._learners if one.is_live)
        contributors = {str(number) for number in fragment.pending}
        if fragment.opened_at is None:
            fragment.opened_at = now
        if fragment.quorum_at is None and has_quorum(contributors, live, self._sync.quorum):
            self._start_grace(fragment, now)
        if fragment.quorum_at is None:
            return
        if has_everyone(contributors, live) or now >= fragment.quorum_at + fragment.grace:
            fragment.is_merging = True
            done_at = now + self._scenario.sync_seconds
            self._timeline.plan(done_at, self._commit, fragment, fragment.num_begun, dict(fragment.pending))

    def _start_grace(self, fragment: Fragment, now: float) -> None:
        assert fragment.opened_at is not None
        fragment.quorum_at = now
        fragment.averages = updated(
            fragment.averages,
            step_seconds=median(self._steps),
            quorum_seconds=now - fragment.opened_at,
            sync_seconds=fragment.sync_seconds,
        )
        fragment.grace = grace_seconds(fragment.averages, self._sync)
        self._timeline.plan(now + fragment.grace, self._end_grace, fragment, fragment.num_begun)

    def _end_grace(self, fragment: Fragment, num_begun: int) -> None:
        if num_begun == fragment.num_begun:
            self._advance(fragment)

    def _commit(self, fragment: Fragment, num_begun: int, merged: dict[int, float]) -> None:
        if num_begun != fragment.num_begun:
            return
        now = self._timeline.now
        fragment.version += 1
        fragment.is_sync_requested = False
        fragment.sync_seconds = self._scenario.sync_seconds
        for number in merged:
            del fragment.pending[number]
        ages = [now - submitted_at for submitted_at in merged.values()]
        self._note(Merged(fragment.fragment, len(merged), sum(ages) / len(ages)))
        seen_at = now + self._scenario.message_seconds + self._scenario.transfer_seconds
        self._timeline.plan(seen_at, self._publish, fragment.fragment, fragment.version, frozenset(merged))
        fragment.begin()
        self._advance(fragment)

    def _publish(self, fragment: int, version: int, merged: frozenset[int]) -> None:
        if self._is_broker_away:
            self._held.append((self._publish, (fragment, version, merged)))
            return
        for learner in self._learners:
            learner.handle_version(fragment, version, has_own=learner.number in merged)
