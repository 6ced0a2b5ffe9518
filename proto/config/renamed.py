"""Settings whose documented name differs from the name of their field."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

RENAMED_SETTINGS: Final[Mapping[str, str]] = {
    "sync.accounting": "sync.books",
    "sync.max_staleness": "sync.horizon_versions",
    "sync.sync_requests": "sync.has_cues",
    "outer.max_token_rate_ratio": "outer.claim_factor",
    "outer.max_negative_cosine": "outer.opposition_max",
    "outer.max_consecutive_clips": "outer.clips_max",
}
"""Documented key -> key of the model field. Both are accepted; digests, logs and written files use the field's key."""


def with_field_names(section: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a section's values under their field names. Raises ValueError if two spellings disagree."""
    renamed = dict(values)
    for documented, key in RENAMED_SETTINGS.items():
        name, field = documented.removeprefix(f"{section}."), key.partition(".")[2]
        if name != documented and name in renamed:
            value = renamed.pop(name)
            if renamed.setdefault(field, value) != value:
                raise ValueError(
                    f"{name} = {value!r} conflicts with its old spelling {field} = {renamed[field]!r}: remove one"
                )
    return renamed
