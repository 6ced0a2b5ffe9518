"""Table and JSON output of `isles plan`."""

import json
import math
from dataclasses import asdict
from typing import Any, Final

lazy from rich.console import RenderableType
lazy from rich.table import Table
lazy from rich.text import Text

from isles.ops.format import amount, bytes_text, counted, make_table, seconds_text
from isles.ops.planning.capacity.forecast import Duration, duration, forecast
from isles.ops.planning.capacity.model import (
    BROKER_GBIT,
    Load,
    Requirements,
    baseline_loads,
    decoupled_gbit,
    egress_dollars,
    loads,
    merge_record_bytes,
    needs,
    outer_loads,
    processes,
    value_bits,
)
from isles.ops.planning.capacity.settings import (
    DAY_SECONDS,
    PUBLISHED_GBIT,
    PUBLISHED_PARAMETERS,
    SLOWDOWN,
    PlanSettings,
)
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.rules.round_plan import MODE_TEXTS
from isles.proto.rules.sizing import bits_of

STAGES: Final = {"at the start": 0.0, "halfway": 0.5, "at the end": 1.0}
"""The progress at which the automatic choices are shown."""
SHORTER_RUNS: Final = (100, 1000, 10_000)
"""Steps of each site in the runs that are shown beside the planned one."""


def as_json(settings: PlanSettings, **more: Any) -> str:
    """Format the plan as one JSON object, with `more` as further keys."""
    ours, needed = loads(settings), needs(settings)
    up, down = value_bits(settings)
    plain = {
        "settings": settings.model_dump(mode="json"),
        "bits_up": up,
        "bits_down": down,
        "links": [_load(load, settings) for load in ours],
        "outer_links": [_load(load, settings) for load in outer_loads(settings)],
        "others": [_load(load, settings) for load in baseline_loads(settings)],
        "needs": {
            **asdict(needed),
            "fragment_seconds": round(needed.fragment_seconds, 6),
            "outer_cores": round(needed.outer_cores, 4),
        },
        **_predictions(settings),
        "slow_case": _predictions(settings.slow_case),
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
    return json.dumps(plain | more, indent=2)


def _without_sync_settings(settings: PlanSettings) -> PlanSettings:
    return settings.model_copy(update={"features": AUTOMATIC, "min_rounds": "auto", "bandwidth_mbit": None})


def _predictions(settings: PlanSettings) -> dict[str, Any]:
    settings = _without_sync_settings(settings)
    return {
        "automatic": [asdict(forecast(settings, progress)) for progress in STAGES.values()],
        "durations": [asdict(found) for found in _durations(settings)],
    }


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
    up, down = value_bits(settings)
    head = (
        f"{amount(settings.parameters)} parameters at {settings.sites} sites, steps of {settings.step_seconds:.3g} s, "
        f"H = {settings.interval_steps}, P = {settings.num_fragments}; {settings.codec_up} up with {up:.3g} bits a "
        f"value, {settings.codec_down} down with {down:.3g}"
    )
    return [
        Text(head),
        _bandwidth_table(settings),
        *[Text(line) for line in summary_lines(settings, needs(settings))],
        _process_table(settings),
        *_default_run(_without_sync_settings(settings)),
    ]


def _default_run(settings: PlanSettings) -> list[RenderableType]:
    return [
        Text(f"Without sync settings, a run with {_outers_text(settings)} chooses:"),
        _automatic_table(settings),
        *[Text(line) for line in _pause_lines(settings)],
        Text("By its length, such a run takes (the last row is the planned one):"),
        _duration_table(settings),
        Text(_mode_text(duration(settings))),
        Text(_slow_case_text(settings.slow_case)),
    ]


def _durations(settings: PlanSettings) -> list[Duration]:
    days = [steps * settings.step_seconds / DAY_SECONDS for steps in SHORTER_RUNS if steps < settings.run_steps]
    return [duration(settings.model_copy(update={"days": length})) for length in (*days, settings.days)]


def _duration_table(settings: PlanSettings) -> Table:
    table = make_table((), ("steps a site", "whitened", "a round", "rounds", "waiting", "in all", "break-even"))
    for found in _durations(settings):
        table.add_row(
            f"{found.steps:,}",
            "yes" if found.is_whitened else "no",
            seconds_text(found.round_seconds),
            f"{found.rounds:,}",
            f"{100 * found.waiting_seconds / found.seconds:.0f} %",
            seconds_text(found.seconds),
            f"{found.break_even:.1f}",
        )
    return table


def _pause_lines(settings: PlanSettings) -> list[str]:
    """Say if the pause of a GPU lengthens H, and give H without it."""
    if settings.rates.is_local and settings.rates.blocking > settings.rates.learner:  # a CPU's, which was measured
        return []
    unpaused = settings.model_copy(update={"rates": settings.rates.model_copy(update={"blocking": 0.0})})
    without = [forecast(unpaused, progress).interval_steps for progress in STAGES.values()]
    if without == [forecast(settings, progress).interval_steps for progress in STAGES.values()]:
        return []
    intervals = ", ".join(f"{interval} {stage}" for interval, stage in zip(without, STAGES, strict=True))
    pause = f"{settings.rates.blocking:.2g} s per billion parameters"
    return [
        f"This H assumes that your GPU pauses for {pause} in each interval.",
        f"Without that pause, H is {intervals}.",
    ]


def _mode_text(found: Duration) -> str:
    return f"In the last row, the sites {MODE_TEXTS[found.mode]}, because {found.mode_reason}."


def _slow_case_text(slow: PlanSettings) -> str:
    found, interval = duration(slow), forecast(slow, STAGES["halfway"]).interval_steps
    return (
        f"Merges and coding can take {SLOWDOWN:g} times as long. H is then {interval} halfway, a round takes "
        f"{seconds_text(found.round_seconds)}, and the run {seconds_text(found.seconds)}."
    )


def _length_text(settings: PlanSettings) -> str:
    return f"{settings.days:.3g} days" if settings.days >= 2 else seconds_text(settings.days * DAY_SECONDS)


def _outers_text(settings: PlanSettings) -> str:
    return f"{counted(settings.outers, 'outer')} on {counted(settings.cores_per_outer, 'core')}"


def _automatic_table(settings: PlanSettings) -> Table:
    limits = ("overhead", "link", "outer")
    table = make_table(("", "codec", "set by"), ("H", *limits, "Gbit/s a site"))
    for stage, progress in STAGES.items():
        found = forecast(settings, progress)
        gbit = decoupled_gbit(settings.parameters, bits_of(found.codec), found.interval_steps, settings.step_seconds)
        steps = (found.interval_steps, *(math.ceil(found.limits[name]) for name in limits))
        table.add_row(stage, found.codec, found.interval_limit, *map(str, steps), f"{gbit:.3g}")
    return table


def _bandwidth_table(settings: PlanSettings) -> Table:
    table = make_table(("link", ""), ("Gbit/s", "capacity", "used", f"in {_length_text(settings)}", "egress"))
    table.columns[0].no_wrap = False  # wrap the label, not the numbers, in a narrow terminal
    wanted, mean, published = baseline_loads(settings)
    for load, paid in ((wanted, mean), (published, published)):
        _add(table, load, paid, settings)
    table.add_section()
    for load in (*loads(settings), *outer_loads(settings)):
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
    if settings.largest_fragment:
        lines.append(
            f"The largest fragment has {amount(settings.largest_fragment)} parameters and takes "
            f"{seconds_text(found.largest_fragment_seconds)}."
        )
    lines += _resource_lines(settings, found)
    lines.append(
        f"Merge records stay in the broker's index: {bytes_text(merge_record_bytes(settings))} after "
        f"{_length_text(settings)}."
    )
    if settings.parameters == PUBLISHED_PARAMETERS and settings.sites == 8:
        lines.append(
            f"Published for this model and 8 sites: {PUBLISHED_GBIT[0]:g} against {PUBLISHED_GBIT[1]:g} Gbit/s."
        )
    return lines


def _resource_lines(settings: PlanSettings, found: Requirements) -> list[str]:
    source = "measured here" if settings.rates.is_local else "for step1.5 on a reference machine; --measure times yours"
    outers = f"{counted(found.num_outers, 'outer')} with {counted(settings.cores_per_outer, 'core')}"
    lines = [f"Merging needs {found.outer_cores:.2f} CPU cores: {outers} (rates {source})."]
    if found.num_outers > settings.num_fragments:
        lines.append(f"P = {settings.num_fragments} cannot occupy that many outers: raise P, H or --cores-per-outer.")
    share = settings.size.state_bytes / min(found.num_outers, settings.num_fragments)
    if share > settings.state_cache_bytes:
        lines.append(
            f"Each outer writes and reads up to {bytes_text(share / settings.interval_seconds)}/s of scratch disk, "
            f"unless it has {bytes_text(found.state_cache_bytes)} of memory for its state cache."
        )
    snapshot = bytes_text(settings.size.snapshot_bytes)
    remedy = ": raise H, or measure yours with benchmarks/broker.py" if found.broker_gbit > BROKER_GBIT else ""
    return [
        *lines,
        f"The broker moves {found.broker_gbit:.2f} Gbit/s in all; one with two cores managed {BROKER_GBIT:g}{remedy}.",
        f"A worker adds {found.learner_cores:.2f} cores and up to {bytes_text(found.device_bytes)} of GPU memory.",
        f"A worker's checkpoint takes up to {bytes_text(found.learner_checkpoint_bytes)} more host memory.",
        f"A late joiner downloads {snapshot} and catches up in {seconds_text(found.join_seconds)}.",
        f"With {_outers_text(settings)}, a version of every fragment takes {seconds_text(found.merge_seconds)}.",
        f"After a crash, an outer loads and replays its state in {seconds_text(found.restart_seconds)}.",
    ]


def _process_table(settings: PlanSettings) -> Table:
    table = make_table(("process",), ("count", "memory", "disk"))
    table.add_column("contents", overflow="fold")
    for one in processes(settings):
        table.add_row(one.name, str(one.count), bytes_text(one.memory_bytes), bytes_text(one.disk_bytes), one.reason)
    return table
