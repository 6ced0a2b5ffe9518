"""The arithmetic of a fragment's pending delta: a pseudo-gradient with error feedback.

    U = anchor - theta + residual

U is all local work, including quantisation error, that is not in a received version.

    advance   a newer version becomes the anchor; U loses its merged part; theta is unchanged
    follow    theta moves toward the anchor by the run's apply rule; U is unchanged
    reset     theta becomes the anchor, and U becomes zero

The anchor can therefore advance at any time, and theta follows at a step boundary. With "exact" accounting every rule
counts all work exactly once; with "published" it behaves as in its paper.

The vector type is generic: fp32 tensors in production, exact integers in tests. Nothing is modified in place.
`part_deltas` computes it for parameters, where they are.
"""

from dataclasses import dataclass, replace
from typing import Protocol, Self

from isles.proto.run.ids import ContributionId
from isles.proto.run.record import Accounting, ApplyRule, SyncSettings


class Vector(Protocol):
    """The operations required of a fragment's values."""

    def __add__(self, other: Self, /) -> Self: ...
    def __sub__(self, other: Self, /) -> Self: ...
    def __mul__(self, factor: float, /) -> Self: ...


@dataclass(slots=True)
class PendingDelta[V: Vector]:
    """The anchor and residual of one fragment; the live parameters `theta` stay with their model.

    A `snapshot` shares the vectors, since no method changes one.
    """

    anchor: V
    """Values of the last received version."""
    residual: V | None = None
    """Added to `anchor - theta` to give the unmerged work. None means zero, as after `follow` under rebase."""
    rule: ApplyRule = "rebase"
    alpha: float = 0.5
    """Fraction of the live parameters that blend keeps."""
    accounting: Accounting = "exact"
    version: int = 0
    """The anchor's version."""
    open: ContributionId | None = None
    """The contribution to subtract once a version contains it."""
    absolute: V | None = None
    """Mask of the values whose payload is theta instead of U (see `changing_buffers`)."""
    marks: V | None = None
    """The `Mode` of each marked buffer in the next payload."""

    @classmethod
    def under(cls, sync: SyncSettings, anchor: V, residual: V | None = None, version: int = 0) -> PendingDelta[V]:
        """Create a pending delta with the run's apply rule and accounting."""
        return cls(anchor, residual, sync.apply_rule, sync.blend_alpha, sync.accounting, version)

    def snapshot(self) -> PendingDelta[V]:
        """Return a shallow copy."""
        return replace(self)

    def contribution(self, theta: V) -> V:
        """Return U, the content of a contribution made now."""
        unmerged = self.anchor - theta
        return unmerged if self.residual is None else unmerged + self.residual

    def residual_on(self, newer: V, merged: V | None) -> V:
        """Return the residual relative to the anchor `newer`, which contains the part `merged` of this delta."""
        residual = self.anchor - newer
        if self.residual is not None:
            residual = residual + self.residual
        return residual if merged is None else residual - merged

    def advance(self, version: int, newer: V, merged: V | None = None) -> None:
        """Make `newer` the anchor.

        `merged` is the decoded payload of the open contribution, if this version has it.
        """
        self.set_anchor(version, newer, self.residual_on(newer, merged), is_own=merged is not None)

    def set_anchor(self, version: int, newer: V, residual: V, *, is_own: bool) -> None:
        """Advance with the result of `residual_on`. `is_own` means that the open contribution was subtracted."""
        self.version, self.anchor, self.residual = version, newer, residual
        if is_own:
            self.open = None

    def is_rebased(self, *, is_own: bool) -> bool:
        """Return whether `follow` only subtracts the residual. `is_own` means that the version has local work."""
        return self.rule == "rebase" or (self.rule == "hybrid" and not is_own)

    def follow(self, theta: V, *, is_own: bool) -> V:
        """Return the live parameters `theta`, moved toward the anchor."""
        if self.is_rebased(is_own=is_own):  # new theta = anchor - U: the parameters hold the whole delta
            correction, self.residual = self.residual, None
            return theta if correction is None else theta - correction
        after = self.anchor
        if self.rule != "overwrite":
            after = theta * self.alpha + self.anchor * (1.0 - self.alpha)
        moved = after - theta
        self.residual = moved if self.residual is None else self.residual + moved
        if self.accounting == "published":
            self.residual = None
        return after

    def reset(self) -> V:
        """Discard all unmerged work, and return the new live parameters: the anchor."""
        self.residual = self.open = None
        return self.anchor
