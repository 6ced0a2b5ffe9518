"""Table and JSON output of the goodput simulation."""

import json
from collections.abc import Sequence
from typing import Any, Final

lazy from rich.table import Table

from isles.ops.format import amount, make_table, seconds_text
from isles.ops.planning.goodput.published import differences, published
from isles.ops.planning.goodput.results import Outcome
from isles.ops.planning.goodput.scenario import SYSTEM_NAMES

Varied = Sequence[tuple[str, Outcome]]
"""Pairs of the varied setting's value (empty if nothing was varied) and its outcome."""
ROUND_COLUMNS: Final = ("in a round %", "rounds/h", "merged in", "merging %", "lost %")


def as_json(varied: Varied, setting: str = "") -> str:
    """Format the outcomes as a JSON list of objects, with the varied setting as an extra key."""
    entries = []
    for value, outcome in varied:
        extra: dict[str, Any] = {setting: _plain(value)} if setting else {}
        entries.append({**outcome.as_json(), **extra})
    return json.dumps(entries, indent=2)


def _plain(value: str) -> Any:
    try:
        return json.loads(value)
    except ValueError:
        return value


def chips_text(chips: int) -> str:
    """Format a chip count, such as `150 k` or `1.2 M`."""
    for size, letter in ((1_000_000, "M"), (1_000, "k")):
        if chips >= size:
            return f"{chips / size:.3g} {letter}"
    return str(chips)


def system_text(outcome: Outcome) -> str:
    """Return the display name of an outcome's system."""
    return f"decoupled, M = {outcome.learners}" if outcome.system == "decoupled" else SYSTEM_NAMES[outcome.system]


def goodput_table(outcomes: Sequence[Outcome], *, is_compared: bool) -> Table:
    """Tabulate goodput in per cent by system and chip count. Published values follow a `|`."""
    sizes = list(dict.fromkeys(one.chips for one in outcomes))
    table = make_table(["goodput %"], [chips_text(chips) for chips in sizes])
    rows: dict[str, dict[int, Outcome]] = {}
    for one in outcomes:
        rows.setdefault(system_text(one), {})[one.chips] = one
    for name, row in rows.items():
        table.add_row(name, *(_cell(row[chips], is_compared) if chips in row else "" for chips in sizes))
    return table


def _cell(outcome: Outcome, is_compared: bool) -> str:
    value = published(outcome) if is_compared else None
    ours = f"{100 * outcome.goodput:.1f}"
    return ours if value is None else f"{ours} [dim]| {value}[/]"


def comparison_text(outcomes: Sequence[Outcome]) -> str:
    """Summarise the differences from the published values."""
    found = [abs(one) for one in differences(outcomes)]
    if not found:
        return "No published values exist for these configurations."
    return (
        f"Published values follow the bar. {len(found)} figures differ by {sum(found) / len(found):.1f} "
        f"points on average and by {max(found):.1f} at most."
    )


def rounds_table(varied: Varied, setting: str) -> Table:
    """Tabulate round statistics per outcome. A system and fleet size shared by all rows become the title."""
    has_rounds = any(one.rounds is not None for _, one in varied)
    names = ["goodput %", "uptime %", *(ROUND_COLUMNS if has_rounds else ())]
    fleets = {(system_text(one), chips_text(one.chips)) for _, one in varied}
    if setting and len(fleets) == 1:
        table = make_table([setting.replace("_", " ")], names)
        table.title, table.title_justify, table.title_style = " on ".join(*fleets) + " chips", "left", ""
    else:
        table = make_table([setting, "system"] if setting else ["system"], ["chips", *names])
    for column in table.columns:
        column.no_wrap = False  # wrap names in a narrow terminal
    for value, one in varied:
        cells = [f"{100 * one.goodput:.1f}", f"{100 * one.uptime:.2f}"]
        if one.rounds is not None:
            cells += [
                f"{100 * one.rounds.participation:.1f}",
                amount(one.rounds.per_hour),
                seconds_text(one.rounds.merge_seconds),
                f"{100 * one.merging:.3f}",
                f"{100 * one.lost:.3f}",
            ]
        fleet = [] if table.title else [system_text(one), chips_text(one.chips)]
        table.add_row(*([value] if setting else []), *fleet, *cells)
    return table
