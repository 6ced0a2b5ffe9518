"""Check the preset tables in the tuning guide against the code."""

import re
from pathlib import Path
from typing import get_args

from isles.proto.run.presets import PRESETS, QUORUM_MAX, Preset
from isles.proto.run.record import SyncSettings


def preset_table(page: str) -> list[list[str]]:
    """Return the cells of the preset table, without backticks."""
    lines = page[page.index("| Setting | `decoupled` |") :].splitlines()
    table = [line for line in lines[: lines.index("")] if not line.startswith("|---")]
    return [[cell.strip().strip("`") for cell in line.strip("|").split("|")] for line in table]


def format_cell(value: object) -> str:
    if value == QUORUM_MAX:
        return "all"
    return str(value).lower() if isinstance(value, bool) else str(value)


def test_preset_table_matches_code(root: Path) -> None:
    page = (root / "docs" / "guides" / "tuning.md").read_text(encoding="utf-8")
    header, *rows = preset_table(page)
    names: tuple[Preset, ...] = get_args(Preset)
    assert header == ["Setting", *names]
    settings = {preset: SyncSettings.model_validate({"preset": preset}) for preset in names}
    expected = [
        [name, *(format_cell(getattr(settings[preset], name)) for preset in names)]
        for name in SyncSettings.model_fields
        if any(name in values for values in PRESETS.values())
    ]
    assert rows == expected


def test_every_preset_is_described(root: Path) -> None:
    page = (root / "docs" / "guides" / "tuning.md").read_text(encoding="utf-8")
    described = set(re.findall(r"^\| `([a-z-]+)` \| [A-Za-z]", page, re.MULTILINE))
    assert set(PRESETS) <= described
