"""Find the column that marks each row of a table as training, validation or test data, and select rows by it.

These rules decide which rows a stored run trains on, so changing them needs a new `data_version`.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from isles.proto.errors import UsageError, shown
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.fields import HARMLESS
from isles.workers.trainer.data.records.values import FLAG_WORDS, column_key, is_empty
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.split_names import split_word, whole_split

NO_COLUMN: Final = "none"
"""The value of --split-column that turns the search off."""
VALUES_MAX: Final = 20
"""A column with more different values holds something else."""
VALUE_CHARS_MAX: Final = 40
STRAY_SHARE_MAX: Final = 0.05
STRAY_ROWS_MAX: Final = 10
"""Any column of splits may have a few other values, such as typos. The search drops one that exceeds both limits."""
HELD_OUT: Final = frozenset({"validation", "test"})
FLAG_COLUMN: Final = re.compile(r"is[\W_]?(train|training|test|holdout|val|validation)")
"""`is_valid` and `is_dev` more often mean something else."""
OTHER_MEANING: Final = f"If the column means something else, pass --split-column {NO_COLUMN}."

Records = Iterator[tuple[str, Any]]


class MarkedRows(NamedTuple):
    """The rows of one split. Rows without a mark are training data."""

    column: str
    split: str
    reported: frozenset[str] = frozenset()
    """The other splits whose rows are named in a warning, because nothing else reads them."""
    keeps_column: bool = False

    def split_of(self, record: Any) -> str:
        return _mark(self.column, _cell(record, self.column)) or "train"

    def wants(self, record: Any, place: str, notes: Notes) -> bool:
        """Return whether a record is in this split. Others may be added to `notes`."""
        if (split := self.split_of(record)) in self.reported:
            notes.skip("row", f"the column {shown(self.column)} marks it as {split} data", place, OTHER_MEANING)
        return split == self.split

    def select(self, records: Iterable[tuple[str, Any]], notes: Notes) -> Records:
        """Yield the `(place, record)` pairs of this split."""
        for place, record in records:
            if not self.wants(record, place, notes):
                continue
            if self.keeps_column or not isinstance(record, dict):
                yield place, record
            else:
                yield place, {name: value for name, value in record.items() if column_key(name) != self.column}


@dataclass
class MarkedFiles:
    """The files of which a split takes only some rows."""

    train: dict[Path, MarkedRows] = field(default_factory=dict)
    validation: dict[Path, MarkedRows] = field(default_factory=dict)

    def of_split(self, *, is_training: bool) -> dict[Path, MarkedRows]:
        return self.train if is_training else self.validation


class SplitColumns:
    """The values of those columns of a source that may mark its splits.

    Args:
        settings: Those of the source.
        taken: Names of columns that have another meaning.
        num_needed: The columns that an example is made of. A table without a further one has no marks, unless the
            column's name says so.
    """

    def __init__(self, settings: DataSettings, taken: Iterable[str] = (), num_needed: int = 1) -> None:
        self._given = column_key(settings.split_column)
        self.is_enabled = self._given != NO_COLUMN and bool(self._given or settings.data_rules.reads_split_columns)
        flags = (settings.text_column, settings.prompt_column, settings.completion_column, settings.label_column)
        self._ruled_out = {*taken, *(column_key(name) for flag in flags for name in (flag, *flag.split(",")))}
        self._num_needed = num_needed
        self._values: dict[str, set[str]] = defaultdict(set)
        self._names: set[str] = set()
        self._counts: Counter[str] = Counter()
        self._strays: Counter[str] = Counter()
        self._num_rows = 0

    @property
    def candidates(self) -> list[str]:
        """The columns that may still turn out to mark splits."""
        return [name for name in self._values if self._values[name] or _is_named(name) or self._given]

    def add(self, record: Any) -> dict[str, str]:
        """Count a record, and return its split by each of the `candidates` that it has."""
        if not isinstance(record, dict) or not self.is_enabled:
            return {}
        self._num_rows += 1
        splits = {}
        for name in [self._given] if self._given else self._columns_of(record):
            if value := _cell(record, name):
                self._counts[name] += 1
                self._values[name].add(value[: VALUE_CHARS_MAX + 1])
                splits[name] = _mark(name, value) or "train"
                self._strays[name] += self._is_stray(name, value)
                if not self._given and not self._is_plausible(name):
                    self._ruled_out.add(name)
                    del self._values[name], splits[name]
            elif self._given or _is_named(name):
                self._values.setdefault(name, set())
        return splits

    def choose(self, source: str, *, is_validation: bool = False, is_sample: bool = False) -> MarkedRows | None:
        """Return the rows to read, or None if no column divides the records.

        With `is_validation`, the records are those of `--eval-data`. With `is_sample`, the source has further ones.

        Raises:
            UsageError: If several columns do, or the one that does marks no row for training.
        """
        found = {name: self._splits(name) for name in self.candidates}
        if self._given and not is_validation and not any(found.get(self._given, set()) & {"train", *HELD_OUT}):
            raise UsageError(
                f"{source} has no column {shown(self._given)} with values such as train and test. Correct "
                "--split-column, or pass '' for this source."
            )
        is_open = is_sample and not is_validation
        names = [name for name in found if self._divides(name, found[name], is_open=is_open)]
        names = ["split"] if "split" in names else names
        names = [name for name in names if found[name] & HELD_OUT] or names[:1]
        if len(names) > 1:
            raise UsageError(
                f"The columns {', '.join(map(shown, names[:10]))} of {source} all mark splits. Choose one with "
                f"--split-column, or pass --split-column {NO_COLUMN} to use all rows."
            )
        if not names:
            return None
        name, splits = names[0], found[names[0]]
        if is_validation:
            return MarkedRows(name, max(splits & HELD_OUT), frozenset({"train", "test"} - {max(splits & HELD_OUT)}))
        if splits <= HELD_OUT and not (is_sample and self._given):
            remedy = f" If later rows are training data, pass --split-column {shown(name)}." * is_sample
            raise UsageError(
                f"The column {shown(name)} marks the rows of {source} as {' and '.join(sorted(splits))} data. Pass "
                f"training data, or --split-column {NO_COLUMN} to train on them.{remedy}"
            )
        return MarkedRows(name, "train", HELD_OUT)

    def _columns_of(self, record: dict[str, Any]) -> Iterator[str]:
        for name, value in record.items():
            self._names.add(key := column_key(name))
            inner = (f"{key}.{column_key(part)}" for part in value) if isinstance(value, dict) else ()
            yield from (one for one in (key, *filter(_is_named, inner)) if one not in self._ruled_out)

    def _is_stray(self, name: str, value: str) -> bool:
        """A column needs a name such as `split` to have many other values beside the marks."""
        if self._given or _is_named(name):
            return False
        return not (_mark(name, value) if FLAG_COLUMN.fullmatch(name) else _is_short(value) and whole_split(value))

    def _is_plausible(self, name: str) -> bool:
        has_few_strays = self._strays[name] <= max(STRAY_ROWS_MAX, STRAY_SHARE_MAX * self._counts[name])
        return len(self._values[name]) <= VALUES_MAX and has_few_strays

    def _splits(self, name: str) -> set[str]:
        """Return the marks in a column, with "other" for other values and "blank" for rows without one."""
        splits = {(not self._is_stray(name, value) and _mark(name, value)) or "other" for value in self._values[name]}
        return splits | ({"blank"} if self._counts[name] < self._num_rows else set())

    def _divides(self, name: str, splits: set[str], *, is_open: bool) -> bool:
        """With `is_open`, rows that were not seen may have the missing marks."""
        if self._given:
            return is_open or bool(splits & HELD_OUT)
        if _is_named(name):  # `test` beside `control` is an experiment
            is_marked = "train" in splits or splits >= HELD_OUT or ("other" not in splits and splits != {"blank"})
            return is_marked and (is_open or (len(splits) > 1 and bool(splits & HELD_OUT)))
        is_spare = len(self._names - HARMLESS - {"", name}) >= self._num_needed
        has_few_strays = self._strays[name] <= STRAY_SHARE_MAX * self._counts[name]
        return is_spare and has_few_strays and "train" in splits and (is_open or bool(splits & HELD_OUT))


def may_mark_splits(column: str, settings: DataSettings, values: Iterable[str] = ()) -> bool:
    """Return whether a column's name or some of its `values` suggest that it marks splits, or has a field that does."""
    given, key = column_key(settings.split_column), column_key(column)
    is_given = bool(given) and key in (given, given.partition(".")[0])
    is_likely = _is_named(key) or FLAG_COLUMN.fullmatch(key) or any(map(whole_split, filter(_is_short, values)))
    return is_given or (settings.data_rules.reads_split_columns and bool(is_likely))


@lru_cache(1024)
def _is_named(column: str) -> bool:
    pattern = r"(?<![a-z])(data|dataset|traintest)?splits?(name|type)?(?![a-z])|^partition$"
    return re.search(pattern, column) is not None


def _is_short(value: str) -> bool:
    return len(value) <= VALUE_CHARS_MAX


def _cell(record: Any, column: str) -> str:
    """Return a column or a nested field as text, which is empty if it is missing."""
    fields = {column_key(name): value for name, value in record.items()} if isinstance(record, dict) else {}
    if column not in fields and "." in column:
        outer, _, inner = column.partition(".")
        return _cell(fields.get(outer), inner)
    value = fields.get(column)
    return "" if is_empty(value) else str(value).strip() if isinstance(value, str | int | float) else "?"


def _mark(column: str, value: str) -> str | None:
    return _short_mark(column, value) if _is_short(value) else None


@lru_cache(1024)
def _short_mark(column: str, value: str) -> str | None:
    flag = FLAG_COLUMN.fullmatch(column)
    if flag and (is_set := (FLAG_WORDS | {"1": True, "0": False}).get(value.lower().removesuffix(".0"))) is not None:
        split = whole_split(flag[1])
        return split if is_set else "test" if split == "train" else "train"
    return whole_split(value, is_expected=True) or split_word(value)
