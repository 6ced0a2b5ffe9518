"""What a learner keeps of a fragment besides its values, and what the store's row tells about it. Pure.

Ids are compared for equality, never by their numbers: two branches of one learner may both have drawn a number 7.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Literal

from isles.proto.ids import ContributionId
from isles.proto.messages import Merged, Row
from isles.proto.runtime.dataclass import value
from isles.workers.sync.events import Cued, Event, PayloadEncoded, PayloadFailed, TakeAccount, VersionArrived


@value
class OpenContribution:
    """The one contribution of a fragment whose fate is unknown."""

    id: ContributionId
    tokens: int = 0
    steps: int = 0
    seconds: float = 0.0
    has_payload: bool = True
    """Whether its payload is in the account, and is to be subtracted when it is merged. Not so after a restart that
    found it pending, or a reset that kept it open."""
    taken_at: int = 0
    """The learner's step number when it was taken."""
    base: int | None = None
    """The version held then; None = not known."""


@dataclass(slots=True)
class FragmentBooks:
    """What a learner keeps of one fragment, without the values; all of it goes into a checkpoint."""

    fragment: int
    base: int | None = None
    """The last version applied; None = none yet, the next one that arrives is taken as it is."""
    tokens_total: int = 0
    """Tokens of all learners in the base version."""
    open: OpenContribution | None = None
    last: ContributionId | None = None
    """Newest own contribution known to be in the store when `open` is none."""
    hold: int = 0
    """Contribute only from a base at least this new."""
    tokens: int = 0
    """Of the unmerged work, as are steps and seconds."""
    steps: int = 0
    seconds: float = 0.0
    clock: int = 0
    """Inner steps since the last contribution."""
    since: int | None = None
    """The version on which the oldest unmerged work was done; None = there is none."""

    def take_account(self, drawn: ContributionId, *, taken_at: int, cursor: Mapping[int, int]) -> TakeAccount:
        """All unmerged work is contributed under this id, which is open from now on."""
        assert self.base is not None, "a fragment without a version has nothing to contribute"
        work = self.tokens, self.steps, self.seconds
        self.open = OpenContribution(drawn, *work, taken_at=taken_at, base=self.base)
        self.clock = 0
        since = None if self.since == self.base else self.since
        return TakeAccount(self.fragment, drawn, self.base, *work, cursor, since)

    def subtract(self, closed: OpenContribution) -> None:
        """The version that is applied contains this contribution."""
        self.tokens -= closed.tokens
        self.steps -= closed.steps
        self.seconds = max(0.0, self.seconds - closed.seconds)
        if closed.has_payload:  # what is left was done since it was taken; else nothing of it was here
            self.since = closed.base if self.steps else None
        self.last = closed.id

    def forget_work(self) -> None:
        """No work is unmerged any more."""
        self.tokens, self.steps, self.seconds, self.since = 0, 0, 0.0, None

    def start_over(self) -> None:
        """The head is taken as it is."""
        self.base, self.hold = None, 0
        self.forget_work()

    @property
    def can_contribute(self) -> bool:
        """Whether work, if there is any, may be handed in now."""
        return self.base is not None and self.open is None and self.base >= self.hold

    def due_step(self, overlap_steps: float) -> int:
        """The step at which a deterministic run applies the version that has the open contribution."""
        assert self.open is not None
        return self.open.taken_at + ceil(overlap_steps)


@dataclass(slots=True)
class PendingFacts:
    """Facts about a fragment that wait for the next boundary; a crash may lose them, the store says them again."""

    arrived: VersionArrived | None = None
    rejection: str | None = None
    failure: PayloadFailed | None = None
    spoiled: str | None = None
    cue: int | None = None
    is_zero: bool = False
    """U was encoded to zeros, and nothing has changed since."""

    @property
    def has_some(self) -> bool:
        """Whether there is anything for the next boundary to settle; a cue is no such thing."""
        return (
            self.arrived is not None
            or self.rejection is not None
            or self.failure is not None
            or self.spoiled is not None
        )


@dataclass(slots=True)
class Uncounted:
    """Inner steps that no books have counted yet. Most steps ask for nothing, and are only noted."""

    tokens: int = 0
    steps: int = 0
    seconds: float = 0.0

    def note(self, tokens: int, seconds: float) -> None:
        """One more step was taken."""
        self.tokens += tokens
        self.steps += 1
        self.seconds += seconds

    def move_to(self, books: Iterable[FragmentBooks], pending: Iterable[PendingFacts]) -> None:
        """Every fragment counts what was noted; nothing is left here."""
        if not self.steps:
            return
        for one in books:
            one.tokens += self.tokens
            one.seconds += self.seconds
            one.steps += self.steps
            one.clock += self.steps
            if one.since is None:
                one.since = one.base
        for facts in pending:
            facts.is_zero = False
        self.tokens, self.steps, self.seconds = 0, 0, 0.0


def changes_nothing(event: Event, books: Sequence[FragmentBooks]) -> bool:
    """Whether an event leaves the next boundary without more to do than it had."""
    match event:
        case Merged():
            return True
        case PayloadEncoded(is_zero=is_zero):
            return not is_zero
        case Cued(fragment=fragment):
            return not books[fragment].can_contribute
    return False


def is_merged(row: Row | None, open_one: OpenContribution | None, version: int) -> bool:
    """Whether `version` contains the open contribution."""
    return (
        row is not None
        and open_one is not None
        and row.id == open_one.id
        and row.state == "merged"
        and row.settled_in is not None
        and row.settled_in <= version
    )


def reason_of_rejection(row: Row | None, open_one: OpenContribution | None) -> str | None:
    """Why the open contribution failed the screen; None if it did not."""
    if row is None or open_one is None or row.id != open_one.id or row.state != "rejected":
        return None
    return row.reason


def is_settled(open_one: OpenContribution | None, arrival: VersionArrived | None) -> bool:
    """Whether the version that arrived brings the verdict about the open contribution."""
    if arrival is None:
        return False
    return is_merged(arrival.row, open_one, arrival.version) or reason_of_rejection(arrival.row, open_one) is not None


def compare_at_restart(books: FragmentBooks, row: Row | None) -> Literal["go on", "drop open", "start over"]:
    """What a checkpoint's books are worth against the store's row.

    The row is the open contribution: it was accepted, a version will settle it. The row is the last one known (or there
    never was one): the open one was never accepted and now never can be; its work is still in the account. Any other
    row: the store is ahead, and all unmerged work of the checkpoint may already be in it.
    """
    if books.base is None:
        return "start over"
    row_id = None if row is None else row.id
    if books.open is not None and row_id == books.open.id:
        return "go on"
    return "drop open" if row_id == books.last else "start over"


def is_pending(row: Row | None, version: int) -> bool:
    """Whether the row's contribution will be in some version after `version`."""
    if row is None or row.state == "rejected":
        return False
    return row.state == "pending" or row.settled_in is None or row.settled_in > version


def first_clock(fragment: int, num_fragments: int, interval_steps: int) -> int:
    """Where a fragment's clock starts, so that the fragments come due evenly spread over one sync interval."""
    return interval_steps - ceil((fragment + 1) * interval_steps / num_fragments)


def fresh_books(num_fragments: int, interval_steps: int) -> list[FragmentBooks]:
    """Those of a learner that has nothing yet."""
    clocks = [first_clock(fragment, num_fragments, interval_steps) for fragment in range(num_fragments)]
    return [FragmentBooks(fragment, clock=clock) for fragment, clock in enumerate(clocks)]
