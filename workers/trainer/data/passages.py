"""Cut validation text out of the training text that it was copied from, as with `head` or `tail`.

The constants decide the examples of a stored run, so changing one needs a new `data_version`.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

PASSAGE_CHARS_MIN: Final = 100
"""A shorter text may occur in other text by chance."""
PASSAGES_MAX: Final = 16
"""Each takes one search of all training text, so only the longest are kept."""
COMPARED_CHARS: Final = 1 << 22
"""A longer text is recognised by its start, which bounds the memory. No boilerplate is as long."""


class Passages:
    """Texts that are found only whole, so that a shared licence or a few common lines are no match."""

    def __init__(self) -> None:
        self._texts: list[tuple[int, str]] = []  # each one's length and start

    def add(self, blocks: Iterable[str]) -> Iterator[str]:
        """Yield the blocks of a text, and remember it."""
        start, length = "", 0
        for block in blocks:
            start += block[: COMPARED_CHARS - len(start)]
            length += len(block)
            yield block
        if length == len(start):
            length = len(start := start.strip())
        if length >= PASSAGE_CHARS_MIN:
            self._texts = sorted({*self._texts, (length, start)})[-PASSAGES_MAX:]

    def cut_from(self, blocks: Iterable[str], on_cut: Callable[[], None]) -> Iterator[str]:
        """Yield a text without the passages."""
        overlap = max((len(start) for _, start in self._texts), default=0)
        pending, done = "", 0  # a long passage may end beyond `pending`
        for block in chain(filter(None, blocks), [""]):
            pending += block
            if block and len(pending) < 2 * overlap:
                continue
            end = len(pending) - overlap if block else len(pending)
            for first, last in sorted(self._spans(pending, end)):
                if first >= done:
                    on_cut()
                    yield pending[done:first]
                done = max(done, last)
            yield pending[done:end]
            pending, done = pending[end:], max(0, done - end)

    def _spans(self, text: str, end: int) -> Iterator[tuple[int, int]]:
        """Yield the bounds of the passages that begin before `end`."""
        for length, start in self._texts:
            last = 0
            while 0 <= (first := text.find(start, last)) < end:
                yield first, (last := first + length)
