"""Print the answer of `isles plan`, as text or as JSON."""

from pathlib import Path

import click
from rich.text import Text

from isles.ops.format import make_console
from isles.ops.planning.capacity import report
from isles.ops.planning.capacity.forecast import with_choices
from isles.ops.planning.payoff.answer import answer_json, answer_lines
from isles.ops.planning.payoff.estimate import estimate
from isles.ops.planning.payoff.fleet import Fleet
lazy from isles.ops.planning.capacity.gpu import GpuPlan
lazy from isles.ops.planning.capacity.plot import draw


def print_plan(
    fleet: Fleet, gpu: GpuPlan | None, plot: Path | None, *, is_json: bool, shows_sites: bool, details: bool
) -> None:
    """Print the plan for the GPU if there is one, and for the sites if `shows_sites`. Draw `plot` if it is given."""
    found = estimate(fleet)
    settings = with_choices(found.settings)
    if is_json:
        click.echo(
            report.as_json(settings, answer=answer_json(fleet, found), **({"gpu": gpu.as_json()} if gpu else {}))
        )
    else:
        parts = [*gpu.render(), *([""] if shows_sites else [])] if gpu else []
        if shows_sites:
            parts += map(Text, answer_lines(fleet, found))
            parts += (
                ["", *report.render(settings)] if details else ["", "For the hardware that it needs, add --details."]
            )
        else:
            parts.append("For links, host memory, disk space and cost, add --sites N --details.")
        console = make_console()
        for part in parts:
            console.print(part, soft_wrap=True)
    if plot is not None:
        draw(plot, settings)
