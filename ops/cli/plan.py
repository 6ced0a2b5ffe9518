"""`isles plan`: estimate the bandwidth, cores, memory, disk space and cost of a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from isles.ops.cli.extras import require
from isles.ops.cli.options import SettingOption, setting_options, settings_command
from isles.ops.planning.capacity.settings import PlanSettings
from isles.ops.settings import UpSettings, section_models
from isles.proto.config.loader import Override, parse_count, resolve
from isles.proto.config.traits import Trait, names_with
from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.workers.learner.settings import WorkerSettings, parse_memory
from isles.workers.trainer.tasks.settings import TaskSettings

if TYPE_CHECKING:
    from isles.ops.planning.capacity.gpu import GpuPlan

EXIT_DOES_NOT_FIT: Final = 1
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
    "Targets and cost": ("utilisation_max", "cores_per_outer", "outers", "days", "egress_dollars_per_gb"),
    "Data parallel training": ("gradient_bits", "reduce_share"),
}  # fmt: skip
"""Heading -> settings of `PlanSettings`; parameters may be written as 5B."""

TASK_FIELDS: Final = (*names_with(TaskSettings, Trait.AFFECTS_MEMORY), "learning_rate")
"""The rate decides whether the outer whitens."""
WORKER_FIELDS: Final = names_with(WorkerSettings, Trait.AFFECTS_MEMORY)
TRAINING_HEADING: Final = "Training, as in `isles up` (need --model)"

TEXT: Final = """Estimate the links, cores, outers, memory, disk space and egress cost of a run.

With --model, H is 48 and P is that of a new run. Otherwise the defaults are the published case: 5B parameters,
8 sites, 1 s steps, H = 24 and 24 fragments. The output compares with data parallel training, and says which H and
codec a run without sync settings chooses. For several lengths of run, among them --days, it predicts the rounds and
the time spent waiting for them. It cannot know a loss, so it gives a break-even instead of a speed-up.

With --gpu-memory, it answers whether --model fits into a GPU, and exits with 1 if it does not. The other estimates
follow if you also describe the sites, as with --sites.
"""


def build(name: str) -> click.Command:
    own: list[click.Parameter] = [
        click.Option(["--model"], metavar="NAME", help="Hugging Face model or folder. No weights are read."),
        click.Option(["--revision"], default="", metavar="REVISION", help="Branch, tag or commit of --model."),
        click.Option(["--trust-remote-code"], is_flag=True, help="Let --model run its own Python code."),
        click.Option(["--gpu-memory"], metavar="SIZE", help="Fit --model into a GPU of this size, such as 24GiB."),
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
    training = [
        *setting_options("task", TRAINING_HEADING, own="task", only=TASK_FIELDS),
        *setting_options("worker", TRAINING_HEADING, own="worker", only=WORKER_FIELDS),
        *setting_options("up", TRAINING_HEADING, own="up", only=("ranks", "parallel")),
    ]
    return settings_command(name, TEXT, [*own, *options, *training], _run, example="")


def _run(
    stated: Sequence[Override],
    *,
    model: str | None,
    revision: str,
    trust_remote_code: bool,
    gpu_memory: str | None,
    measure: bool,
    parameters: str | None,
    is_json: bool,
    plot: Path | None,
) -> int:
    if model is not None and parameters is not None:
        raise UsageError("--model and --parameters both give the model's size. Pass only one of them.")
    if model is None and (revision or trust_remote_code):
        raise UsageError("--revision and --trust-remote-code need --model.")
    if plot is not None:
        from isles.ops.terminal.plotting import check_plot

        check_plot(plot)
    if any(one.key == "task.lora_rank" for one in stated):  # adapters are fp32, so --dtype is about the frozen weights
        stated = [replace(one, key="task.dtype") if one.key == f"{SECTION}.dtype" else one for one in stated]
    given = [one for one in stated if one.key.startswith(f"{SECTION}.")]
    training = [one for one in stated if one not in given]
    if model is None and (training or gpu_memory):
        raise UsageError(
            f"{training[0].source.removeprefix('the flag ') if training else '--gpu-memory'} needs --model."
        )
    if parameters is not None:
        given.append(Override(f"{SECTION}.parameters", str(parse_size(parameters)), "the flag --parameters"))
    settings = resolve({SECTION: PlanSettings}, flags=given).section(SECTION, PlanSettings)
    gpu = None
    if model is not None:
        source: dict[str, Scalar] = {"model": model, "revision": revision, "trust_remote_code": trust_remote_code}
        settings, gpu = _plan_model(settings, source, training, gpu_memory)
    if measure:
        from isles.ops.planning.capacity.measure import measure_rates

        rates = measure_rates(settings.parameters // settings.num_fragments, settings.sync)
        settings = settings.model_copy(update={"rates": rates})
    _print(settings, gpu, is_json=is_json, has_sites=gpu is None or bool(given) or measure)
    if plot is not None:
        from isles.ops.planning.capacity.plot import draw

        draw(plot, settings)
    return EXIT_DOES_NOT_FIT if gpu and not gpu.fits else 0


def _plan_model(
    settings: PlanSettings, source: Mapping[str, Scalar], training: Sequence[Override], gpu_memory: str | None
) -> tuple[PlanSettings, GpuPlan | None]:
    """Return `settings` with the model's sizes, and the plan for a GPU if its size is given."""
    config = resolve(section_models(), known=("task", "worker", "up"), flags=training)
    try:
        gpu_bytes = parse_memory(gpu_memory or 0)
    except ValueError:
        gpu_bytes = 0
    if gpu_memory is not None and not gpu_bytes:
        raise UsageError(f"--gpu-memory {gpu_memory:.40} is not a size. Write it with its unit, such as 24GiB.")
    require("torch", "transformers")
    from isles.ops.planning.capacity.gpu import plan_gpu
    from isles.ops.planning.capacity.pretrained import planned_task, with_model

    task = planned_task({**config.sections["task"].model_dump(exclude_unset=True), **source})
    up = config.section("up", UpSettings)
    worker = config.section("worker", WorkerSettings).model_copy(update={"parallel": up.parallel})
    return with_model(settings, task), plan_gpu(task, worker, gpu_bytes, up.ranks) if gpu_bytes else None


def _print(settings: PlanSettings, gpu: GpuPlan | None, *, is_json: bool, has_sites: bool) -> None:
    from isles.ops.format import make_console
    from isles.ops.planning.capacity import report

    if is_json:
        click.echo(report.as_json(settings, **({"gpu": gpu.as_json()} if gpu else {})))
        return
    console = make_console()
    sites = report.render(settings) if has_sites else ["For links, host memory, disk space and cost, add --sites N."]
    for part in (*(gpu.render() if gpu else ()), *sites):
        console.print(part, soft_wrap=True)


def parse_size(text: str) -> int:
    """Parse `5B`, `350M` or `123456`. Raises UsageError for other forms."""
    size = parse_count(text)
    if size is None:
        raise UsageError(f"--parameters {text:.40}: write it as 350M, 5B, 1.3T or a whole number")
    return size
