"""Divide the files of a source by the column that marks the splits of their rows."""

from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats.label_tables import TABLE_NAMES, tables_above
from isles.workers.trainer.data.formats.readers import image_columns, reading, table_batches
from isles.workers.trainer.data.formats.table import format_of, read_records
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.records.layouts import ANSWERS, PROBED_RECORDS, QUESTIONS, Layouts
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.sources import Sources
from isles.workers.trainer.data.split_column import MarkedRows, SplitColumns
from isles.workers.trainer.data.storage.cache import cached, fingerprint
from isles.workers.trainer.data.tables import AnyColumns

SEARCHED_BYTES_MAX: Final = 1 << 26
"""Up to this size, a source is searched to its end for a column that its first rows lack. A larger one takes long."""


def split_columns(settings: DataSettings, *, has_labels: bool = False) -> SplitColumns:
    """Return an empty search, which passes over the columns that examples are made of."""
    if has_labels:
        return SplitColumns(settings, ["text", "label", "labels", "class"], num_needed=2)
    return SplitColumns(settings, ["text", *QUESTIONS, *ANSWERS])


def mark_rows(sources: Sources, settings: DataSettings, first: DataSettings, *, has_labels: bool = False) -> None:
    """Select the rows of each split in `sources`. Marked validation rows are used if there is no other such data.

    `first` are the settings of the first source, with which `--eval-data` is read. `has_labels` is false for the
    data of a language model.

    Raises:
        UsageError: If it is unclear which rows are training data.
    """
    if settings.eval_data:
        files = [path for path in sources.validation if path.name not in TABLE_NAMES]  # which may label all splits
        rows, splits = _scan(first.eval_data, files, first, has_labels=has_labels, is_validation=True)
        if rows:
            sources.marked.validation.update(dict.fromkeys(splits, rows))
    rows, splits = _scan(settings.data, sources.train, settings, has_labels=has_labels, is_validation=False)
    if rows is None:
        return
    if not sources.validation and (files := [path for path in splits if "validation" in splits[path]]):
        sources.marked.validation.update(dict.fromkeys(files, MarkedRows(rows.column, "validation")))
        labelled = [path for path in sources.train if tables_above(path, sources.marked.validation)]
        sources.validation += labelled + files
        sources.train = [path for path in sources.train if labelled or splits.get(path) != ["validation"]]
        rows = rows._replace(reported=frozenset({"test"}))
    sources.marked.train.update(dict.fromkeys(splits, rows))


def _scan(
    name: str, files: list[Path], settings: DataSettings, *, has_labels: bool, is_validation: bool
) -> tuple[MarkedRows | None, dict[Path, list[str]]]:
    """Return the rows to read, and the splits in each file that has the column. The result is cached."""
    columns = split_columns(settings, has_labels=has_labels)
    tables = [path for path in files if format_of(path, settings.data_version).holds == "records"]
    if not columns.is_enabled or not (tables or settings.split_column):
        return None, {}

    def build(_: Path) -> dict[str, Any]:
        layouts = AnyColumns(settings) if has_labels else Layouts(settings)
        found: dict[str, dict[int, set[str]]] = defaultdict(dict)
        is_large = sum(path.stat().st_size for path in tables) > SEARCHED_BYTES_MAX
        for number, path in enumerate(tables):
            counts, num_rows = Counter[tuple[str, str]](), 0
            with closing(_records(path, layouts)) as records:
                for record in records:
                    counts.update(columns.add(record).items())
                    if (num_rows := num_rows + 1) >= PROBED_RECORDS and is_large and not columns.candidates:
                        break
            for column, split in counts:
                is_full = sum(count for (other, _), count in counts.items() if other == column) == num_rows
                found[column].setdefault(number, set() if is_full else {"train"}).add(split)
        if (rows := columns.choose(name, is_validation=is_validation)) is None:
            return {}
        splits = [[number, sorted(splits)] for number, splits in found[rows.column].items()]
        return {"column": rows.column, "split": rows.split, "reported": sorted(rows.reported), "splits": splits}

    key = [settings.reading(), settings.encoding, settings.data_version, has_labels, is_validation]
    _, result = cached(["split column", key, fingerprint(tables)], build)
    if not result:
        return None, {}
    rows = MarkedRows(result["column"], result["split"], frozenset(result["reported"]))
    return rows, {tables[number]: splits for number, splits in result["splits"]}


def _records(path: Path, layouts: Layouts) -> Generator[Any]:
    """Yield a table's records without their images, up to a malformed one. That is reported when its turn comes."""
    with reading(path), suppress(UsageError), path.open("rb") as file:
        if format_of(path, layouts.settings.data_version).is_image_table:
            for batch in table_batches(path, file):
                empty = dict.fromkeys(images := image_columns(batch.schema))
                yield from (row | empty for row in batch.drop_columns(images).to_pylist())
        else:
            yield from (record for _, record in read_records(path, file, layouts, Notes()))
