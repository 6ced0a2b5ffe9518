"""Read the nested fields that the column flags name with dots, such as `translation.en` or `answers.text.0`."""

from collections.abc import Iterable, Mapping
from typing import Any

lazy from datasets import Features

from isles.workers.trainer.data.notes import UnwantedError
from isles.workers.trainer.data.records.values import column_key, parsed_cell
from isles.workers.trainer.data.settings import DataSettings


class NestedColumns:
    """The names with a dot in the column flags. A column that has such a name itself is read as it is."""

    def __init__(self, settings: DataSettings) -> None:
        texts = [settings.text_column, *settings.text_column.split(",")]
        given = map(column_key, [*texts, settings.prompt_column, settings.completion_column, settings.label_column])
        self._paths = {name for name in given if "." in name and settings.data_rules.reads_nested_columns}

    def within(self, columns: Iterable[str]) -> set[str]:
        """Return the names that may be fields of these columns."""
        prefixes = tuple(f"{column_key(name)}." for name in columns) if self._paths else ()
        return {path for path in self._paths if path.startswith(prefixes)}

    def flatten(self, record: Any) -> Any:
        """Replace each column on the way to a named field by its fields."""
        return self._opened(record, "") if self._paths and isinstance(record, dict) else record

    def complete(self, record: dict[str, Any]) -> dict[str, Any]:
        """Do what `flatten` does. Raises RecordError for a missing field, since parquet stores an empty one alike."""
        flat: dict[str, Any] = self.flatten(record)
        if self._paths and (missing := self.within(record).difference(map(column_key, flat))):
            raise UnwantedError(f"the field {min(missing)!r} is empty or missing")
        return flat

    def _opened(self, fields: Mapping[Any, Any], prefix: str) -> dict[str, Any]:
        flat, present = dict[str, Any](), {column_key(f"{prefix}{name}") for name in fields}
        for name, value in fields.items():
            column = f"{prefix}{name}"
            inner = parsed_cell(value) if self.within([column]) - present else None
            if isinstance(inner, dict | list):
                flat |= self._opened(inner if isinstance(inner, dict) else dict(enumerate(inner)), f"{column.strip()}.")
            else:
                flat[column] = value
        return flat


def field_names(record: Mapping[str, Any]) -> list[str]:
    """Return the columns of a record for an error, with the fields of an object in its place."""
    names = []
    for name, value in record.items():
        inner = parsed_cell(value)
        names += [f"{name}.{key}" for key in inner] if isinstance(inner, dict) and inner else [name]
    return names


def declared_names(schema: Any, column: str) -> list[str]:
    """Return the classes of a column or a nested field of an Arrow schema, if it is a `ClassLabel` of datasets."""
    features = Features.from_arrow_schema(schema)
    kinds = {column_key(name): kind for name, kind in (*features.flatten().items(), *features.items())}
    return list(getattr(kinds.get(column), "names", []))
