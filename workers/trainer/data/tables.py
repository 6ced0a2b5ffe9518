"""Read `--data` as records with any columns, for tasks that interpret the columns themselves."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import msgpack

from isles.proto.errors import UsageError, shown
from isles.workers.trainer.data.formats.readers import reading
from isles.workers.trainer.data.formats.table import read_records
from isles.workers.trainer.data.notes import Notes, RecordError
from isles.workers.trainer.data.records.layouts import Document, Layouts
from isles.workers.trainer.data.records.values import column_key
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.split_column import MarkedFiles, MarkedRows
from isles.workers.trainer.data.storage.progress import ReadProgress

RECORD_LISTS: Final = ("data", "examples", "records", "rows", "train")
"""Names under which a JSON file's outer object holds its records. Any other list is a field of one record."""


class AnyColumns(Layouts):
    """Lets the readers find the header of a table whose columns are not known."""

    def __init__(self, settings: DataSettings) -> None:
        super().__init__(DataSettings(encoding=settings.encoding, data_version=settings.data_version))
        given = (settings.text_column, settings.label_column, "text", "label")
        self._known = {column_key(name) for name in given if name}

    def matching(self, columns: Iterable[str]) -> list[str]:
        if isinstance(columns, dict) and any(isinstance(columns.get(name), list) for name in RECORD_LISTS):
            return []
        names = [column_key(name) for name in columns if name.strip()]
        is_header = len(names) > 1 and (not self._known.isdisjoint(names) or all(map(str.isidentifier, names)))
        return ["records"] if is_header else []

    def is_message(self, record: Any) -> bool:
        return False

    def holds_records(self, name: str, items: list[Any]) -> bool:
        return name in RECORD_LISTS


def table_rows(
    path: Path,
    settings: DataSettings,
    notes: Notes,
    progress: ReadProgress | None = None,
    rows: MarkedRows | None = None,
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the place and the fields of each record of a file. A text file is one record with the field `text`."""
    with reading(path), progress.open(path) if progress else path.open("rb") as file:
        for place, record in read_records(path, file, AnyColumns(settings), notes, rows):
            if progress:
                progress.update(file)
            if isinstance(record, Document):
                yield place, {"text": "".join(record.blocks)}
            elif isinstance(record, dict):
                yield place, record
            else:
                raise UsageError(f"{place}: expected a record with named fields but found {shown(record)}. Remove it.")


class RecordBuilder:
    """Stores each record as it was read. Values that are not JSON or bytes, such as dates, become strings."""

    def __init__(self, settings: DataSettings, marked: MarkedFiles, notes: Notes) -> None:
        self._settings = settings
        self._marked = marked
        self._notes = notes
        self._count = 0

    def examples(self, files: list[Path], progress: ReadProgress) -> Iterator[bytes]:
        marked = self._marked.of_split(is_training=self._notes.split == "train")
        for path in files:
            rows = marked[path]._replace(keeps_column=True) if path in marked else None  # the task may read it
            for place, record in table_rows(path, self._settings, self._notes, progress, rows):
                if errors := [value for value in record.values() if isinstance(value, RecordError)]:
                    self._notes.reject("row", errors[0], place)
                    continue
                self._count += 1
                self._notes.rows.num_kept += 1
                yield msgpack.packb({name.strip(): value for name, value in record.items()}, default=str)

    def describe(self) -> dict[str, Any]:
        return {"layout": "records", "labels": [], "num_records": self._count, "previews": []}


def decode_record(stored: bytes) -> Any:
    return msgpack.unpackb(stored, strict_map_key=False)
