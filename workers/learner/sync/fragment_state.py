"""Per-fragment sync state, and its comparison with the broker's contribution status. Pure.

Contribution IDs are compared whole, never by number: two incarnations of a learner may use the same number.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil
from typing import Literal

from isles.proto.messages import Merged, Row
from isles.proto.run.ids import ContributionId
from isles.proto.runtime.dataclass import value
from isles.workers.learner.sync.decay import Decay, add_steps, subtract
from isles.workers.learner.sync.events import (
    Event,
    PayloadEncoded,
    PayloadFailed,
    StepReport,
    SubmitDelta,
    SyncRequested,
    VersionArrived,
)


@value
class OpenContribution:
    """A fragment's single contribution whose outcome is not known yet."""

    id: ContributionId
    tokens: int = 0
    steps: int = 0
    seconds: float = 0.0
    has_payload: bool = True
    """Whether the pending delta includes the payload, which must then be subtracted on merge. False after a restart
    that found it pending, or a reset that kept it open."""
    taken_at: int = 0
    """The learner's step number when it was taken."""
    base: int | None = None
    """The base version at that step; None if unknown."""
    decay: Decay = ()


@dataclass(slots=True)
class FragmentSyncState:
    """One fragment's sync state, without tensors. Every field is checkpointed."""

    fragment: int
    base: int | None = None
    """The last version applied. If None, the next version to arrive is adopted unchanged."""
    tokens_total: int = 0
    """Tokens of all learners in the base version."""
    open: OpenContribution | None = None
    last: ContributionId | None = None
    """Newest own contribution known to be in the store when `open` is none."""
    hold: int = 0
    """Contribute only from a base at least this new."""
    tokens: int = 0
    """Tokens of the unmerged work. `steps` and `seconds` measure the same work."""
    steps: int = 0
    seconds: float = 0.0
    clock: int = 0
    """Inner steps since the last contribution."""
    since: int | None = None
    """The version on which the oldest unmerged work was done; None = there is none."""
    decay: Decay = ()
    """The weight decay in the unmerged work."""

    def open_contribution(self, new_id: ContributionId, *, taken_at: int, cursor: Mapping[int, int]) -> SubmitDelta:
        """Open a contribution of all unmerged work under the given ID."""
        assert self.base is not None, "a fragment without a version has nothing to contribute"
        work = self.tokens, self.steps, self.seconds
        self.open = OpenContribution(new_id, *work, taken_at=taken_at, base=self.base, decay=self.decay)
        self.clock = 0
        since = None if self.since == self.base else self.since
        return SubmitDelta(self.fragment, new_id, self.base, *work, cursor, since, self.decay)

    def subtract(self, closed: OpenContribution) -> None:
        """Subtract a contribution that the applied version contains."""
        self.tokens -= closed.tokens
        self.steps -= closed.steps
        self.seconds = max(0.0, self.seconds - closed.seconds)
        self.decay = subtract(self.decay, closed.decay)
        if closed.has_payload:  # the remaining work was done after it; without a payload it was never counted
            self.since = closed.base if self.steps else None
        self.last = closed.id

    def forget_work(self) -> None:
        """Zero the counters of unmerged work."""
        self.tokens, self.steps, self.seconds, self.since = 0, 0, 0.0, None
        self.decay = ()

    def start_over(self) -> None:
        """Drop the base version and unmerged work, so that the head is adopted unchanged."""
        self.base, self.hold = None, 0
        self.forget_work()

    @property
    def can_contribute(self) -> bool:
        """Whether work may be submitted now."""
        return self.base is not None and self.open is None and self.base >= self.hold

    def due_step(self, overlap_steps: float) -> int:
        """Return the step at which a deterministic run applies the version that has the open contribution."""
        assert self.open is not None
        return self.open.taken_at + ceil(overlap_steps)


@dataclass(slots=True)
class PendingEvents:
    """A fragment's events that wait for the next boundary. After a crash the broker reports them again."""

    arrived: VersionArrived | None = None
    rejection: str | None = None
    failure: PayloadFailed | None = None
    non_finite: str | None = None
    sync_request: int | None = None
    is_zero: bool = False
    """U was encoded to zeros, and nothing has changed since."""

    @property
    def has_some(self) -> bool:
        """Whether the next boundary has an event to process, not counting sync requests."""
        return (
            self.arrived is not None
            or self.rejection is not None
            or self.failure is not None
            or self.non_finite is not None
        )


@dataclass(slots=True)
class Uncounted:
    """Inner steps not yet added to the per-fragment counters. Batching them keeps most steps cheap."""

    tokens: int = 0
    steps: int = 0
    seconds: float = 0.0
    decay: dict[int, float] = field(default_factory=dict)

    def note(self, step: StepReport) -> None:
        """Record one step."""
        for tensors, amount in step.decay.items():
            self.decay[tensors] = self.decay.get(tensors, 0.0) + amount
        self.tokens += step.tokens
        self.steps += 1
        self.seconds += step.seconds

    def move_to(self, states: Sequence[FragmentSyncState], pending: Iterable[PendingEvents], num_trained: int) -> None:
        """Add the recorded steps to every fragment and clear them here."""
        if not self.steps:
            return
        if self.decay:
            trained = states[:num_trained]
            for state, decay in zip(trained, add_steps([one.decay for one in trained], self.decay), strict=True):
                state.decay = decay
            self.decay.clear()
        for state in states:
            state.tokens += self.tokens
            state.seconds += self.seconds
            state.steps += self.steps
            state.clock += self.steps
            if state.since is None:
                state.since = state.base
        for events in pending:
            events.is_zero = False
        self.tokens, self.steps, self.seconds = 0, 0, 0.0


def changes_nothing(event: Event, states: Sequence[FragmentSyncState]) -> bool:
    """Return whether an event adds no work to the next boundary."""
    match event:
        case Merged():
            return True
        case PayloadEncoded(is_zero=is_zero):
            return not is_zero
        case SyncRequested(fragment=fragment):
            return not states[fragment].can_contribute
    return False


def is_merged(row: Row | None, contribution: OpenContribution | None, version: int) -> bool:
    """Return whether `version` contains the open contribution."""
    return (
        row is not None
        and contribution is not None
        and row.id == contribution.id
        and row.state == "merged"
        and row.settled_in is not None
        and row.settled_in <= version
    )


def reason_of_rejection(row: Row | None, contribution: OpenContribution | None) -> str | None:
    """Return why screening rejected the open contribution, or None if it did not."""
    if row is None or contribution is None or row.id != contribution.id or row.state != "rejected":
        return None
    return row.reason


def is_settled(contribution: OpenContribution | None, arrival: VersionArrived | None) -> bool:
    """Return whether the arrived version shows the open contribution as merged or rejected."""
    if arrival is None:
        return False
    is_rejected = reason_of_rejection(arrival.row, contribution) is not None
    return is_rejected or is_merged(arrival.row, contribution, arrival.version)


def compare_at_restart(state: FragmentSyncState, row: Row | None) -> Literal["go on", "drop open", "start over"]:
    """Decide how to resume a checkpointed fragment, given the broker's last contribution status.

    Returns:
        "go on" if `row` is the open contribution: it was accepted, and a version will resolve it.
        "drop open" if `row` is the last known one, or there never was one: the open contribution can no longer be
        accepted, and its work remains in the pending delta.
        "start over" otherwise: the store is ahead and may already contain the checkpoint's unmerged work.
    """
    if state.base is None:
        return "start over"
    row_id = None if row is None else row.id
    if state.open is not None and row_id == state.open.id:
        return "go on"
    return "drop open" if row_id == state.last else "start over"


def predates_rollback(states: Iterable[FragmentSyncState], published: Sequence[int]) -> bool:
    """Return whether some fragment holds an older version than the one that a rollback has published for it."""
    return any(state.base is not None and state.base < published[state.fragment] for state in states)


def is_pending(row: Row | None, version: int) -> bool:
    """Return whether the row's contribution will be in some version after `version`."""
    if row is None or row.state == "rejected":
        return False
    return row.state == "pending" or row.settled_in is None or row.settled_in > version


def first_clock(fragment: int, num_fragments: int, interval_steps: int) -> int:
    """Return a fragment's initial step clock, which staggers the fragments evenly over one sync interval."""
    return interval_steps - ceil((fragment + 1) * interval_steps / num_fragments)


def stagger(states: Sequence[FragmentSyncState], num_trained: int, interval_steps: int) -> None:
    """Spread a new learner's fragments over one interval, beginning with the one that has the fewest versions.

    Learners that live for less than an interval would otherwise all train the same fragments. The buffers stay last,
    since they may never get a version.
    """
    order = [*sorted(states[:num_trained], key=lambda state: state.base or 0), *states[num_trained:]]
    for place, state in enumerate(order):
        state.clock = first_clock(place, len(states), interval_steps) + state.steps


def initial_states(num_fragments: int, interval_steps: int) -> list[FragmentSyncState]:
    """Return the fragment states of a new learner."""
    clocks = [first_clock(fragment, num_fragments, interval_steps) for fragment in range(num_fragments)]
    return [FragmentSyncState(fragment, clock=clock) for fragment, clock in enumerate(clocks)]
