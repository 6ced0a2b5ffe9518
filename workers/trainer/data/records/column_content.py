"""Tell columns of text from those of names, dates and identifiers, by their values."""

import re
from collections import Counter
from collections.abc import Mapping
from typing import Final, Literal

PROBED_CELLS: Final = 5000
"""The first cells of a column decide what it holds."""
TEXT_SHARE: Final = 0.25
"""Share of a text column's cells that must look like text. Many short reviews look like names."""
NAME_WORDS_MAX: Final = 4
DATE_WORDS_MAX: Final = 8
PAIR_RATIO_MAX: Final = 1.5
"""Two columns whose mean lengths differ by at most this factor hold the same kind of text."""
LETTERS_PER_WORD: Final = 5

_EAST_ASIAN: Final = re.compile("[\u3040-\u30ff\u3400-\u9fff]")
"""Chinese and Japanese have no spaces, and about two characters per word."""
_UNSPACED: Final = re.compile("[\u0e00-\u109f\u1780-\u17ff]+|[A-Za-z]{30,}")
"""Thai, Lao, Tibetan, Burmese and Khmer, and sequences such as DNA."""
_YEAR_OR_TIME: Final = re.compile(r"(?<!\d)((19|20)\d\d|\d?\d:\d\d)(?!\d)")
_IDENTIFIER: Final = re.compile(r"[\d@_/\\]")

Kind = Literal["text", "title", "name", "code"]
"""A title has only capitalised words. A name is a short title or a single word. A code is a date or an identifier."""


class ColumnContent:
    """The kinds and lengths of a column's cells."""

    def __init__(self) -> None:
        self._kinds: Counter[Kind] = Counter()
        self._num_words = 0.0

    def add(self, cell: str) -> None:
        if cell and self._kinds.total() < PROBED_CELLS:
            unspaced = len(_EAST_ASIAN.findall(cell)) / 2 + sum(map(len, _UNSPACED.findall(cell))) / LETTERS_PER_WORD
            self._kinds[_kind_of(cell, unspaced)] += 1
            self._num_words += max(len(cell.split()), unspaced)

    def holds(self, *kinds: Kind) -> bool:
        return sum(self._kinds[kind] for kind in kinds) > TEXT_SHARE * self._kinds.total()

    @property
    def mean_words(self) -> float:
        return self._num_words / max(1, self._kinds.total())


def _kind_of(cell: str, unspaced_words: float) -> Kind:
    words = cell.split()
    if len(words) <= DATE_WORDS_MAX and _YEAR_OR_TIME.search(cell):
        letters = sum(map(str.isalpha, cell)) + 2 * len(_EAST_ASIAN.findall(cell))
        if letters <= 3 * sum(map(str.isdigit, cell)):
            return "code"
    if not any(map(str.isalpha, cell)):
        return "code"
    if unspaced_words > 2:
        return "text"
    if len(words) == 1:
        return "code" if _IDENTIFIER.search(cell) and not unspaced_words else "name"
    if cell[-1] in "!?" or not all(word[0].isupper() for word in words if word[0].isalpha()):
        return "text"
    return "name" if len(words) <= NAME_WORDS_MAX else "title"


def text_columns(columns: Mapping[str, ColumnContent]) -> list[str]:
    """Return the column of texts, or the two of a pair. Return none if several readings are plausible."""
    texts = [name for name, content in columns.items() if content.holds("text", "title")]
    names = [name for name, content in columns.items() if name not in texts and content.holds("name")]
    if not texts:
        return names if len(names) == 1 else []
    lengths = sorted(columns[name].mean_words for name in texts)
    are_sentences = lengths[0] > NAME_WORDS_MAX
    if len(texts) == 1:
        has_rival = any(PAIR_RATIO_MAX * columns[name].mean_words >= lengths[0] for name in names)
        return [] if has_rival and not are_sentences else texts
    have_same_style = len({columns[name].holds("text") for name in texts}) == 1
    have_same_length = lengths[-1] <= PAIR_RATIO_MAX * lengths[0]
    return texts if len(texts) == 2 and have_same_style and (are_sentences or have_same_length) else []
