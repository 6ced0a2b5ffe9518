"""Interpret the value of one field as text, a flag, a list or an object, however a table has stored it."""

import ast
import json
import re
import warnings
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Final

from isles.proto.errors import UsageError
from isles.workers.trainer.data.notes import RecordError

TRUE: Final = ("true", "wahr", "vrai", "verdadero")
FALSE: Final = ("false", "falsch", "faux", "falso")
"""Both include the words that Excel writes for a Boolean in other languages."""
FLAG_WORDS: Final = {
    **dict.fromkeys((*TRUE, "yes", "y", "good", "desirable", "chosen"), True),
    **dict.fromkeys((*FALSE, "no", "n", "bad", "undesirable", "rejected"), False),
}

TITLE_ROWS_MAX: Final = 50
"""Rows of a CSV file or sheet that are searched for its header."""

LITERAL_CHARS_MAX: Final = 2_000_000
"""Longest cell that is read in Python's notation. Its syntax tree takes up to 500 bytes per character."""

ARROW_DEPTH_MAX: Final = 64
"""Arrow reads no deeper nesting, whereas that of JSON could exceed Python's stack."""

_NUMPY_NOTATION: Final = re.compile(
    r"""(?P<item>'(?:[^'\\\n]|\\.)*+'|"(?:[^"\\\n]|\\.)*+"|[}\]])(?P<gap>\s+(?=['"{]))?|\barray(?=\()|,\s*dtype=\w+"""
)


def column_key(name: str) -> str:
    """Normalise a column name for comparison."""
    return name.strip().lower()


def header_names(cells: list[str], place: str) -> list[str]:
    """Return the cells of a table's header without the blank ones at its end."""
    header = list(cells)
    while header and not header[-1].strip():
        header.pop()
    names = [column_key(name) for name in header if name.strip()]
    if len(set(names)) < len(names):
        raise UsageError(f"{place}: the header repeats a name: {header}. Rename one of the columns.")
    return header


def is_empty(value: Any) -> bool:
    """Return whether a value holds no information. pandas writes NaN for a missing value."""
    if isinstance(value, str):
        return value.strip() in ("", "[]", "{}")
    return value is None or value != value or value in ([], {})


def as_text(value: Any) -> str:
    """Return a string or number as text. A reader passes a RecordError in place of a cell that it cannot read."""
    if value is None or value != value:
        return ""
    if isinstance(value, RecordError):
        raise value
    if not isinstance(value, str | int | float):
        raise RecordError(f"expected text but found {type(value).__name__}")
    return str(value)


def as_json(value: Any) -> str:
    """Write a list or object as JSON text."""

    def scalar(item: Any) -> str:
        return str(item) if isinstance(item, date | time | Decimal) else as_text(item)

    return json.dumps(value, ensure_ascii=False, default=scalar)


def with_json_values(value: Any, depth: int = 0) -> Any:
    """Replace the types that only Arrow has in a record. A decimal number that fills a column keeps its digits."""
    if isinstance(value, datetime) and value.tzinfo is None and value.time() == time():
        value = value.date()  # pyarrow and pandas make a timestamp of a date
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Decimal):
        return str(value) if depth <= 1 else json.loads(str(value))
    if not isinstance(value, dict | list) or not value or depth > ARROW_DEPTH_MAX:
        return value
    if isinstance(value, dict) or isinstance(value[0], tuple):  # a map is a list of pairs
        return {key: with_json_values(item, depth + 1) for key, item in dict(value).items()}
    return value if isinstance(value[0], int | float) else [with_json_values(item, depth + 1) for item in value]


def as_flag(value: Any) -> bool | None:
    """Return the truth of a Boolean, of 1, 0 or -1, or of a word for one. Return None for any other value."""
    if isinstance(value, RecordError):
        raise value
    word = str(value).strip().lower()
    try:
        return {1.0: True, 0.0: False, -1.0: False}.get(float(word.replace(",", ".")))
    except ValueError:
        return FLAG_WORDS.get(word)


def parsed(value: Any) -> Any:
    """Decode a nested value that a table stores as a JSON string."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except ValueError, RecursionError:
        return value


def parsed_cell(value: Any) -> Any:
    """Decode a list or object that is stored as JSON, or in the Python notation that pandas and datasets write."""
    if not isinstance(value, str) or not re.match(r"\s*[\[{]", value):
        return value
    if (decoded := parsed(value)) is not value or len(value) > LITERAL_CHARS_MAX:
        return decoded
    try:
        # NumPy separates items by white space, and writes a nested array as array([...], dtype=object).
        source = _NUMPY_NOTATION.sub(_without_numpy_notation, value.strip())
        with warnings.catch_warnings(action="ignore"):
            return json.loads(json.dumps(ast.literal_eval(source)))  # rejects sets, and the "..." of a shortened array
    except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
        return value


def _without_numpy_notation(match: re.Match[str]) -> str:
    return (match["item"] or "") + ("," if match["gap"] else "")


def as_list(value: Any, name: str) -> list[Any]:
    """Return a list, which may be stored as JSON. `name` is used in the error."""
    items = parsed(value) or []
    if not isinstance(items, list):
        raise RecordError(f"{name} is not a list")
    return items


def as_object(value: Any, name: str) -> dict[str, Any]:
    """Return the non-null fields of an object, which may be stored as JSON, with normalised names."""
    fields = parsed(value)
    if not isinstance(fields, dict):
        raise RecordError(f"a {name} is not a JSON object")
    return {column_key(key): item for key, item in fields.items() if item is not None}


def take(fields: dict[str, Any], *names: str, default: Any = None) -> Any:
    """Remove and return the first of the named fields that is present, along with any that repeat its value."""
    present = [name for name in dict.fromkeys(names) if name in fields]
    value = fields[present[0]] if present else default
    for name in present:
        if fields[name] is value or fields[name] == value:
            del fields[name]
    return value


def common_prefix(*texts: str) -> str:
    """Return the longest start that the texts share. `os.path.commonprefix` is deprecated."""
    first, last = min(texts), max(texts)
    return first[: next((index for index, letter in enumerate(first) if letter != last[index]), len(first))]
