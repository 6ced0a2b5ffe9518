"""Limit the steps of a learner whose work cannot be merged, so that no round holds most of the run. Pure.

`isles.proto.rules.round_plan` has the limit. Unlike a wait for a slow round, this one does not run out.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Final

from isles.proto.runtime.advice import advised
from isles.workers.learner.sync.events import Log
from isles.workers.learner.sync.fragment_state import FragmentSyncState

NOTICE_SECONDS: Final = 2.0
"""Length of a wait after which the learner says why. An outer that starts with the workers causes shorter ones."""
CAUSES: Final[Mapping[str, str]] = {
    "outer": "no outer is running. Start one",
    "learners": "fewer workers are live than outer.require_learners. Start more, or lower that setting",
    "broker": "the broker does not answer. Check it, the link and any relay with " + advised("doctor"),
    "transfers": "its uploads or downloads do not move. Check the link and any relay with " + advised("doctor"),
    "overdue": "its round is overdue. " + advised("status") + " may say why",
}


class OutageWait:
    """The part of `SyncStateMachine` that counts the steps since a fragment could last be submitted."""

    def __init__(self) -> None:
        self.steps_max: int | None = None
        """0 for no limit, and None until it is known."""
        self.is_waiting = False
        self._outage = ""
        self._submitted_at: dict[int, float] = {}
        self._caught: set[int] = set()
        """The fragments that have met an outage. For them, it lasts until they can be submitted again."""
        self._waits_since = 0.0
        self._waits_since_step = 0
        self._explained = ""

    def limit(self, steps_max: int | None, outage: str) -> None:
        """Take the fields of `LeadLimited`. No limit grows in an outage: a restarted broker knows too few speeds."""
        self._outage = outage
        if steps_max is not None:
            self.steps_max = min(steps_max, self.steps_max) if self._caught and self.steps_max else steps_max

    def begin_round(self, fragment: int, now: float) -> None:
        self._submitted_at[fragment] = now

    def steps_left(self, states: Sequence[FragmentSyncState], num_steps: int) -> float:
        """Return the steps until the learner would wait, if these fragments were in an outage."""
        taken = (num_steps - one.open.taken_at if one.open else one.clock for one in states if not one.can_contribute)
        return (self.steps_max or math.inf) - max(taken, default=0)

    def review(self, states: Sequence[FragmentSyncState], num_steps: int, now: float, overdue_seconds: float) -> None:
        """Update `is_waiting`. A round that takes `overdue_seconds` counts as an outage that nobody has reported."""
        caught = [one for one in states if not one.can_contribute and self._is_caught(one, now, overdue_seconds)]
        self._caught = {one.fragment for one in caught}
        if not self.is_waiting:
            self._waits_since, self._waits_since_step, self._explained = now, num_steps, ""
        self.is_waiting = self.steps_left(caught, num_steps) <= 0

    def has_spare_step(self, num_steps: int, num_fragments: int) -> bool:
        """Return whether the learner waits, and has taken less than a step for each fragment since it began to."""
        return self.is_waiting and num_steps - self._waits_since_step < num_fragments

    def _is_caught(self, state: FragmentSyncState, now: float, overdue_seconds: float) -> bool:
        if state.base is None:  # the learner is still joining
            return False
        seconds = now - self._submitted_at.setdefault(state.fragment, now)
        return bool(self._outage) or state.fragment in self._caught or seconds >= overdue_seconds

    def explain(self, learner: str, now: float) -> list[Log]:
        """Return a warning for each new cause of the present wait."""
        cause = self._outage or self._explained or "overdue"
        if not self.is_waiting or cause == self._explained or now - self._waits_since < NOTICE_SECONDS:
            return []
        self._explained = cause
        text = (
            f"Worker {learner} waits, so that unmerged work does not spend the run's budget: "
            + CAUSES.get(cause, CAUSES["overdue"])
            + ". Training continues once the work is merged."
        )
        return [Log("warning", "learner.waiting", {"learner": learner, "cause": cause, "text": text})]
