"""Field defaults are frozen: they are omitted on the wire and in the index, so a change would alter stored data."""

import json
from pathlib import Path

from isles.proto import messages
from isles.proto.messages import Part

GOLDEN: dict[str, str] = json.loads((Path(__file__).parent / "golden_defaults.json").read_text())
"""Field -> its default. Never change a line of a part that is stored."""
RELEASED_NAMES = {
    "MergeRecord": "Recipe",
    "MergeInput": "Ingredient",
    "LearnerStats": "Habit",
    "ScreeningStats": "Conduct",
}
"""The golden file lists these classes under their first names. Class names are not part of any format."""


def name_of(part: type) -> str:
    return RELEASED_NAMES.get(part.__name__, part.__name__)


def defaults() -> dict[str, str]:
    parts = [kind for kind in vars(messages).values() if isinstance(kind, type) and issubclass(kind, Part)]
    return {
        f"{name_of(part)}.{name}": f"{name_of(type(field.default))}()"
        if isinstance(field.default, Part)
        else repr(field.default)
        for part in parts
        for name, field in part.model_fields.items()
        if not field.is_required() and name != "release"  # which is always sent
    }


def test_defaults_of_optional_fields_are_unchanged() -> None:
    assert defaults() == GOLDEN
