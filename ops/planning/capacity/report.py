"""Table and JSON output of `isles plan`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from isles.ops.planning.capacity.model import (
    Load,
    Requirements,
    baseline_loads,
    egress_dollars,
    loads,
    merge_record_bytes,
    needs,
    processes,
    value_bits,
)
from isles.ops.planning.capacity.settings import PUBLISHED_GBIT, PUBLISHED_PARAMETERS, PlanSettings
from isles.ops.terminal.format import amount, bytes_text, make_table, seconds_text

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table


def as_json(settings: PlanSettings) -> str:
    """Format the plan as one JSON object."""
    ours, needed = loads(settings), needs(settings)
    up, down = value_bits(settings)
    plain = {
        "settings": settings.model_dump(mode="json"),
        "bits_up": up,
        "bits_down": down,
        "links": [_load(load, settings) for load in ours],
        "others": [_load(load, settings) for load in baseline_loads(settings)],
        "needs": {
            "interval_steps": needed.interval_steps,
            "num_fragments": needed.num_fragments,
            "fragment_seconds": round(needed.fragment_seconds, 6),
            "budget_seconds": needed.budget_seconds,
            "outer_cores": round(needed.outer_cores, 4),
        },
        "processes": [
            {
                "process": one.name,
                "count": one.count,
                "memory_bytes": round(one.memory_bytes),
                "disk_bytes": round(one.disk_bytes),
            }
            for one in processes(settings)
        ],
        "recipe_bytes": round(merge_record_bytes(settings)),
        "egress_dollars": round(egress_dollars(ours, settings), 2),
    }
    return json.dumps(plain, indent=2)


def _load(load: Load, settings: PlanSettings) -> dict[str, Any]:
    return {
        "link": load.link,
        "direction": load.direction,
        "gbit": round(load.gbit, 6),
        "capacity_gbit": load.capacity_gbit,
        "utilisation": round(load.utilisation, 6),
        "gigabytes": round(load.gigabytes(settings.days), 3),
        "num_links": load.num_links,
    }


def render(settings: PlanSettings) -> list[RenderableType]:
    """Format the plan for a terminal."""
    from rich.text import Text

    up, down = value_bits(settings)
    head = (
        f"{amount(settings.parameters)} parameters at {settings.sites} sites, steps of {settings.step_seconds:g} s, "
        f"H = {settings.interval_steps}, P = {settings.num_fragments}; {settings.codec_up} up with {up:.3g} bits a "
        f"value, {settings.codec_down} down with {down:.3g}"
    )
    return [
        Text(head),
        _bandwidth_table(settings),
        *[Text(line) for line in summary_lines(settings, needs(settings))],
        _process_table(settings),
    ]


def _bandwidth_table(settings: PlanSettings) -> Table:
    table = make_table(("link", ""), ("Gbit/s", "capacity", "used", f"in {settings.days:g} days", "egress"))
    table.columns[0].no_wrap = False  # wrap the label, not the numbers, in a narrow terminal
    wanted, mean, published = baseline_loads(settings)
    for load, paid in ((wanted, mean), (published, published)):
        _add(table, load, paid, settings)
    table.add_section()
    for load in loads(settings):
        _add(table, load, load, settings)
    return table


def _add(table: Table, load: Load, paid: Load, settings: PlanSettings) -> None:
    filled = f"{100 * load.utilisation:,.0f} %"
    if load.utilisation > settings.utilisation_max:
        filled = f"[red]{filled}[/]" if load.utilisation > 1 else f"[yellow]{filled}[/]"
    price = f"${amount(egress_dollars([paid], settings))}" if load.is_paid else ""
    table.add_row(
        load.link,
        load.direction,
        f"{load.gbit:.3g}",
        f"{load.capacity_gbit:g}",
        filled,
        bytes_text(paid.gigabytes(settings.days) * 1e9),
        price,
    )


def summary_lines(settings: PlanSettings, found: Requirements) -> list[str]:
    """Describe the requirements and, where applicable, the published figures."""
    lines = []
    if found.interval_steps <= settings.interval_steps:
        lines.append(
            f"H = {settings.interval_steps} keeps every link below {100 * settings.utilisation_max:.0f} %; "
            f"H = {found.interval_steps} would, too."
        )
    else:
        lines.append(
            f"H = {settings.interval_steps} is too short for these links: H = {found.interval_steps} keeps every one "
            f"below {100 * settings.utilisation_max:.0f} %."
        )
    trip = (
        f"Uploading and downloading a fragment takes {seconds_text(found.fragment_seconds)}; tau = "
        f"{settings.overlap_steps:g} steps allow {seconds_text(found.budget_seconds)}"
    )
    if found.num_fragments is None:
        lines.append(f"{trip}, less than the round trip: no P is enough, raise tau.")
    elif found.num_fragments <= settings.num_fragments:
        lines.append(f"{trip}, for which P = {found.num_fragments} is enough.")
    else:
        lines.append(f"{trip}, which requires P = {found.num_fragments}.")
    lines.append(
        f"The outer needs {found.outer_cores:.2g} CPU cores (measured on a slow machine); a larger H needs fewer."
    )
    lines.append(
        f"Merge records stay in the broker's index: {bytes_text(merge_record_bytes(settings))} after "
        f"{settings.days:g} days."
    )
    if settings.parameters == PUBLISHED_PARAMETERS and settings.sites == 8:
        lines.append(
            f"Published for this model and 8 sites: {PUBLISHED_GBIT[0]:g} against {PUBLISHED_GBIT[1]:g} Gbit/s."
        )
    return lines


def _process_table(settings: PlanSettings) -> Table:
    table = make_table(("process",), ("count", "memory", "disk"))
    table.add_column("contents", overflow="fold")
    for one in processes(settings):
        table.add_row(one.name, str(one.count), bytes_text(one.memory_bytes), bytes_text(one.disk_bytes), one.reason)
    return table
