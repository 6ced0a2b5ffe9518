"""Match the examples of each noisy step with the Poisson draws of the sampler.

A loop may draw ahead of its steps, and may abandon an iterator. So each draw that is used must follow the one before
it in the same iterator, or be the first of a later iterator. Only sizes are compared. Where they fit several draws,
all matches are kept until a later size rules them out.

A loop that makes an iterator for each batch could thus choose its batches. So the iterators that such a loop passes
over are counted, and limited. A loop that takes several batches from an iterator may peek between iterators, and any
loop may read a whole epoch without training, as an evaluation does.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from isles.proto.errors import UsageError

NOT_A_DRAW: Final = (
    "This step's batch was not drawn from the loader of the PrivacyBudget after the Learner started, or it is not the "
    "next whole sample. Iterate over privacy.batches() inside the `with` block, and use each batch once, in order and "
    "with all its rows, even an empty one. With BatchMemoryManager, write `for batch in parts`, not "
    "`next(iter(parts))`."
)
"""It states no size, since sizes are private."""
DISCARDED: Final = (
    "This loop keeps drawing batches that it does not train on. Choosing batches by their size or content uses some "
    "rows more often than epsilon assumes. Write `for batch in privacy.batches()`, and train on each batch, even an "
    "empty one. To look at examples, use another loader."
)
DISCARDS_FREE: Final = 3
DISCARDS_PER_STEP: Final = 0.01
"""Allowances for peeks. Choosing batches within them raises a row's sample rate by about 1 %."""


@dataclass(eq=False)
class _Epoch:
    """One iterator over the sampler. All links point forward, so past epochs are freed."""

    first: Draw | None = None
    following: _Epoch | None = None
    is_read_whole: bool = False


@dataclass(eq=False)
class Draw:
    size: int
    sample_rate: float
    epoch: _Epoch
    following: Draw | None = None

    def successors(self) -> Iterator[tuple[Draw, int]]:
        """Yield the draws that a loop may use after this one, each with the number of batches that it then discards."""
        if self.following is not None:
            yield self.following, 0
        epoch, num_discards = self.epoch.following, 0
        while epoch is not None:
            if epoch.first is not None:
                yield epoch.first, num_discards
                num_discards += self is self.epoch.first and not epoch.is_read_whole
            epoch = epoch.following


class _Match(NamedTuple):
    """A way to explain the step so far: its latest draw, the rows left of that, and the rate of each of its draws."""

    draw: Draw
    num_left: int = 0
    sample_rates: tuple[float, ...] = ()


class DrawTracker:
    """Records a sampler's draws until `close`. One other thread may draw while the training thread steps.

    `num_prefetched` is the number of draws that the loader makes ahead of the loop.
    """

    def __init__(self, sampler: Any, num_prefetched: int = 0) -> None:
        self._num_prefetched = num_prefetched
        self._num_steps = 0
        self._sampler, self._sampler_class = sampler, type(sampler)
        self._epoch = _Epoch()
        self.latest = Draw(0, 0.0, self._epoch)
        self._matches = {_Match(self.latest): 0}
        """Each with the fewest discarded batches that explain it."""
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
        epoch.is_read_whole = len(self._sampler) > self._num_prefetched

    def consume(self, size: int) -> None:
        """Add a backward pass over `size` examples to the step. Raises UsageError if no unused draw has them."""
        matches = []
        for (draw, num_left, rates), num_discards in self._matches.items():
            if rates and size <= num_left:
                matches.append((_Match(draw, num_left - size, rates), num_discards))
            if num_left == 0:
                matches += [
                    (_Match(later, later.size - size, (*rates, later.sample_rate)), num_discards + num_passed)
                    for later, num_passed in draw.successors()
                    if size <= later.size
                ]
        self._keep(matches)

    def require_whole(self) -> None:
        """Raise UsageError if the step so far ends inside a draw."""
        self._keep([(match, num_discards) for match, num_discards in self._matches.items() if match.num_left == 0])

    def finish_step(self) -> tuple[int, float]:
        """Return upper bounds on the step's number of draws and their sample rate.

        Raises UsageError like `require_whole`, or if the loop has discarded too many batches.
        """
        self.require_whole()
        self._num_steps += 1
        if min(self._matches.values()) > DISCARDS_FREE + DISCARDS_PER_STEP * self._num_steps:
            raise UsageError(DISCARDED)
        rates = [match.sample_rates for match in self._matches]
        self._keep([(_Match(match.draw), num_discards) for match, num_discards in self._matches.items()])
        return max(map(len, rates)), max(map(max, rates))

    def _keep(self, matches: list[tuple[_Match, int]]) -> None:
        if not matches:
            raise UsageError(NOT_A_DRAW)
        self._matches = dict(sorted(matches, key=lambda pair: pair[1], reverse=True))  # the last of equal keys stays
