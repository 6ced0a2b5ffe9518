"""One learner's books over all its fragments: what to contribute, what to apply, what to discard. Pure.

    facts in (handle)                                orders out
    StepTaken, Boundary                              TakeAccount: copy U, encode it, offer it under this id
    Cued, PaceTold, VersionArrived                   ApplyVersion, Reset: change the live parameters
    PayloadEncoded, PayloadFailed                    AskVersion, ForgetPayload
    Expired, Merged, Rejected, Fenced                Await: deterministic runs wait here
    Welcomed, DrainRequested                         Log, Stop

Parameters change only in answer to StepTaken and Boundary, between two inner steps: first every newly received version
is applied, then what is due is contributed. A fragment has at most one open contribution, whose fate is not known yet.
Its tokens, steps and seconds obey the same rules as its parameters (`isles.workers.sync.delta`): they are subtracted when
a version that contains it is applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import ceil
from types import MappingProxyType
from typing import Final

from isles.proto.ids import ContributionId
from isles.proto.messages import Expired, Fenced, Merged, Rejected, Row
from isles.proto.run_record import SyncSettings
from isles.workers.sync.dynamic_interval import paced_interval
from isles.workers.sync.events import (
    Answer,
    ApplyVersion,
    AskVersion,
    Await,
    Boundary,
    Cued,
    DrainRequested,
    Event,
    ForgetPayload,
    FragmentSpoiled,
    Instruction,
    PaceTold,
    PayloadEncoded,
    PayloadFailed,
    Reset,
    StepTaken,
    TakeAccount,
    VersionArrived,
    Welcomed,
    log_applied,
    log_merged,
    log_reset,
    stop_before_newer_incarnation,
    stop_before_older_store,
)
from isles.workers.sync.fragment_state import (
    FragmentBooks,
    OpenContribution,
    PendingFacts,
    Uncounted,
    changes_nothing,
    compare_at_restart,
    fresh_books,
    is_merged,
    is_pending,
    is_settled,
    reason_of_rejection,
)

NOT_FINITE: Final = "not finite"
"""A reason with these words says that NaN or infinity was found: the inner optimizer's state is then suspect too."""


class Session:
    """The state machine. What is `restored`, and `anchor_versions`, `cursor` and `num_steps`, come from a checkpoint.

    With `has_buffers` there is one fragment more, the last; it may never change and has no part in any mean.
    """

    def __init__(
        self,
        sync: SyncSettings,
        learner: str,
        incarnation: str,
        *,
        has_buffers: bool = False,
        restored: Sequence[FragmentBooks] | None = None,
        anchor_versions: Mapping[int, int] = MappingProxyType({}),
        cursor: Mapping[int, int] | None = None,
        num_steps: int = 0,
    ) -> None:
        self.sync: Final = sync
        self.learner: Final = learner
        self.incarnation: Final = incarnation
        self._num_steps = num_steps
        self._interval_steps = sync.interval_steps
        """H of this learner: it moves with its speed if the run has dynamic intervals."""
        self._cursor: dict[int, int] = dict(cursor or {})
        self._is_draining = False
        self._is_stopped = False
        self._is_holding_back = False
        """Contribute nothing for now: a checkpoint is about to be cut."""
        self._anchor_versions = anchor_versions
        """Fragment -> the version in a checkpoint's account: newer than the base if that had not been applied."""
        self._is_joined = False
        self._is_exact_drain = False
        self._num_drawn = 0
        count = sync.num_fragments + has_buffers
        if restored is None:
            restored = fresh_books(count, sync.interval_steps)
        assert [one.fragment for one in restored] == list(range(count)), "one entry per fragment, in order"
        self._books: tuple[FragmentBooks, ...] = tuple(replace(one) for one in restored)
        self._pending = tuple(PendingFacts() for _ in self._books)
        self._uncounted = Uncounted()
        self._num_quiet = 0
        """So many further steps need only be counted."""
        self._tokens_counted = 0
        self._offsets: tuple[tuple[int, int], ...] = ()
        """Per trained fragment at the last boundary: its version, and its unmerged tokens less `_tokens_counted`."""

    # ------------------------------------------------------------------------------------------------------- questions

    @property
    def num_steps(self) -> int:
        """Inner steps taken, including those restored from a checkpoint."""
        return self._num_steps

    @property
    def interval_steps(self) -> int:
        """This learner's sync interval H. With dynamic intervals it follows the learner's speed."""
        return self._interval_steps

    @property
    def cursor(self) -> Mapping[int, int]:
        """Data shard -> items consumed, as a read-only view."""
        return MappingProxyType(self._cursor)

    @property
    def is_draining(self) -> bool:
        """Whether all unmerged work is submitted without waiting for the sync interval."""
        return self._is_draining

    @property
    def is_stopped(self) -> bool:
        """Whether Stop was issued. Later events are ignored."""
        return self._is_stopped

    @property
    def books(self) -> tuple[FragmentBooks, ...]:
        """By fragment; to be read, and asked for anew after every event."""
        self._uncounted.move_to(self._books, self._pending)
        return self._books

    @property
    def is_ready(self) -> bool:
        """Whether every fragment holds a version."""
        return all(books.base is not None for books in self._books)

    @property
    def versions(self) -> dict[int, int]:
        """Fragment -> the version held, for fragments that hold one."""
        return {books.fragment: books.base for books in self._books if books.base is not None}

    @property
    def tokens_merged(self) -> float:
        """Tokens of all learners in the versions held: mean over fragments, since each fragment counts each token."""
        return sum(books.tokens_total for books in self._trained) / len(self._trained)

    @property
    def tokens_unmerged(self) -> float:
        """Tokens of this learner that are in no version held, its open contributions included: mean over fragments."""
        return sum(books.tokens + self._uncounted.tokens for books in self._trained) / len(self._trained)

    @property
    def tokens_known(self) -> float:
        """`tokens_merged` plus `tokens_unmerged`, without a rounding error that could miss the budget."""
        trained = self._trained
        return sum(books.tokens_total + books.tokens for books in trained) / len(trained) + self._uncounted.tokens

    @property
    def unmerged(self) -> tuple[tuple[int, int], ...]:
        """Per trained fragment, the version held and the own tokens that are not in it. Any thread may read this."""
        counted = self._tokens_counted  # read first: a step in between then makes the result too low, not too high
        return tuple((base, max(0, counted + offset)) for base, offset in self._offsets)

    @property
    def rounds_committed(self) -> int:
        """Outer steps in the versions held."""
        return sum(books.base or 0 for books in self._trained)

    @property
    def _trained(self) -> Sequence[FragmentBooks]:
        return self._books[: self.sync.num_fragments]

    @property
    def is_drained(self) -> bool:
        """Whether nothing of this learner's work is outside the versions it holds."""
        return not any(books.open or self._has_work(books) for books in self.books)

    def checkpoint_books(self) -> tuple[FragmentBooks, ...]:
        """A copy of the books, for a checkpoint cut at this boundary."""
        return tuple(replace(books) for books in self.books)

    # ---------------------------------------------------------------------------------------------------------- events

    def count_step(self, tokens: int, seconds: float, cursor: Mapping[int, int]) -> bool:
        """Counts an inner step; whether that is sure to be all. If not, the boundary has to be told."""
        self._num_steps += 1
        self._tokens_counted += tokens
        self._uncounted.note(tokens, seconds)
        if cursor:
            self._cursor.update(cursor)
        self._num_quiet -= 1
        return self._num_quiet >= 0

    def resume(self) -> None:
        """Cancel a drain: contributions follow the sync interval again."""
        self._is_draining = False

    def release_shards(self, shards: Iterable[int]) -> None:
        """Stop reporting the cursors of data shards that were returned to the broker."""
        for shard in shards:
            self._cursor.pop(shard, None)

    def hold_contributions(self, *, is_held: bool) -> None:
        """Pause or resume new contributions, so that a checkpoint can be captured. A drain overrides the pause."""
        self._is_holding_back = is_held

    def handle(self, event: Event, now: float) -> list[Instruction]:
        """Takes one fact; returns what to do about it, in order. `now` is in seconds of the shell's clock."""
        if self._is_stopped:
            return []
        if isinstance(event, StepTaken):
            return [] if self.count_step(event.tokens, event.seconds, event.cursor) else self._cross_boundary()
        if not changes_nothing(event, self._books):
            self._num_quiet = 0
        match event:
            case Boundary():
                return self._cross_boundary()
            case Welcomed():
                return self._take_welcome(event)
            case DrainRequested():
                self._is_draining, self._is_exact_drain = True, event.is_exact
                return []
            case PayloadEncoded():
                return self._take_encoded(event)
            case Cued() | PaceTold() | VersionArrived() | PayloadFailed() | FragmentSpoiled():
                self._note(event)
                return []
        return self._take_answer(event)

    def _note(self, event: Cued | PaceTold | VersionArrived | PayloadFailed | FragmentSpoiled) -> None:
        """Keeps a fact for the next boundary. Versions may be skipped, but the row is that of the newest reply."""
        match event:
            case Cued():
                base = self.books[event.fragment].base
                if base is None or event.version >= base:
                    self._pending[event.fragment].cue = event.version
            case PaceTold(typical_seconds=typical, own_seconds=own) if self.sync.has_dynamic_interval:
                self._interval_steps = paced_interval(
                    self.sync.interval_steps, typical_seconds=typical, own_seconds=own
                )
            case VersionArrived():
                pending = self._pending[event.fragment]
                if pending.arrived is None or event.version >= pending.arrived.version:
                    pending.arrived = event
            case PayloadFailed() if self._opened(event.id):
                self._pending[event.id.fragment].failure = event
            case FragmentSpoiled():
                self._pending[event.fragment].spoiled = event.reason

    def _take_answer(self, answer: Answer) -> list[Instruction]:
        """The contribution stays open when MERGED: until a version that has it is applied."""
        if isinstance(answer, Fenced):
            self._is_stopped = True
            return [stop_before_newer_incarnation(self.learner)]
        books = self._opened(answer.id)
        if books is None:
            return []
        match answer:
            case Expired():
                return self._take_expired(books, answer.head)
            case Rejected():
                self._pending[books.fragment].rejection = answer.reason
            case Merged():
                return [AskVersion(books.fragment, books.base)]
        return []

    def _take_encoded(self, event: PayloadEncoded) -> list[Instruction]:
        books = self._opened(event.id)
        if books is None or not event.is_zero:
            return []
        self._pending[books.fragment].is_zero = True
        return self._close(books)

    def _take_expired(self, books: FragmentBooks, head: int) -> list[Instruction]:
        """The work stays in the account and is offered again from a newer base."""
        books.hold = head
        books.clock = max(books.clock, self._interval_steps)
        return [*self._close(books), AskVersion(books.fragment, books.base)]

    def _take_welcome(self, welcome: Welcomed) -> list[Instruction]:
        """The comparison at restart; a later welcome, of a broker that was away, changes nothing."""
        if self._is_joined:
            return []
        self._is_joined = True
        rows = {row.id.fragment: row for row in welcome.rows}
        heads = {head.fragment: head.version for head in welcome.heads}
        instructions: list[Instruction] = []
        for books in self.books:
            head = heads.get(books.fragment, 0)
            newest = max(books.base or 0, self._anchor_versions.get(books.fragment, 0))
            if newest > head:
                self._is_stopped = True
                return [stop_before_older_store(self.learner, books.fragment, newest, head)]
            instructions += self._restart(books, rows.get(books.fragment))
        for shard, position in ((shard, row.cursor[shard]) for row in welcome.rows for shard in row.cursor):
            self._cursor[shard] = max(position, self._cursor.get(shard, 0))
        return instructions

    def _restart(self, books: FragmentBooks, row: Row | None) -> list[Instruction]:
        verdict = compare_at_restart(books, row)
        instructions = [] if verdict == "go on" else self._close(books)
        if verdict == "start over":
            if books.base is not None:
                reason = "the store is ahead of the checkpoint"
                instructions.append(log_reset(self.learner, books.fragment, books.tokens, reason))
            books.start_over()
        return [*instructions, AskVersion(books.fragment, books.base)]

    # -------------------------------------------------------------------------------------------------------- boundary

    def _cross_boundary(self) -> list[Instruction]:
        instructions = self._cross_in_order() if self.sync.is_deterministic else self._cross_freely()
        counted = self._tokens_counted
        self._offsets = tuple((books.base or 0, books.tokens - counted) for books in self._trained)
        return instructions

    def _cross_freely(self) -> list[Instruction]:
        instructions: list[Instruction] = []
        for books, pending in zip(self.books, self._pending, strict=True):
            if pending.has_some:
                instructions += self._settle(books)
        instructions += self._contribute()
        self._num_quiet = self._count_quiet()
        return instructions

    def _count_quiet(self) -> int:
        """How many inner steps make nothing due if nothing else happens: the clocks are all that is left."""
        longest = -1
        for books, pending in zip(self._books, self._pending, strict=True):
            if pending.has_some or (books.can_contribute and self._is_urgent(books)):
                return 0
            if books.can_contribute:
                longest = max(longest, books.clock)
        return 0 if self._is_draining else max(0, self._interval_steps - 1 - longest)

    def _settle(self, books: FragmentBooks) -> list[Instruction]:
        """Does what the facts about one fragment ask for, now that the live parameters may be changed."""
        pending = self._pending[books.fragment]
        if (failure := pending.failure) is not None:
            return self._fail(books, failure.reason, failure.is_not_finite, is_stored=False)
        if pending.rejection is not None and books.open is not None:
            return self._fail(books, pending.rejection, NOT_FINITE in pending.rejection)
        if pending.spoiled is not None:
            return self._reset(books, pending.spoiled, is_not_finite=True)
        arrival = pending.arrived
        if self._must_wait(books):
            return [Await(books.fragment)]
        if arrival is None or self._is_early(books):
            return []
        if books.base is None:
            return self._take_head(books, arrival)
        instructions: list[Instruction] = []
        if (reason := reason_of_rejection(arrival.row, books.open)) is not None:
            instructions += self._fail(books, reason, NOT_FINITE in reason)
        if arrival.version > books.base:
            instructions += self._apply(books, arrival)
        elif books.open and not books.open.has_payload and is_merged(arrival.row, books.open, books.base):
            books.last = books.open.id  # the version held contains it, and there was nothing to subtract
            instructions += self._close(books)
        pending.arrived = None
        return instructions

    def _apply(self, books: FragmentBooks, arrival: VersionArrived) -> list[Instruction]:
        """Applying version w: subtracts the own contribution if the row says that w contains it."""
        closed = books.open if is_merged(arrival.row, books.open, arrival.version) else None
        subtract = closed.id if closed is not None and closed.has_payload else None
        base = books.base
        instructions: list[Instruction] = [ApplyVersion(books.fragment, arrival.version, subtract)]
        if closed is not None:
            books.subtract(closed)
            instructions += self._close(books)
            instructions.append(log_merged(closed.id, arrival.version))
        if self.sync.apply_rule == "overwrite" and self.sync.books == "published":
            books.forget_work()  # as in the papers
        self._hold(books, arrival)
        return [*instructions, log_applied(self.learner, books.fragment, arrival.version, base)]

    def _take_head(self, books: FragmentBooks, arrival: VersionArrived) -> list[Instruction]:
        """Begins with the head. A pending contribution of an earlier incarnation is open, with nothing to subtract."""
        row = arrival.row
        if row is not None and is_pending(row, arrival.version):
            books.open = OpenContribution(row.id, has_payload=False, taken_at=self._num_steps)
        else:
            books.last = None if row is None else row.id
        self._pending[books.fragment].arrived = None
        self._hold(books, arrival)
        return [Reset(books.fragment, arrival.version)]

    def _fail(
        self, books: FragmentBooks, reason: str, is_not_finite: bool, *, is_stored: bool = True
    ) -> list[Instruction]:
        """The open contribution is in no version and never will be: discards the work, unless that was done already."""
        assert books.open is not None
        has_payload = books.open.has_payload
        if is_stored:  # there is a row of it
            books.last = books.open.id
        instructions = self._close(books)
        return [*self._reset(books, reason, is_not_finite), *instructions] if has_payload else instructions

    def _reset(self, books: FragmentBooks, reason: str, is_not_finite: bool) -> list[Instruction]:
        """Discards the unmerged work: the parameters become the anchor, which is the newest version that is here.

        A contribution that is still open may yet be merged; then there is nothing to subtract from the account.
        """
        pending = self._pending[books.fragment]
        pending.spoiled = None
        log = log_reset(self.learner, books.fragment, books.tokens, reason)
        if books.open is not None:
            books.open = replace(books.open, tokens=0, steps=0, seconds=0.0, has_payload=False)
        books.forget_work()
        arrival, version = pending.arrived, None
        if arrival is not None and (books.base is None or arrival.version > books.base):
            version = arrival.version
            self._hold(books, arrival)
        return [Reset(books.fragment, version, is_not_finite), log]

    def _hold(self, books: FragmentBooks, arrival: VersionArrived) -> None:
        """This version is the base from now on."""
        books.base, books.tokens_total = arrival.version, arrival.tokens_total
        pending = self._pending[books.fragment]
        pending.is_zero = False
        if pending.cue is not None and pending.cue < arrival.version:
            pending.cue = None  # that round is over

    # ---------------------------------------------------------------------------------------------------- contributing

    def _contribute(self) -> list[Instruction]:
        """Cued and drained fragments all at once; by the own clock as few at a time as keeps up with it."""
        # What is open at the first WELCOME and not in a row is an earlier incarnation's, and never accepted.
        if not self._is_joined or (self._is_holding_back and not self._is_draining):
            return []
        urgent: list[FragmentBooks] = []
        due: list[FragmentBooks] = []
        for books in self._books:
            is_urgent = self._is_urgent(books)
            if (is_urgent or books.clock >= self._interval_steps) and self._is_able(books):
                (urgent if is_urgent else due).append(books)
        due.sort(key=lambda books: (-books.clock, books.fragment))
        due = due[: ceil(len(self._books) / self._interval_steps)]
        return [self._take_account(books) for books in (*urgent, *due)]

    def _is_able(self, books: FragmentBooks) -> bool:
        return books.can_contribute and self._has_work(books)

    def _has_work(self, books: FragmentBooks) -> bool:
        has_some = books.tokens > 0 or (self._is_draining and self._is_exact_drain)
        return has_some and not self._pending[books.fragment].is_zero

    def _is_urgent(self, books: FragmentBooks) -> bool:
        has_cue = self._pending[books.fragment].cue is not None and self.sync.has_cues
        return self._is_draining or (has_cue and not self.sync.is_deterministic)

    def _take_account(self, books: FragmentBooks) -> TakeAccount:
        self._num_drawn += 1
        drawn = ContributionId(self.learner, books.fragment, self.incarnation, self._num_drawn)
        self._pending[books.fragment].cue = None
        return books.take_account(drawn, taken_at=self._num_steps, cursor=dict(self._cursor))

    def _opened(self, named: ContributionId) -> FragmentBooks | None:
        """The books in which this contribution is open; anything about another one is old news."""
        return next((books for books in self.books if books.open is not None and books.open.id == named), None)

    def _close(self, books: FragmentBooks) -> list[Instruction]:
        closed, books.open = books.open, None
        pending = self._pending[books.fragment]
        pending.rejection = pending.failure = None
        return [] if closed is None else [ForgetPayload(closed.id)]

    # -------------------------------------------------------------------------------------------------- deterministic

    def _cross_in_order(self) -> list[Instruction]:
        """Each version is applied at its own step, which waits for it."""
        instructions = [one for books in self.books for one in self._settle(books)]
        if not any(isinstance(one, Await) for one in instructions):
            instructions += self._contribute()
            if self.sync.overlap_steps == 0:
                instructions += [Await(books.fragment) for books in self._books if self._must_wait(books)]
        return instructions

    def _waits(self, books: FragmentBooks) -> bool:
        return self.sync.is_deterministic and not self._is_draining and books.open is not None

    def _is_early(self, books: FragmentBooks) -> bool:
        """Whether a version that arrived must lie until tau steps after the contribution."""
        return self._waits(books) and self._num_steps < books.due_step(self.sync.overlap_steps)

    def _must_wait(self, books: FragmentBooks) -> bool:
        """Whether tau steps have passed and nothing has settled the contribution yet."""
        is_due = self._waits(books) and not self._is_early(books)
        return is_due and not is_settled(books.open, self._pending[books.fragment].arrived)
