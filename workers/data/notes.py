"""Collect what was skipped or changed while reading data, as one warning per cause."""

from __future__ import annotations

from collections import Counter
from typing import Final

PLACES_MAX: Final = 10
"""Files or rows named in one warning. The rest are counted, so that memory and output stay bounded."""


class RecordError(Exception):
    """A record cannot be trained on. It is skipped and reported, with this message as the reason."""


class Notes:
    """Warnings grouped by cause, each with a count and its first places."""

    def __init__(self) -> None:
        self.totals: Counter[str] = Counter()
        self._counts: Counter[tuple[str, str, str]] = Counter()
        self._places: dict[tuple[str, str, str], list[str]] = {}

    def add(self, verb: str, noun: str, reason: str, place: object) -> None:
        """Count one item of a warning such as "Skipped 2 rows (no text): a.csv, line 3; a.csv, line 9"."""
        self.totals[f"{verb} {noun}"] += 1
        self._counts[verb, noun, reason] += 1
        places = self._places.setdefault((verb, noun, reason), [])
        if len(places) < PLACES_MAX:
            places.append(str(place))

    def skip(self, noun: str, reason: str, place: object) -> None:
        """Count a skipped file, row, split or image."""
        self.add("Skipped", noun, reason, place)

    def sentences(self) -> tuple[str, ...]:
        """Return the warnings in order of first occurrence."""
        sentences = []
        for (verb, noun, reason), count in self._counts.items():
            places = "; ".join(self._places[verb, noun, reason])
            more = f"; and {count - PLACES_MAX:,} more" if count > PLACES_MAX else ""
            sentence = f"{verb} {counted(count, noun)} ({reason}): {places}{more}."
            sentences.append(sentence.encode(errors="backslashreplace").decode())  # file names need not be Unicode
        return tuple(sentences)


def counted(count: int, noun: str) -> str:
    """Format a count with its noun: "1 row", "2,000 rows"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
