"""The tables, the limits and the plot of `loss.py`. They show the rows that are saved."""

import statistics
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.measure.limits import Limit
from benchmarks.wan.loss_job import TORCHFT, Result, RunError, Streaming
from benchmarks.wan.loss_runs import PendingError, Row
from benchmarks.wan.loss_study import FLEETS, ROWS, Study, best_of
from isles.ops.terminal.plotting import COLOURS, GREY, new_figure, save

LATE_FRACTION_MAX: Final = 0.05
"""If more steps than this outlast their padding, the cores were a limit."""
EXCESS_MAX: Final = 0.03
TRAFFIC_SAVING_MIN: Final = 100
SPEED_UPS: Final = "Speed-up | Over the best machine"
LINES: Final = {
    "isles": ("isles", COLOURS[0], "-"),
    "preset": ("isles with a preset", COLOURS[0], ":"),
    "torchft": ("torchft", COLOURS[1], "-"),
    "torchft-fast": ("torchft on a link four times as fast", COLOURS[3], "-"),
    "data-parallel": ("data parallel on a free network", COLOURS[2], "--"),
    "alone": ("one machine", GREY, "-"),
    "alone-muon": ("one machine with Muon", GREY, ":"),
}


def saved_rows(study: Study) -> dict[str, Row]:
    rows = {}
    for name, kind in ROWS.items():
        with suppress(PendingError, RunError):
            rows[name] = kind.measure(study)
    return rows


def report(study: Study, rows: dict[str, Row]) -> Iterator[str]:
    yield from table(study, rows)
    yield ""
    for name, row in rows.items():
        yield from (f"- {ROWS[name].label}: {note}" for note in notes(row))
    yield ""
    yield from search_table(study)
    with suppress(PendingError, RunError):
        yield from _plan_table(study.plan(), rows["isles"])
    if missing := [name for name in ROWS if name not in rows]:
        yield f"\nNot measured, so not checked: {', '.join(missing)}"


def _rounds_text(result: Result) -> str:
    """Describe the automatic rounds of isles."""
    intervals, limits = zip(*result["intervals"], strict=True)
    shares = ", ".join(f"{name} {100 * count / len(limits):.0f} %" for name, count in Counter(limits).most_common())
    lasts = f"; a round lasts {result['round_seconds']:.2f} s" if result["round_seconds"] else ""
    return f"H = {statistics.median_low(intervals)} ({min(intervals)}-{max(intervals)}), set by {shares}{lasts}"


def excess(row: Row, rows: dict[str, Row]) -> float | None:
    """Return the row's loss over that of data parallel with the same optimizer, tokens and seed, less 1."""

    def setting(one: Row) -> object:
        return one.job.optimizer, one.job.learners * one.job.steps, one.job.seed

    parallel = {setting(one): one for name, one in rows.items() if name.startswith("data-parallel")}.get(setting(row))
    return None if parallel is None or parallel is row else row.loss / parallel.loss - 1


def limits(study: Study, rows: dict[str, Row]) -> Iterator[Limit]:
    """Yield the limits of the full size, for the rows that are saved."""
    for name in ("isles", "isles-2", "rough"):
        if name not in rows:
            continue
        row, label = rows[name], ROWS[name].label
        with suppress(PendingError, RunError):
            yield Limit(f"{label}: the speed-up", study.speed_up(row, row.job.optimizer)[0], above=1)
        if row.job.is_rough:
            continue
        share = statistics.fmean(limit == "link" for _, limit in row.result["intervals"])
        yield Limit(f"{label}: the share of rounds whose H the link set", share, above=0.5)
        yield Limit(f"{label}: data parallel's traffic over its own", row.traffic_saving, above=TRAFFIC_SAVING_MIN)
        if (gap := excess(row, rows)) is not None:
            yield Limit(f"{label}: the loss over data parallel's", 1 + gap, below=1 + EXCESS_MAX)


def table(study: Study, rows: dict[str, Row]) -> Iterator[str]:
    yield f"| Method | Inner rate | Loss | Against data parallel | Seconds | {SPEED_UPS} | Rounds | MB on one link |"
    yield "|---" + "|--:" * 8 + "|"
    for name, row in rows.items():
        job, result = row
        gap = "" if (found := excess(row, rows)) is None else f"{100 * found:+z.1f} %"
        same = speed_up_text(partial(study.speed_up, row, job.optimizer))
        best = speed_up_text(partial(study.speed_up_over_best, row)) if name in FLEETS else ""
        traffic = ["", ""] if job.is_one_process else [str(result["rounds"]), f"{result['megabytes']:,.0f}"]
        cells = [ROWS[name].label, f"{job.rate:g}", f"{row.loss:.3f}", gap, f"{row.seconds:,.0f}", same, best]
        yield f"| {' | '.join(cells + traffic)} |"


def speed_up_text(find: Callable[[], tuple[float, str]]) -> str:
    with suppress(PendingError, RunError):
        ratio, bound = find()
        return f"{bound}{ratio:.2f}"
    return "pending"


def search_table(study: Study) -> Iterator[str]:
    """Yield the complete searches that the rows so far have needed. The best values are bold."""
    yield "| Search | Value: result |"
    yield "|---|---|"
    for name, costs in study.searches.items():
        cells = {value: f"{value:g}: {cost:.3f}" for value, cost in sorted(costs.items())}
        cells[best_of(costs)] = f"**{cells[best_of(costs)]}**"
        yield f"| {name} | {', '.join(cells.values())} |"


def notes(row: Row) -> Iterator[str]:
    """Describe the rounds, the traffic and the host's load in a run of real processes."""
    job, result = row
    if job.is_one_process:
        return
    if "source" in result:
        yield f"only the table's figures are known, from {result['source']}"
        return
    if job.method.startswith(TORCHFT):
        losses = ", ".join(f"{name} {loss:.3f}" for name, loss in result["final_losses"].items())
        yield f"{Streaming.parse(job.method)}; losses: {losses}"
    else:
        steps = f"{result['fragments']} fragments; steps {' + '.join(map(str, result['steps_each']))}"
        yield steps if job.preset else f"{steps}; {_rounds_text(result)}"
        if not job.is_rough:
            yield f"1/{row.traffic_saving:.0f} of data parallel's traffic in fp32"
    busy, late = result["busy_seconds"] / row.seconds, result["late_fraction"]
    warning = ". **The cores were a limit: repeat it on an idle machine**" if late > LATE_FRACTION_MAX else ""
    yield f"step rate {result['speed']:.3f}, busiest link {100 * busy:.0f} %, late steps {100 * late:.1f} %{warning}"


def _plan_table(plan: Result, row: Row) -> Iterator[str]:
    pairs = {
        "Median H": (plan["interval_steps"], statistics.median_low(steps for steps, _ in row.result["intervals"])),
        "Rounds": (plan["rounds"], row.result["rounds"]),
        "Seconds": (plan["seconds"], row.seconds),
    }
    yield f"\n`isles plan` expects the limit `{plan['interval_limit']}` to set H.\n"
    yield "| | Planned | Measured | Ratio |\n|---|--:|--:|--:|"
    for name, (planned, measured) in pairs.items():
        yield f"| {name} | {planned:.0f} | {measured:.0f} | {measured / planned:.2f} |"


def legend_of(name: str, row: Row) -> str:
    return f"{LINES[name][0]}: {row.loss:.2f} after {row.seconds / 60:.1f} min"


def draw(rows: dict[str, Row], path: Path) -> None:
    shown = {name: rows[name] for name in LINES if name in rows}
    if not shown:
        return
    figure, [axes] = new_figure(1, width=8.4, height=3.8)
    for name, row in shown.items():
        _, colour, style = LINES[name]
        minutes, losses = zip(*((seconds / 60, loss) for seconds, loss in row.curve), strict=True)
        text, style = legend_of(name, row), style if len(losses) > 1 else " "
        width = 2.6 if row.job.method == "isles" else 1.5
        axes.plot(minutes, losses, ls=style, color=colour, linewidth=width, label=text, marker="o", markevery=[-1])
    job, result = next(iter(shown.values()))
    finals = [row.loss for row in shown.values()]
    axes.set_title(f"A GPT of {result['parameters']:,} parameters on {job.learners} machines at {job.shape}")
    axes.set(
        xlabel="Minutes, for equal tokens", ylabel=f"Validation loss, nats per {'token' if job.vocabulary else 'byte'}"
    )
    axes.set(xlim=(0, None), ylim=(0.96 * min(finals), 1.4 * max(finals)))
    axes.legend(edgecolor="none", framealpha=1, loc="upper right")
    save(figure, path)
