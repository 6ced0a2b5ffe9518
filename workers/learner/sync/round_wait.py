"""Time a learner's rounds, and decide how long it waits for one. Pure.

`isles.proto.rules.lead` has the allowed lead.
"""

import math
import statistics
from collections.abc import Sequence
from typing import Final

from isles.proto.rules.lead import WHITENED_ROUND_FACTOR
from isles.proto.rules.work_meter import WorkMeter
from isles.proto.run.ids import ContributionId
from isles.workers.learner.sync.fragment_state import FragmentSyncState

WAIT_ROUNDS: Final = 4.0
"""A wait lasts at most this many times the slowest fragment's round, plus SLACK_SECONDS."""
SLACK_SECONDS: Final = 10.0
"""Covers what no earlier round predicts, such as a checkpoint of the outer or a lost notification."""
FIRST_WAIT_SECONDS: Final = 60.0
"""The bound until a round has been measured. The outer loads its state and compiles in the first one."""


class RoundWait:
    """The part of `SyncStateMachine` that keeps a learner within its allowed lead."""

    def __init__(self, num_fragments: int) -> None:
        self.lead_steps = 0
        """Steps that may follow an open contribution; 0 for no limit."""
        self.waits_first = False
        """Whether those steps follow the versions instead."""
        self.until: float | None = None
        """The time at which the present wait runs out, or None if the learner does not wait. Infinite in an outage."""
        self._rounds = WorkMeter([1] * num_fragments)
        self._overlapped = WorkMeter([1] * num_fragments)
        self._whitened: set[int] = set()
        """The fragments whose last version was whitened while the learner waited first."""
        self._taken_at: dict[int, float] = {}
        self._awaited: ContributionId | None = None
        self._given_up: tuple[int, int | None] | None = None
        """The fragment whose wait ran out, and the version that it held. No wait follows until it has a newer one."""

    @property
    def round_seconds(self) -> float:
        """Typical time from taking a delta to applying its version; 0 if unmeasured. Any thread may read this."""
        return statistics.median(self._rounds.medians().values() or [0.0])

    @property
    def overlapped_seconds(self) -> float:
        """The slowest fragment's round, less the whitening that waiting first allows. Any thread may read this."""
        return max(self._overlapped.medians().values(), default=0.0)

    @property
    def waits_to_whiten(self) -> bool:
        """Whether the learner has waited first for a whitened version that it holds. Any thread may read this."""
        return bool(self._whitened)

    @property
    def bound_seconds(self) -> float:
        """The longest wait for one contribution."""
        measured = self._rounds.medians().values()
        return WAIT_ROUNDS * max(measured) + SLACK_SECONDS if measured else FIRST_WAIT_SECONDS

    def limit(self, lead_steps: int, *, waits_first: bool = False) -> None:
        """Set the allowed lead. It is 0 while no round can come, and rounds that span such a time are not measured."""
        if lead_steps and not self.lead_steps:  # a learner that never has a lead still measures its rounds
            self._taken_at.clear()
        self.lead_steps, self.waits_first = lead_steps, waits_first

    def begin_round(self, fragment: int, now: float) -> None:
        self._taken_at[fragment] = now

    def end_round(self, fragment: int, now: float, *, is_whitened: bool = False) -> None:
        if (taken_at := self._taken_at.pop(fragment, None)) is not None and fragment < len(self._rounds.sizes):
            self._rounds.add(fragment, now - taken_at)
            self._whitened = (
                self._whitened | {fragment} if is_whitened and self.waits_first else self._whitened - {fragment}
            )
            self._overlapped.add(fragment, (now - taken_at) / (WHITENED_ROUND_FACTOR if self._whitened else 1))

    def is_limited(self, states: Sequence[FragmentSyncState]) -> bool:
        """Return whether an open contribution can make the learner wait."""
        return bool(self.lead_steps) and not self._has_given_up(states)

    def steps_left(self, states: Sequence[FragmentSyncState], num_steps: int) -> float:
        """Return the steps that the learner may take before it waits, which is infinite if nothing limits them."""
        if not self.is_limited(states):
            return math.inf
        oldest = min((state.open.taken_at for state in states if state.open), default=math.inf)
        return oldest + (0 if self.waits_first else self.lead_steps) - num_steps

    def wait(self, states: Sequence[FragmentSyncState], now: float) -> None:
        """Begin or continue to wait for the oldest open contribution, unless that wait has run out."""
        _, fragment, awaited = min((one.open.taken_at, one.fragment, one.open.id) for one in states if one.open)
        if self.until is None or self.until == math.inf or awaited != self._awaited:
            self._awaited, self.until = awaited, now + self.bound_seconds
        elif now >= self.until:
            self._given_up, self.until = (fragment, states[fragment].base), None

    def _has_given_up(self, states: Sequence[FragmentSyncState]) -> bool:
        if self._given_up is None:
            return False
        fragment, base = self._given_up
        return states[fragment].base == base
