"""The step numbers that no worker has been given. Pure."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence

from isles.proto.messages import Lane

type Block = tuple[int, int]
"""The first number, and the one after the last."""


class FreeNumbers:
    """The numbers in `gaps`, and all from `top` on."""

    def __init__(self, gaps: Iterable[Block], top: int) -> None:
        self._edges = [top]
        """Ascending. A free block begins at each even position, and ends at the next."""
        for gap in gaps:
            self.add(*gap)

    @property
    def top(self) -> int:
        return self._edges[-1]

    @property
    def gaps(self) -> list[Block]:
        return list(zip(self._edges[::2], self._edges[1::2], strict=False))

    @property
    def num_given(self) -> int:
        return self.top - sum(end - first for first, end in self.gaps)

    def add(self, first: int, end: int) -> None:
        self._mark(first, end, is_free=True)

    def remove(self, first: int, end: int) -> None:
        self._mark(first, end, is_free=False)

    def skip_to(self, num_given: int) -> None:
        """Remove the lowest numbers until this many are given."""
        missing = num_given - self.num_given
        for first, end in [*self.gaps, (self.top, self.top + missing)]:
            self.remove(first, min(end, first + missing))
            missing -= end - first

    def go_back_to(self, num_given: int) -> None:
        """Add the highest numbers again until this many are given."""
        top = num_given
        for first, end in self.gaps:
            top += end - first if first < top else 0
        self.add(top, self.top)

    def lowest(self, end: int, avoided: Sequence[Lane]) -> Block:
        """Return the lowest free block before `end` that is outside these lanes. It is empty if there is none."""
        for start, limit in [*self.gaps, (self.top, end)]:
            first = start
            for _ in avoided:  # bounded, since lanes from different times may cover all numbers
                stripes = [lane.stripe_from(first) for lane in avoided]
                if (after := max(last if begin <= first else first for begin, last in stripes)) == first:
                    break
                first = after
            ahead = [begin for lane in avoided if (begin := lane.stripe_from(first)[0]) > first]
            if first < (stop := min(limit, end, *ahead)):
                return first, stop
        return end, end

    def _mark(self, first: int, end: int, *, is_free: bool) -> None:
        if first < end:
            low, high = bisect_left(self._edges, first), bisect_right(self._edges, end)
            self._edges[low:high] = [edge for edge, index in ((first, low), (end, high)) if index % 2 != is_free]
