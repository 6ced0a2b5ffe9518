"""Read the classes of images from `metadata.csv` and `metadata.jsonl`, as in the Hub's image folders.

A table has a `file_name` relative to its own folder and a label, and applies to the images at or below that folder.
"""

import os
import unicodedata
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from isles.proto.errors import UsageError, shown
from isles.workers.trainer.data.formats.readers import reading
from isles.workers.trainer.data.formats.table import format_of, read_records
from isles.workers.trainer.data.notes import Notes, RecordError, UnwantedError
from isles.workers.trainer.data.records.fields import Report
from isles.workers.trainer.data.records.labels import image_label
from isles.workers.trainer.data.records.layouts import Layouts
from isles.workers.trainer.data.records.nested import NestedColumns
from isles.workers.trainer.data.records.values import column_key, is_empty
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.split_column import MarkedRows

TABLE_NAMES: Final = ("metadata.csv", "metadata.jsonl")
FILE_COLUMNS: Final = ("file_name", "image_file_name", "filename", "file", "path", "image")
OTHER_LABELS: Final = "To take the classes from another column, pass --label-column."


def label_names(settings: DataSettings) -> list[str]:
    """Return the accepted names of the column of classes."""
    return [column_key(settings.label_column)] if settings.label_column else ["label", "labels", "class"]


def label_tables(source: Path, files: list[Path]) -> set[Path]:
    """Return the tables above `files`, up to `source` if that is a folder, and else up to their common folder."""
    if not files:
        return set()
    folders = {path.parent for path in files}
    root = source if source.is_dir() else Path(os.path.commonpath(list(folders)))
    folders |= {parent for folder in folders for parent in folder.parents if parent.is_relative_to(root)}
    return {folder / name for folder in folders for name in TABLE_NAMES if (folder / name).is_file()}


def tables_above(image: Path, tables: Container[Path]) -> list[Path]:
    """Return the tables that apply to a file."""
    folders = image.parents if format_of(image).holds == "image" else ()
    return [folder / name for folder in folders for name in TABLE_NAMES if folder / name in tables]


def _key(path: Path) -> str:
    """Return a path in a form that compares equal on macOS, which decomposes accents. Links are not followed."""
    return unicodedata.normalize("NFC", os.path.abspath(path))


class LabelTables:
    """The labels in the tables of one split. A name in a table is only compared with the files that were found.

    `marked` has the tables of which only some rows are in this split.
    """

    def __init__(
        self, paths: Iterable[Path], settings: DataSettings, notes: Notes, marked: Mapping[Path, MarkedRows]
    ) -> None:
        self._marked = marked
        self._other_splits: dict[str, tuple[MarkedRows, dict[str, Any], str]] = {}
        self.paths = set(paths)
        self._settings, self._notes = settings, notes
        self._labels: dict[str, set[str]] = defaultdict(set)
        self._unusable: dict[Path, str] = {}
        for path in sorted(self.paths):
            self._read(path)
        self._usable = self.paths.difference(self._unusable)

    def covers(self, image: Path) -> bool:
        """Return whether an image takes its class from a table and not from its folder."""
        return bool(self._usable and tables_above(image, self._usable))

    def wants(self, image: Path) -> bool:
        """Return False for an image that a table puts into another split."""
        if (found := self._other_splits.get(_key(image))) is None:
            return True
        rows, record, place = found
        return rows.wants(record, place, self._notes)

    def why_no_class(self, image: Path) -> RecordError:
        """Return the reason to skip a file that `classes` leaves out."""
        if not self.covers(image):
            return UnwantedError("not an image in a class folder")
        kind = RecordError if self._labels.get(_key(image)) else UnwantedError
        return kind(f"no single label in {' or '.join(TABLE_NAMES)}")

    def classes(self, files: list[Path], *, has_class_folders: bool) -> dict[Path, str]:
        """Return the class of each file that has exactly one.

        Raises:
            UsageError: If a table gives no labels, and no class folders can take its place.
        """
        remedy = f"A table of labels needs the columns file_name and label. {OTHER_LABELS}"
        for path, columns in self._unusable.items():
            if self._settings.label_column or not has_class_folders:
                raise UsageError(f"{path} gives no labels: its columns are {columns}. {remedy}")
            place = f"{path} with {columns}"
            self._notes.skip("file", "no labels, so the folder names are the classes", place, remedy)
        labels = {path: self._labels.get(_key(path), set()) for path in files if self.covers(path)}
        return {path: min(names) for path, names in labels.items() if len(names) == 1}

    def _read(self, path: Path) -> None:
        columns: dict[str, None] = {}
        is_usable, nested = False, NestedColumns(self._settings)
        version = max(3, self._settings.data_version)  # earlier versions read these tables alike
        settings = DataSettings(text_column=FILE_COLUMNS[0], encoding=self._settings.encoding, data_version=version)
        layouts = Layouts(settings)  # finds a CSV file's header
        with reading(path), path.open("rb") as file:
            for place, record in read_records(path, file, layouts, self._notes):
                if not isinstance(record, dict):
                    raise UsageError(f"{place}: expected a JSON object but found {shown(record)}. Fix the record.")
                row = {column_key(name): value for name, value in nested.flatten(record).items()}
                columns.update(dict.fromkeys(row))
                name, label = (
                    next(filter(row.__contains__, names), None) for names in (FILE_COLUMNS, label_names(self._settings))
                )
                if name and label and name != label:
                    is_usable = True
                    image = path.parent / str(row.pop(name)).strip().replace("\\", "/")
                    if rows := self._marked.get(path):
                        row.pop(rows.column, None)
                        if rows.split_of(record) != rows.split:
                            self._other_splits[_key(image)] = rows, record, place
                            continue
                    self._add(image, row.pop(label), place)
                    Report(self._notes, place).ignored("column", row, OTHER_LABELS)
        if not is_usable:
            self._unusable[path] = ", ".join(map(shown, list(columns)[:50])) or "missing"

    def _add(self, image: Path, value: Any, place: str) -> None:
        if not os.path.isfile(image):
            kind = RecordError if self._notes.split == "train" else UnwantedError  # one table may label both splits
            self._notes.reject(
                "row", kind("its image does not exist; file_name is relative to the table's folder"), place
            )
        if self._settings.data_rules.normalises_labels:
            value = image_label(value, self._settings.data_version)
        for label in value if isinstance(value, list) else [value]:
            text = f"{label:.15g}" if isinstance(label, float) else str(label).strip()
            if isinstance(label, str | int | float) and not is_empty(label) and text != "-1" and "\0" not in text:
                self._labels[_key(image)].add(text)
