"""What a learner owes to the run, per fragment: the arithmetic of its unmerged work, written once.

    U = anchor - theta + residual

`U`, the account, is all work of this learner that is in no version it has taken in, quantisation error included.

    advance   a newer version becomes the anchor; U loses what that has of it, theta stays
    follow    theta moves toward the anchor by the rule of the run; U stays
    reset     theta becomes the anchor, and U nothing

So a version may be taken in at any moment, and theta follows when it may be changed. Either way every rule counts each
piece of work once (books "exact"), or does as its paper has it (books "published").

Generic over what a vector is: flat fp32 tensors in the product, exact integers in the tests. Only `+`, `-` and
multiplication by a number are used, and nothing is changed in place; `isles.workers.sync.delta_buffers` does that, where nobody
else has a vector.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, Protocol, Self, TypeVar

from isles.proto.ids import ContributionId
from isles.proto.run_record import ApplyRule, Books, SyncSettings


class Vector(Protocol):
    """What the arithmetic needs of a fragment's values."""

    def __add__(self, other: Self, /) -> Self: ...
    def __sub__(self, other: Self, /) -> Self: ...
    def __mul__(self, factor: float, /) -> Self: ...


V = TypeVar("V", bound=Vector)


@dataclass(frozen=True, slots=True)
class Subtract(Generic[V]):
    """Change of the live parameters: subtract this. It does not depend on them."""

    lead: V

    def of(self, theta: V) -> V:
        """The new live parameters."""
        return theta - self.lead


@dataclass(frozen=True, slots=True)
class Replace(Generic[V]):
    """Change of the live parameters: they become this."""

    values: V

    def of(self, theta: V) -> V:
        """The new live parameters."""
        return self.values


Change = Subtract[V] | Replace[V]


@dataclass(slots=True)
class Account(Generic[V]):
    """The anchor and residual of one fragment; the live parameters `theta` stay with their model.

    A `snapshot` shares the vectors, since no method changes one.
    """

    anchor: V
    """Values of the last version taken in."""
    residual: V | None = None
    """What must be added to `anchor - theta` to get the unmerged work; None = zero, which it is under rebase as soon as
    theta has followed."""
    rule: ApplyRule = "rebase"
    alpha: float = 0.5
    """Share of the live parameters that blend keeps."""
    books: Books = "exact"
    version: int = 0
    """Whose values the anchor has."""
    open: ContributionId | None = None
    """The contribution that is yet to be subtracted, if a version has it."""

    @classmethod
    def under(cls, sync: SyncSettings, anchor: V, residual: V | None = None, version: int = 0) -> Account[V]:
        """An account that follows the rules of a run."""
        return cls(anchor, residual, sync.apply_rule, sync.blend_alpha, sync.books, version)

    def snapshot(self) -> Account[V]:
        """This account as it is now."""
        return Account(self.anchor, self.residual, self.rule, self.alpha, self.books, self.version, self.open)

    def contribution(self, theta: V) -> V:
        """U: what a contribution made now would hold."""
        unmerged = self.anchor - theta
        return unmerged if self.residual is None else unmerged + self.residual

    def residual_on(self, newer: V, merged: V | None) -> V:
        """The residual once `newer`, which has `merged` of the account, is the anchor."""
        residual = self.anchor - newer
        if self.residual is not None:
            residual = residual + self.residual
        return residual if merged is None else residual - merged

    def advance(self, version: int, newer: V, merged: V | None = None) -> None:
        """A newer version, with these values, is the anchor from now on.

        `merged` is the decoded payload of the open contribution, if this version has it.
        """
        self.take_in(version, newer, self.residual_on(newer, merged), is_own=merged is not None)

    def take_in(self, version: int, newer: V, residual: V, *, is_own: bool) -> None:
        """`advance`, given what `residual_on` says; `is_own`: the open contribution was subtracted."""
        self.version, self.anchor, self.residual = version, newer, residual
        if is_own:
            self.open = None

    def is_rebased(self, *, is_own: bool) -> bool:
        """Whether how theta follows does not depend on it. `is_own`: it follows a version with own work in it."""
        return self.rule == "rebase" or (self.rule == "hybrid" and not is_own)

    def follow(self, theta: Callable[[], V], *, is_own: bool) -> Change[V] | None:
        """What becomes of the live parameters now that they may change; None = nothing.

        `theta` reads them and is called only by rules that need them.
        """
        if self.is_rebased(is_own=is_own):  # new theta = anchor - U: the parameters hold the whole account
            lead, self.residual = self.residual, None
            return None if lead is None else Subtract(lead)
        before = theta()
        after = self.anchor
        if self.rule != "overwrite":
            after = before * self.alpha + self.anchor * (1.0 - self.alpha)
        moved = after - before
        self.residual = moved if self.residual is None else self.residual + moved
        if self.books == "published":
            self.residual = None
        return Replace(after)

    def apply(self, version: int, newer: V, merged: V | None, theta: Callable[[], V]) -> Change[V]:
        """`advance`, and `follow` at once."""
        self.advance(version, newer, merged)
        change = self.follow(theta, is_own=merged is not None)
        assert change is not None, "an account that was advanced has something to follow"
        return change

    def reset(self) -> Replace[V]:
        """Discards all unmerged work: the live parameters become the anchor."""
        self.residual = self.open = None
        return Replace(self.anchor)
