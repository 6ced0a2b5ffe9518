"""Find the column that holds the text of records which fit no layout."""

import re
from collections.abc import Iterable
from typing import Any, Final

from isles.workers.trainer.data.records.fields import HARMLESS, MEDIA
from isles.workers.trainer.data.records.values import column_key, is_empty

CODE_COLUMN: Final = "content"
"""The Stack and the corpora made from it have this column among dozens of other strings."""
NUMBER: Final = re.compile(
    r"[-+]?([\d.,]+(e[-+]?\d+)?%?|inf(inity)?)?|true|false|nan|n/?a|null|#[\w/]+[!?]?", re.IGNORECASE
)
"""A cell that is no text, although CSV stores it as a string: a number, a flag, or the mark of a missing value."""


def lone_text_column(records: Iterable[dict[str, Any]]) -> str | None:
    """Return the only column in which the records have text, apart from bookkeeping; or None."""
    texts, nested = set[str](), set[str]()
    for record in records:
        for name, value in record.items():
            key = column_key(name)
            if key in HARMLESS or is_empty(value):
                continue
            if key in MEDIA or key == "file_name" or isinstance(value, bytes):
                return None
            if isinstance(value, list | dict):
                nested.add(key)
            elif isinstance(value, str) and not NUMBER.fullmatch(value.strip()):
                texts.add(key)
    if CODE_COLUMN in texts:
        return CODE_COLUMN
    if len(texts) != 1 or nested:
        return None
    [name] = texts
    return name if name.isidentifier() else None  # otherwise it may be the first row of a table without a header
