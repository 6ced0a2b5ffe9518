"""Keep every value that a script's settings have had, since workers and restarts may differ. Pure."""

from collections.abc import Mapping
from typing import Final

from pydantic import TypeAdapter, ValidationError

from isles.brokers.store.index import Index
from isles.proto.messages import SCRIPT_SETTINGS_MAX

KEY: Final = "script_settings"
VALUES_MAX: Final = 8
"""Values kept for one setting. An argument such as the worker's name has any number."""

_STORED: Final = TypeAdapter(dict[str, tuple[str, ...]])


def read(index: Index) -> dict[str, tuple[str, ...]]:
    """Return each setting's values, sorted, so that the order of the joins does not matter."""
    try:
        return _STORED.validate_json(index.value(KEY) or b"{}")
    except ValidationError:  # the next worker replaces them
        return {}


def add(index: Index, settings: Mapping[str, str]) -> None:
    known = read(index)
    added = {key: tuple(sorted({value, *known.get(key, ())})[:VALUES_MAX]) for key, value in settings.items()}
    if (merged := dict(list((known | added).items())[:SCRIPT_SETTINGS_MAX])) != known:
        index.put_value(KEY, _STORED.dump_json(merged))
