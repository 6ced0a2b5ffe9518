"""Turn records with a text, or a pair of texts, and a label into the examples of a classifier."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack
import numpy as np

from isles.proto.errors import UsageError, shown
from isles.workers.trainer.data.encoder import special_tokens
from isles.workers.trainer.data.formats.label_tables import label_names
from isles.workers.trainer.data.formats.readers import reading, table_batches
from isles.workers.trainer.data.formats.table import format_of
from isles.workers.trainer.data.notes import Notes, RecordError, UnwantedError
from isles.workers.trainer.data.records.column_content import ColumnContent, text_columns
from isles.workers.trainer.data.records.fields import HARMLESS, Report
from isles.workers.trainer.data.records.labels import (
    PLACEHOLDER,
    is_written_list,
    label_text,
    note_doubtful_labels,
    placeholder_meaning,
)
from isles.workers.trainer.data.records.layouts import QUESTIONS
from isles.workers.trainer.data.records.nested import NestedColumns, declared_names
from isles.workers.trainer.data.records.pairs import ordered_pair
from isles.workers.trainer.data.records.text_column import NUMBER
from isles.workers.trainer.data.records.values import as_text, column_key, is_empty
from isles.workers.trainer.data.row_keys import prefix_keys, row_key
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.split_column import MarkedFiles, MarkedRows
from isles.workers.trainer.data.storage.progress import ReadProgress
from isles.workers.trainer.data.storage.store import Keyed
from isles.workers.trainer.data.tables import table_rows
from isles.workers.trainer.data.text import PREVIEW_RECORDS
from isles.workers.trainer.data.token_checks import TokenChecks
from isles.workers.trainer.data.versions import DataRules

PROBED_ROWS: Final = 100_000
"""The rows of a file that decide its columns. A file that is sorted by label shows one label for a long time."""
ENCODED_TOGETHER: Final = 256
FRACTION: Final = re.compile(r"-?\d*[.,]\d+(e-?\d+)?")
CHOOSE: Final = "Choose the columns with --text-column and --label-column; for pairs, --text-column FIRST,SECOND."


class Columns(NamedTuple):
    texts: tuple[str, ...]
    label: str


class _Table:
    """Statistics of the columns of a file, collected from its rows."""

    def __init__(self, rows: Iterable[dict[str, Any]]) -> None:
        self.hashes: dict[str, set[int]] = defaultdict(set)
        self.contents: dict[str, ColumnContent] = defaultdict(ColumnContent)
        self.wordy, self.spaced, self.self_named = set[str](), set[str](), set[str]()
        self.count = 0
        self.names: list[str] = []
        """The columns of the widest row, as the file spells them."""
        for row in rows:
            self.count += 1
            self.names = list(row) if len(row) > len(self.names) else self.names
            for name, value in row.items():
                key, text = column_key(name), "" if is_empty(value) else str(value).strip()
                self.hashes[key].update([hash(text)] if text else [])
                self.contents[key].add(text if isinstance(value, str) else "")
                if isinstance(value, str) and any(map(str.isalpha, text)) and not NUMBER.fullmatch(text):
                    self.wordy.add(key)
                    self.spaced.update([key] if " " in text else [])
                self.self_named.update([key] if text.lower() == key else [])
        self.sizes = {key: len(values) for key, values in self.hashes.items() if key and key not in HARMLESS}
        self.with_text = {key for key in self.wordy if key and self.contents[key].holds("text")}

    def guess_labels(self, settings: DataSettings) -> list[str]:
        named = {"text", *map(column_key, settings.text_column.split(","))}
        texts = self.spaced | self.with_text if settings.data_rules.finds_texts_by_content else self.spaced
        labels = [key for key, size in self.sizes.items() if 0 < size <= self.count / 2 and key not in named]
        labels = [key for key in labels if self.sizes[key] > 1] or labels
        if not labels and len(self.sizes) == 2 and len(texts) == 1:  # too few rows for labels to repeat
            return [key for key in self.sizes if key not in texts]
        are_prompts = settings.data_rules.finds_texts_by_content and texts.intersection(labels, QUESTIONS)
        return [] if are_prompts else labels

    def guess_texts(self, label: str, rules: DataRules) -> list[str]:
        eligible = self.wordy.intersection(self.sizes) | (self.with_text if rules.finds_texts_by_content else set())
        texts = [key for key in self.hashes if key in eligible and key != label]
        texts = [key for key in texts if len(self.hashes[key]) > len(self.hashes[label])] or texts  # not its name
        if rules.finds_texts_by_content:
            return text_columns({key: self.contents[key] for key in texts})
        return [key for key in texts if key in self.spaced] or texts


def find_columns(path: Path, rows: Iterable[dict[str, Any]], settings: DataSettings, notes: Notes) -> Columns | None:
    """Choose the columns by the settings, the usual names, and else their values. Return None without rows."""
    table = _Table(rows)
    if not table.count:
        return None
    names = list(table.hashes)
    failure = f"{path} has the columns {', '.join(map(shown, names[:50]))}"

    labels = [name for name in label_names(settings) if name in names][:1]
    if not labels and not settings.label_column:
        labels = table.guess_labels(settings)
        if table.self_named.intersection(labels):
            raise UsageError(f"{failure}, which look like an example. Add a first row that names the columns.")
    if len(labels) != 1:
        raise UsageError(f"{failure}, and it is not clear which holds the labels. {CHOOSE}")

    if given := column_key(settings.text_column):
        texts = [given] if given in names else [column_key(name) for name in given.split(",")]
    elif "text" in names:
        texts = [name for name in ("text", "text_pair") if name in names]
    else:
        texts = table.guess_texts(labels[0], settings.data_rules)
        if len(texts) == 2 and settings.data_rules.orders_pairs_by_meaning:
            texts = ordered_pair(path, texts, labels[0], table.names, notes)
    if len(texts) not in (1, 2) or labels[0] in texts or not set(texts) <= set(names):
        raise UsageError(f"{failure}, and it is not clear which hold the text. {CHOOSE}")
    return Columns(tuple(texts), labels[0])


def decode_example(stored: bytes) -> tuple[dict[str, list[int]], str]:
    """Return the model's inputs and the label of a stored example."""
    inputs, label = msgpack.unpackb(stored)
    return inputs, label


def label_of(stored: bytes) -> str:
    return decode_example(stored)[1]


class LabelledTextBuilder:
    """Converts files to stored examples. Without a tokenizer, the tokens are UTF-8 bytes."""

    def __init__(
        self, settings: DataSettings, tokenizer: Any, context: int, vocab_size: int, marked: MarkedFiles, notes: Notes
    ) -> None:
        self._marked = marked
        self._settings = settings
        self._tokenizer = tokenizer
        self._context = context
        self._notes = notes
        self._checks = TokenChecks(tokenizer, vocab_size, notes)
        self._tokens: set[int] = set()
        self._columns: Columns | None = None
        self._declared: dict[str, None] = {}
        self._found: set[str] = set()
        self._nested = NestedColumns(settings)
        self._training_files: list[Path] = []
        self._count = 0
        self._longest = 1
        self._previews: list[dict[str, Any]] = []

    def examples(self, files: list[Path], progress: ReadProgress) -> Iterator[bytes]:
        """Yield the examples of one split. The training split must come first."""
        self._training_files = self._training_files or files
        marked = self._marked.of_split(is_training=files is self._training_files)
        for path in files:
            rows = self._rows(path, progress, marked.get(path))
            while group := list(islice(rows, ENCODED_TOGETHER)):
                places, texts, labels = zip(*group, strict=True)
                for inputs, parts, label in zip(self._encode(places, texts), texts, labels, strict=True):
                    self._longest = max(self._longest, len(inputs["input_ids"]))
                    # Many tokenizers of classifiers ignore case and spacing, so such variants count as copies.
                    key = row_key([part.lower().split() for part in parts], label)
                    yield Keyed(msgpack.packb([inputs, label]), [(0, key)], prefix_keys(map(str.lower, parts)))

    def describe(self) -> dict[str, Any]:
        """Return the metadata of all splits, once they have been read."""
        assert self._columns is not None
        names = sorted(self._found.difference(self._declared))
        column = shown(self._columns.label)
        if all(map(NUMBER.fullmatch, names)) and any(map(FRACTION.fullmatch, names)):
            what = "scores or lists of labels" if any("," in name for name in names) else "scores"
            raise UsageError(
                f"The column {column} holds {what}, not classes. Give each row one whole number or name, or write a "
                "custom task."
            )
        if len(names) > max(100, self._count / 2):
            raise UsageError(f"The column {column} has {len(names):,} labels in {self._count:,} rows. {CHOOSE}")
        if all(re.fullmatch(r"-?\d+", name) for name in names):
            names.sort(key=int)
        note_doubtful_labels(names, self._notes)
        return {
            "layout": "labelled text" if len(self._columns.texts) == 1 else "labelled pairs",
            "columns": [*self._columns.texts, self._columns.label],
            "labels": [*self._declared, *names],
            "num_records": self._count,
            "longest": self._longest,
            "special_token_ids": sorted(self._tokens.intersection(special_tokens(self._tokenizer).values())),
            "previews": self._previews,
        }

    def _choose_columns(self, path: Path, marked: MarkedRows | None) -> Columns | None:
        """Keep the columns of the earlier files if this one has them."""

        def probe() -> Iterator[dict[str, Any]]:
            rows = islice(table_rows(path, self._settings, Notes(), rows=marked), PROBED_ROWS)
            return (self._nested.flatten(record) for _, record in rows)

        earlier = self._columns
        if earlier and any({*earlier.texts, earlier.label} <= set(map(column_key, row)) for row in probe()):
            return earlier
        columns = find_columns(path, probe(), self._settings, self._notes)
        if earlier and columns and len(columns.texts) != len(earlier.texts):
            raise UsageError(f"{path} and an earlier file mix single texts and pairs. {CHOOSE}")
        self._columns = earlier or columns
        return columns

    @cached_property
    def _training_labels(self) -> set[str]:
        """Takes a further pass over the files, which only data with a placeholder needs."""
        labels = set()
        for path in self._training_files:
            if columns := self._choose_columns(path, marked := self._marked.train.get(path)):
                names = _declared_classes(path, columns.label)
                for _, record in table_rows(path, self._settings, Notes(), rows=marked):
                    with suppress(RecordError):
                        label = label_text(self._row(record).get(columns.label), self._settings.data_version)
                        labels.add(names.get(label, "") if names else label)
        return labels

    def _row(self, record: dict[str, Any]) -> dict[str, Any]:
        return {column_key(name): value for name, value in self._nested.flatten(record).items()}

    def _means_no_label(self, label: str) -> bool:
        rules = self._settings.data_rules
        if not rules.normalises_labels or label in self._declared or not PLACEHOLDER.fullmatch(label):
            return False
        return placeholder_meaning(label, self._training_labels) == "no label"

    def _rows(
        self, path: Path, progress: ReadProgress, marked: MarkedRows | None
    ) -> Iterator[tuple[str, list[str], str]]:
        columns = self._choose_columns(path, marked)
        names = _declared_classes(path, columns.label) if columns else {}
        self._declared.update(dict.fromkeys(names.values()))
        for place, record in table_rows(path, self._settings, self._notes, progress, marked):
            assert columns is not None
            row = self._row(record)
            value = row.pop(columns.label, None)
            if isinstance(value, list) or (self._settings.data_rules.normalises_labels and is_written_list(value)):
                raise UsageError(
                    f"{place} has a list of labels, {shown(value)}. Give each row one label, or write a custom task."
                )
            try:
                texts = [as_text(row.pop(name, None)).strip() for name in columns.texts]
                label = label_text(value, self._settings.data_version)
                label = names.get(label, "") if names else label
                if not label or not all(texts):
                    raise UnwantedError("no text" if label else "no label")
                "".join([*texts, label]).encode()
            except (RecordError, UnicodeEncodeError) as error:
                self._notes.reject(
                    "row", error if isinstance(error, RecordError) else RecordError("invalid Unicode"), place
                )
                continue
            if self._means_no_label(label):
                self._notes.skip("row", f'{shown(label)} means "no label"', place, "If it is a class, rename it.")
                continue
            Report(self._notes, place).ignored("column", row, CHOOSE)
            self._count += 1
            self._notes.rows.num_kept += 1
            self._found.add(label)
            if len(self._previews) < PREVIEW_RECORDS:
                parts = [{"text": "\n".join([*texts, ""]), "trained": False}, {"text": label, "trained": True}]
                self._previews.append({"text": "\n".join([*texts, label]), "parts": parts})
            yield place, texts, label

    def _encode(self, places: Iterable[str], texts: Iterable[list[str]]) -> Iterator[dict[str, list[int]]]:
        if self._tokenizer is None:
            yield from ({"input_ids": list("\n".join(parts).encode())} for parts in texts)
            return
        sides = [list(side) for side in zip(*texts, strict=True)]
        encoded = self._tokenizer(*sides, return_attention_mask=False, verbose=False)
        for index, place in enumerate(places):
            inputs = {name: values[index] for name, values in encoded.items()}
            self._checks.note_lost_text(" ".join(side[index] for side in sides), inputs["input_ids"], place)
            length = len(inputs["input_ids"])
            self._notes.rows.lengths[length if length > self._context else 0] += 1
            if length > self._context:
                reason = f"longer than {self._context} tokens"
                self._notes.add("Truncated", "row", reason, place, "Raise --context if the model allows it.")
                options = {"truncation": True, "max_length": self._context, "return_attention_mask": False}
                inputs = dict(self._tokenizer(*(side[index] for side in sides), **options))
            self._checks.check_range(np.array(inputs["input_ids"], np.int64), place)
            self._tokens.update(inputs["input_ids"])
            yield inputs


def _declared_classes(path: Path, column: str) -> dict[str, str]:
    """Return number -> name if the column is a `ClassLabel` of the datasets library."""
    if not format_of(path).is_image_table:  # only parquet and Arrow files have a schema
        return {}
    with reading(path), path.open("rb") as file:
        for batch in table_batches(path, file):
            return {str(number): name for number, name in enumerate(declared_names(batch.schema, column))}
    return {}
