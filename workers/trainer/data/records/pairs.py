"""Decide which of two columns holds the first text of a pair. A change needs a new `data_version`."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from isles.proto.errors import UsageError, shown
from isles.workers.trainer.data.formats.detection import suffix_of
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.values import column_key

ROLES: Final = (
    ("premise", "hypothesis"),
    (
        "query question prompt instruction",
        "document doc passage paragraph sentence answer response reply completion output candidate",
    ),
    ("anchor", "positive"),
    ("first left", "second right"),
)
"""Words for the first and the second text, where pretrained models agree on the order."""
HEADER_SUFFIXES: Final = (".csv", ".tsv", ".xlsx", ".xlsm")
"""In these formats, the author sees the order of the columns."""


def ordered_pair(path: Path, texts: Sequence[str], label: str, columns: Sequence[str], notes: Notes) -> list[str]:
    """Order two of a file's `columns` by their names, or else as the file does.

    Raises:
        UsageError: If the names do not tell, and the file's order may only be that of the alphabet.
    """
    positions = {column_key(name): number for number, name in enumerate(columns)}
    first, second = sorted(texts, key=lambda name: positions.get(name, len(columns)))  # the first row may lack one
    kept, swapped = (f"--text-column {shlex.quote(names)}" for names in (f"{first},{second}", f"{second},{first}"))
    if _precedes(second, first):
        place = f"{shown(second)} before {shown(first)}"
        remedy = f"Give the model its texts in this order, or pass {kept}."
        notes.add("Reordered", "pair of columns", "by their names", place, remedy)
        return [second, first]
    is_sorted = list(columns) in (sorted(columns), sorted(columns, key=column_key))
    is_chosen = suffix_of(path) in HEADER_SUFFIXES and not first < label < second
    if is_sorted and not is_chosen and not _precedes(first, second):
        raise UsageError(
            f"The columns of {path} are sorted by name, so it is not clear which text of a pair comes first. Pass "
            f"{kept} or {swapped}."
        )
    return [first, second]


def _precedes(first: str, second: str) -> bool:
    """Return whether the names say so, as `premise` and `hypothesis` or `text_a` and `text_b` do."""
    one, other = (set(re.findall(r"[^\W\d_]+", name)) for name in (first, second))
    own, others = one - other, other - one
    if any(own.intersection(before.split()) and others.intersection(after.split()) for before, after in ROLES):
        return True
    differences = [pair for pair in zip(first, second, strict=False) if pair[0] != pair[1]]
    return len(first) == len(second) and differences in ([("0", "1")], [("1", "2")], [("a", "b")])
