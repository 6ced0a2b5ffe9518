"""Events from the communication thread to the training thread, and the request for data shards.

The mailbox stays bounded when one side is slow. A newer version or sync request replaces the previous one of its
fragment, and other events concern the fragment's single open contribution.
"""

import threading
from collections.abc import Sequence
from dataclasses import dataclass

from isles.proto.errors import UsageError
from isles.proto.messages import ShardGroup
from isles.workers.learner.devices.fork_safety import abandon_after_fork
from isles.workers.learner.sync.events import Event, LeadLimited, StepTimesReported, SyncRequested, VersionArrived


class Mailbox:
    """Ordered events for the sync state machine."""

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._events: list[Event] = []
        self._is_urgent = False
        """Whether a queued event may need action now."""
        self.open_fragments: set[int] = set()
        """Fragments with an open contribution, where a sync request has no effect. Set by the training thread."""
        self._arrivals: dict[int, VersionArrived] = {}
        self._sync_requests: dict[int, SyncRequested] = {}
        self._step_times: StepTimesReported | None = None
        self._lead: LeadLimited | None = None
        self.failure: Exception | None = None
        """The fatal error, if any."""
        self._is_woken = False
        abandon_after_fork(self)

    def post(self, event: Event, *, is_urgent: bool = True) -> None:
        """Queue an event about a contribution. A non-urgent one is delivered along with the next event."""
        with self._condition:
            self._events.append(event)
            self._is_urgent |= is_urgent
            self._condition.notify_all()

    def arrive(self, arrival: VersionArrived) -> None:
        """Queue a version, replacing the fragment's undelivered one."""
        with self._condition:
            self._arrivals[arrival.fragment] = arrival
            self._condition.notify_all()

    def sync_request(self, sync_request: SyncRequested) -> None:
        """Queue a sync request, replacing the fragment's previous one."""
        with self._condition:
            self._sync_requests[sync_request.fragment] = sync_request
            self._condition.notify_all()

    def set_step_times(self, step_times: StepTimesReported) -> None:
        """Replace the step times without waking the training thread."""
        with self._condition:
            self._step_times = step_times

    def limit_lead(self, lead: LeadLimited) -> None:
        """Queue the allowed lead, replacing an undelivered one."""
        with self._condition:
            self._lead, self._is_woken = lead, True
            self._condition.notify_all()

    def fail(self, failure: Exception) -> None:
        """Record a fatal error. The first one wins."""
        with self._condition:
            self.failure = self.failure or failure
            self._condition.notify_all()

    def raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    def abandon(self) -> None:
        """Fail in a forked child, where no event can arrive."""
        self.failure = UsageError(
            "This process is a fork of the one that started the Learner, so its work cannot reach the run. Create and "
            "start the Learner in the process that trains."
        )

    def wake(self) -> None:
        """Wake the training thread for a change that is not an event, such as new shard leases."""
        with self._condition:
            self._is_woken = True
            self._condition.notify_all()

    @property
    def is_quiet(self) -> bool:
        """Whether nothing needs handling now. Takes no lock; the next call sees a concurrent event."""
        if self._is_urgent or self._arrivals or self.failure or self._is_woken or self._step_times:
            return False
        return not self._sync_requests or self._sync_requests.keys() <= self.open_fragments

    def take(self) -> Sequence[Event]:
        """Remove and return all events, versions last. Does not block."""
        with self._condition:
            self._is_woken = self._is_urgent = False
            events = [*self._events, *self._sync_requests.values()]
            events += [newest for newest in (self._step_times, self._lead) if newest is not None]
            events += self._arrivals.values()
            self._events.clear()
            self._sync_requests.clear()
            self._step_times = self._lead = None
            self._arrivals.clear()
            return events

    def wait(self, timeout_seconds: float) -> bool:
        """Wait for an event. Return False on timeout."""
        with self._condition:
            return self._condition.wait_for(self._has_events, max(0.0, timeout_seconds))

    def _has_events(self) -> bool:
        return bool(self._events or self._arrivals or self._sync_requests or self.failure or self._is_woken)


@dataclass(frozen=True, slots=True)
class RequestShards:
    """Return some data shards and lease others, to hold `num_wanted`."""

    num_wanted: int
    returned: dict[int, int]
    num_shards: int = 0
    """Shard count of the data set; 0 = the broker's setting."""
    groups: tuple[ShardGroup, ...] = ()
