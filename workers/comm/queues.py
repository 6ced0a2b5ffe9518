"""What the courier thread has for the training thread, and what the training thread has for the courier.

Nothing here grows while one side is slow: a newer version replaces an unapplied older one of its fragment, a cue
replaces a cue, and a fragment has at most one contribution that facts can be about.

What the training thread asks of its courier, beside encoding.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass

from isles.proto.errors import UsageError
from isles.proto.ids import ContributionId
from isles.workers.comm.delta_encoding import Encode
from isles.workers.sync.events import Cued, Event, PaceTold, VersionArrived
from isles.workers.tensors.fork_safety import abandon_in_copies


class Mailbox:
    """Facts for the session, in order."""

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._facts: list[Event] = []
        self._is_urgent = False
        """Whether some fact may order something now."""
        self.open_fragments: set[int] = set()
        """Those with an open contribution, where a cue orders nothing. The training thread keeps this set."""
        self._arrivals: dict[int, VersionArrived] = {}
        self._cues: dict[int, Cued] = {}
        self._pace: PaceTold | None = None
        self.failure: Exception | None = None
        """What ends this process, if anything does."""
        self._is_rung = False
        abandon_in_copies(self)

    def post(self, fact: Event, *, is_urgent: bool = True) -> None:
        """Adds a fact about a contribution; one that is not urgent is taken with whatever comes next."""
        with self._condition:
            self._facts.append(fact)
            self._is_urgent |= is_urgent
            self._condition.notify_all()

    def arrive(self, arrival: VersionArrived) -> None:
        """Replaces what has arrived for the fragment and was not taken."""
        with self._condition:
            self._arrivals[arrival.fragment] = arrival
            self._condition.notify_all()

    def cue(self, cue: Cued) -> None:
        """Replaces the fragment's cue."""
        with self._condition:
            self._cues[cue.fragment] = cue
            self._condition.notify_all()

    def tell_pace(self, pace: PaceTold) -> None:
        """Replaces the pace; nobody is woken for it."""
        with self._condition:
            self._pace = pace

    def fail(self, failure: Exception) -> None:
        """What ends this process; the first one counts."""
        with self._condition:
            self.failure = self.failure or failure
            self._condition.notify_all()

    def abandon(self) -> None:
        """Tells why nothing comes any more in a copy of the process."""
        self.failure = UsageError(
            "this process is a copy (a fork) of the one in which its learner was started, and the run would never hear "
            "of it: make and start a learner in the process that trains"
        )

    def ring(self) -> None:
        """Something changed that is no fact for the session, such as the leased shards."""
        with self._condition:
            self._is_rung = True
            self._condition.notify_all()

    @property
    def is_quiet(self) -> bool:
        """Whether nothing has to be taken now; asked without a lock, so what comes meanwhile is seen the next time."""
        if self._is_urgent or self._arrivals or self.failure or self._is_rung or self._pace:
            return False
        return not self._cues or self._cues.keys() <= self.open_fragments

    def take(self) -> Sequence[Event]:
        """Everything that has come, versions last; does not wait."""
        with self._condition:
            self._is_rung = self._is_urgent = False
            facts = [*self._facts, *self._cues.values()]
            facts += [self._pace] if self._pace is not None else []
            facts += self._arrivals.values()
            self._facts.clear()
            self._cues.clear()
            self._pace = None
            self._arrivals.clear()
            return facts

    def wait(self, timeout_seconds: float) -> bool:
        """Waits until there is something to take; False after the timeout."""
        with self._condition:
            return self._condition.wait_for(self._has_news, max(0.0, timeout_seconds))

    def _has_news(self) -> bool:
        return bool(self._facts or self._arrivals or self._cues or self.failure or self._is_rung)


@dataclass(frozen=True, slots=True)
class Forget:
    """This contribution is closed."""

    id: ContributionId


@dataclass(frozen=True, slots=True)
class Want:
    """Bring the newest version of this fragment, and the own row."""

    fragment: int


@dataclass(frozen=True, slots=True)
class RequestShards:
    """Lease so many data shards, give these back."""

    num_wanted: int
    returned: dict[int, int]
    num_shards: int = 0
    """Shard count of the data set; 0 = the broker's setting."""


@dataclass(frozen=True, slots=True)
class ReportProgress:
    """Send the counters now instead of with the next heartbeat."""


@dataclass(frozen=True, slots=True)
class SayGoodbye:
    """Send the last counters, LEAVE, and end."""


Errand = Encode | Forget | Want | RequestShards | ReportProgress | SayGoodbye
