"""Field defaults are frozen: they are omitted on the wire and in the index, so a change would alter stored data."""

from __future__ import annotations

import json
from pathlib import Path

from isles.proto import messages
from isles.proto.messages import Part

GOLDEN: dict[str, str] = json.loads((Path(__file__).parent / "golden_defaults.json").read_text())
"""Field -> its default. Lines are added, never changed."""


def defaults() -> dict[str, str]:
    parts = [kind for kind in vars(messages).values() if isinstance(kind, type) and issubclass(kind, Part)]
    return {
        f"{part.__name__}.{name}": f"{type(field.default).__name__}()"
        if isinstance(field.default, Part)
        else repr(field.default)
        for part in parts
        for name, field in part.model_fields.items()
        if not field.is_required()
    }


def test_every_field_that_may_be_left_out_means_what_it_always_meant() -> None:
    assert defaults() == GOLDEN
