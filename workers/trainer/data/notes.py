"""Collect what was skipped or changed while reading data, as one warning per cause."""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Any, Final

from isles.proto.errors import shown
from isles.proto.runtime.quantities import counted as counted  # noqa: PLC0414
from isles.workers.trainer.data.row_counts import RowCounts

PLACES_MAX: Final = 10
"""Files or rows named in one warning. The rest are counted, so that memory and output stay bounded."""

FIELDS_MAX: Final = 200
"""Fields named in one warning. Only data that uses its values as field names has more."""


TALLIED: Final = "Tallied"
"""The verb of items that are usual. They are counted by `tallies`, and give no warning."""


class RecordError(Exception):
    """A record cannot be trained on. It is skipped and reported, with this message as the reason."""


class UnwantedError(RecordError):
    """A record is empty, unlabelled, or not meant for training, so skipping it loses nothing."""


class Notes:
    """Warnings grouped by cause, each with a count and its first places."""

    def __init__(self) -> None:
        self.totals: Counter[str] = Counter()
        self.splits = {"train": RowCounts()}
        self.split = "train"
        """The split that is being read."""
        self._counts: Counter[tuple[str, str, str]] = Counter()
        self._places: dict[tuple[str, str, str], list[str]] = {}
        self._remedies: dict[tuple[str, str, str], str] = {}
        self._ignored: dict[tuple[str, str], dict[str, str]] = {}

    @property
    def rows(self) -> RowCounts:
        """The counts of the split that is being read."""
        return self.splits.setdefault(self.split, RowCounts())

    @rows.setter
    def rows(self, counts: RowCounts) -> None:
        self.splits[self.split] = counts

    def add(self, verb: str, noun: str, reason: str, place: object, remedy: str = "") -> None:
        """Count one item of a warning such as "Skipped 2 rows (no text): a.csv, line 3; a.csv, line 9"."""
        self.totals[f"{verb} {noun}"] += 1
        self._counts[verb, noun, reason] += 1
        self._remedies[verb, noun, reason] = remedy
        places = self._places.setdefault((verb, noun, reason), [])
        if len(places) < PLACES_MAX:
            places.append(str(place))

    def skip(self, noun: str, reason: str, place: object, remedy: str = "") -> None:
        """Count a skipped file, row, split or image."""
        self.add("Skipped", noun, reason, place, remedy)

    def reject(self, noun: str, error: RecordError, place: object) -> None:
        """Count a skipped record, which is lost unless it is unwanted."""
        self.skip(noun, str(error), place)
        if not isinstance(error, UnwantedError):
            self.rows.lose(str(error), str(place))

    def ignore(self, noun: str, name: str, place: object, remedy: str) -> None:
        """Name a field in a warning such as "Ignored the columns 'a', 'b' (first at a.csv, line 2)"."""
        names = self._ignored.setdefault((noun, remedy), {})
        if name not in names and len(names) <= FIELDS_MAX:
            names[name] = str(place)

    def tallies(self) -> str:
        """Return the counts of the `TALLIED` items as the end of a summary, such as "; empty input in 2 rows"."""
        items = self._counts.items()
        return "".join(
            f"; {reason} in {counted(count, noun)}" for (verb, noun, reason), count in items if verb == TALLIED
        )

    def state(self) -> dict[str, Any]:
        """Return everything collected so far, as JSON values."""
        return {
            "added": [[key, count, self._places[key], self._remedies[key]] for key, count in self._counts.items()],
            "ignored": list(self._ignored.items()),
            "splits": {name: counts.state() for name, counts in self.splits.items()},
            "split": self.split,
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from the result of `state`, in notes that are still empty."""
        for (verb, noun, reason), count, places, remedy in state["added"]:
            key = verb, noun, reason
            self.totals[f"{verb} {noun}"] += count
            self._counts[key], self._places[key], self._remedies[key] = count, places, remedy
        self._ignored = {(noun, remedy): names for (noun, remedy), names in state["ignored"]}
        self.splits = {name: RowCounts.restored(counts) for name, counts in state["splits"].items()}
        self.split = state["split"]

    def sentences(self) -> tuple[str, ...]:
        """Return the warnings in order of first occurrence, followed by those about ignored fields."""
        sentences = []
        for (verb, noun, reason), count in self._counts.items():
            if verb == TALLIED:
                continue
            places = "; ".join(self._places[verb, noun, reason])
            more = f"; and {count - PLACES_MAX:,} more" if count > PLACES_MAX else ""
            remedy = self._remedies[verb, noun, reason]
            sentences.append(f"{verb} {counted(count, noun)} ({reason}): {places}{more}. {remedy}".rstrip())
        for (noun, remedy), names in self._ignored.items():
            groups = groupby(list(names)[:FIELDS_MAX], names.__getitem__)
            listed = ", ".join(f"{', '.join(map(shown, group))} (first at {place})" for place, group in groups)
            more = ", and more" if len(names) > FIELDS_MAX else ""
            sentences.append(f"Ignored the {noun}{'s' * (len(names) > 1)} {listed}{more}. {remedy}")
        # File names need not be Unicode.
        return tuple(sentence.encode(errors="backslashreplace").decode() for sentence in sentences)


Deferred = Sequence[tuple[Callable[..., None], tuple[Any, ...]]]
"""Methods of a `Notes`, each with its arguments."""


class DeferredNotes(Notes):
    """Holds back the warnings for `target`, so that those of records which were read ahead reach it in order."""

    def __init__(self, target: Notes) -> None:
        super().__init__()
        self._target = target
        self._calls: list[tuple[Callable[..., None], tuple[Any, ...]]] = []

    def add(self, verb: str, noun: str, reason: str, place: object, remedy: str = "") -> None:
        self._calls.append((self._target.add, (verb, noun, reason, place, remedy)))

    def reject(self, noun: str, error: RecordError, place: object) -> None:
        self._calls.append((self._target.reject, (noun, error.with_traceback(None), place)))

    def ignore(self, noun: str, name: str, place: object, remedy: str) -> None:
        self._calls.append((self._target.ignore, (noun, name, place, remedy)))

    def take(self) -> Deferred:
        """Return the calls since the last `take`."""
        calls, self._calls = self._calls, []
        return calls
