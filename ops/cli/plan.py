"""`isles plan`: estimate the bandwidth, cores, memory, disk space and cost of a run."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from isles.ops.cli.extras import require
from isles.ops.cli.options import SettingOption, settings_command
from isles.ops.planning.capacity.settings import PlanSettings
from isles.proto.config.loader import Override, parse_count, resolve
from isles.proto.errors import UsageError

SECTION: Final = "plan"
"""Section name used in error messages. These settings exist only as flags."""

GROUPS: Final[dict[str, tuple[str, ...]]] = {
    "Model and sites": (
        "dtype", "sites", "step_seconds", "up_gbit", "down_gbit", "broker_gbit", "round_trip_seconds",
    ),
    "Synchronisation": (
        "interval_steps", "num_fragments", "overlap_steps", "codec_up", "codec_down", "bits_up", "bits_down",
        "apply_rule", "checkpoint_versions", "checkpoint_bytes", "state_cache_bytes", "payload_cache_bytes",
    ),
    "Targets and cost": ("utilisation_max", "cores_per_outer", "days", "egress_dollars_per_gb"),
    "Data parallel training": ("gradient_bits", "reduce_share"),
}  # fmt: skip
"""Heading -> settings of `PlanSettings`; parameters may be written as 5B."""

TEXT: Final = """Estimate the links, cores, outers, memory, disk space and egress cost of a run.

With --model, H is 48 and P is that of a new run. Otherwise the defaults are the published case: 5B parameters,
8 sites, 1 s steps, H = 24 and 24 fragments. The output compares with data parallel training.
"""


def build(name: str) -> click.Command:
    own: list[click.Parameter] = [
        click.Option(["--model"], metavar="NAME", help="Hugging Face model or folder. No weights are read."),
        click.Option(["--revision"], default="", metavar="REVISION", help="Branch, tag or commit of --model."),
        click.Option(["--trust-remote-code"], is_flag=True, help="Let --model run its own Python code."),
        click.Option(["--measure"], is_flag=True, help="Measure the CPU rates on this machine."),
        click.Option(["--parameters"], metavar="N", help="Model size, such as 350M or 5B.  [default: 5B]"),
        click.Option(["--json", "is_json"], is_flag=True, help="Print one JSON object instead of tables."),
        click.Option(
            ["--plot"], type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
            help="Write a plot to this .png or .svg file.",
        ),
    ]  # fmt: skip
    options = [
        SettingOption(f"{SECTION}.{field}", PlanSettings, f"--{field.replace('_', '-')}", heading)
        for heading, fields in GROUPS.items()
        for field in fields
    ]
    return settings_command(name, TEXT, [*own, *options], _run, example="")


def _run(
    stated: Sequence[Override],
    *,
    model: str | None,
    revision: str,
    trust_remote_code: bool,
    measure: bool,
    parameters: str | None,
    is_json: bool,
    plot: Path | None,
) -> int:
    from isles.ops.planning.capacity import report

    if model is not None and parameters is not None:
        raise UsageError("--model and --parameters both give the model's size. Pass only one of them.")
    if model is None and (revision or trust_remote_code):
        raise UsageError("--revision and --trust-remote-code need --model.")
    if plot is not None:
        from isles.ops.terminal.plotting import check_plot

        check_plot(plot)
    given = [*stated]
    if parameters is not None:
        given.append(Override(f"{SECTION}.parameters", str(parse_size(parameters)), "the flag --parameters"))
    settings = resolve({SECTION: PlanSettings}, flags=given).section(SECTION, PlanSettings)
    if model is not None:
        require("torch", "transformers")
        from isles.ops.planning.capacity.pretrained import with_model
        from isles.workers.models.pretrained import ModelSource

        settings = with_model(settings, ModelSource(model, revision, trust_remote_code))
    if measure:
        from isles.ops.planning.capacity.measure import measure_rates

        rates = measure_rates(settings.parameters // settings.num_fragments, settings.sync)
        settings = settings.model_copy(update={"rates": rates})
    if is_json:
        click.echo(report.as_json(settings))
    else:
        from isles.ops.terminal.format import make_console

        console = make_console()
        for part in report.render(settings):
            console.print(part, soft_wrap=True)
    if plot is not None:
        from isles.ops.planning.capacity.plot import draw

        draw(plot, settings)
    return 0


def parse_size(text: str) -> int:
    """Parse `5B`, `350M` or `123456`. Raises UsageError for other forms."""
    size = parse_count(text)
    if size is None:
        raise UsageError(f"--parameters {text:.40}: write it as 350M, 5B, 1.3T or a whole number")
    return size
