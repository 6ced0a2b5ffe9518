"""Match the examples of each noisy step with the Poisson draws of the sampler.

A loop may draw ahead of its steps, and may abandon an iterator. So each draw that is used must follow the one before
it in the same iterator, or be the first of a later iterator. Only sizes are compared. Where they fit several draws,
all matches are kept until a later size rules them out.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from isles.proto.errors import UsageError

NOT_A_DRAW: Final = (
    "This step's batch was not drawn from the loader of the PrivacyBudget after the learner started, or it is not the "
    "next whole sample. Iterate over the loader that make_private returned, inside the `with` block, and use each "
    "batch once, in order and with all its rows, even an empty one. With BatchMemoryManager, write `for batch in "
    "parts`, not `next(iter(parts))`."
)
"""It states no size, since sizes are private."""


@dataclass(eq=False)
class _Epoch:
    """One iterator over the sampler. All links point forward, so past epochs are freed."""

    first: Draw | None = None
    following: _Epoch | None = None


@dataclass(eq=False)
class Draw:
    size: int
    sample_rate: float
    epoch: _Epoch
    following: Draw | None = None

    def successors(self) -> Iterator[Draw]:
        """Yield the draws that a loop may use after this one."""
        if self.following is not None:
            yield self.following
        epoch = self.epoch.following
        while epoch is not None:
            if epoch.first is not None:
                yield epoch.first
            epoch = epoch.following


class _Match(NamedTuple):
    """A way to explain the step so far: its latest draw, the rows left of that, and the rate of each of its draws."""

    draw: Draw
    num_left: int = 0
    sample_rates: tuple[float, ...] = ()


class DrawTracker:
    """Records a sampler's draws until `close`. One other thread may draw while the training thread steps."""

    def __init__(self, sampler: Any) -> None:
        self._sampler, self._sampler_class = sampler, type(sampler)
        self._epoch = _Epoch()
        self.latest = Draw(0, 0.0, self._epoch)
        self._matches = {_Match(self.latest)}
        # Loaders already hold this object, and Python looks up __iter__ in its class.
        members = {"__iter__": lambda _: self._record()}
        sampler.__class__ = type(self._sampler_class.__name__, (self._sampler_class,), members)

    def close(self) -> None:
        self._sampler.__class__ = self._sampler_class

    def _record(self) -> Iterator[list[int]]:
        epoch = _Epoch()
        self._epoch.following = epoch
        self._epoch = epoch
        previous: Draw | None = None
        for indices in self._sampler_class.__iter__(self._sampler):
            draw = Draw(len(indices), self._sampler.sample_rate, epoch)
            if previous is None:
                epoch.first = draw
            else:
                previous.following = draw
            self.latest = previous = draw
            yield indices

    def consume(self, size: int) -> None:
        """Add a backward pass over `size` examples to the step. Raises UsageError if no unused draw has them."""
        matches = set()
        for draw, num_left, rates in self._matches:
            if rates and size <= num_left:
                matches.add(_Match(draw, num_left - size, rates))
            if num_left == 0:
                fitting = [later for later in draw.successors() if size <= later.size]
                matches.update(_Match(later, later.size - size, (*rates, later.sample_rate)) for later in fitting)
        self._keep(matches)

    def require_whole(self) -> None:
        """Raise UsageError if the step so far ends inside a draw."""
        self._keep({match for match in self._matches if match.num_left == 0})

    def finish_step(self) -> tuple[int, float]:
        """Return upper bounds on the step's number of draws and their sample rate. Raises like `require_whole`."""
        self.require_whole()
        rates = [match.sample_rates for match in self._matches]
        self._matches = {_Match(match.draw) for match in self._matches}
        return max(map(len, rates)), max(map(max, rates))

    def _keep(self, matches: set[_Match]) -> None:
        if not matches:
            raise UsageError(NOT_A_DRAW)
        self._matches = matches
