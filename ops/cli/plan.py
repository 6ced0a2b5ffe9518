"""`isles plan`: predict whether a run pays, and the hardware that it needs."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from isles.ops.cli.options import SettingOption, setting_options, settings_command
from isles.ops.cli.plan_trial import SECTION, plan_trial, trial_options
from isles.ops.cli.up import ScriptCommand
from isles.ops.planning.capacity.settings import PlanSettings
from isles.ops.planning.payoff.fleet import fleet_of_flags
from isles.proto.config.loader import Override
from isles.proto.config.traits import Trait, names_with
from isles.proto.errors import UsageError
from isles.proto.run.record import Scalar
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.settings import TaskSettings
lazy from isles.ops.cli.plan_flags import plan_flags
lazy from isles.ops.cli.plan_output import print_plan
lazy from isles.ops.terminal.plotting import check_plot

EXIT_DOES_NOT_FIT: Final = 1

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
TRAINING_HEADING: Final = "Training, as in `isles up` (need --model or a trial)"

DETAILED: Final = frozenset((*GROUPS["Synchronisation"], *GROUPS["Targets and cost"])) - {"days"}
"""Without a trial, these settings ask for the details, since most show only there."""

TEXT: Final = """Predict whether a run pays: its time, that of one machine, and the speed-up at equal loss.

Give it the flags and the script of `isles up`. It times a few steps of each worker and the links to the hosts, and
leaves no run behind. Your code cannot change your files meanwhile. With --sites N, it times one worker here, and plans
for N such machines.

With only --model or --parameters, nothing runs, and the flags describe the sites. Without those too, it plans the
published case: 5B parameters, 8 sites, 1 s steps, H = 24 and 24 fragments.

With --gpu-memory, it answers whether --model fits into a GPU, and exits with 1 if it does not.
"""


def build(name: str) -> click.Command:
    own: list[click.Parameter] = [
        click.Option(["--model"], metavar="NAME", help="Hugging Face model or folder. Only a trial reads its weights."),
        click.Option(["--revision"], default="", metavar="REVISION", help="Branch, tag or commit of --model."),
        click.Option(["--trust-remote-code"], is_flag=True, help="Let --model run its own Python code."),
        click.Option(["--gpu-memory"], metavar="SIZE", help="Fit --model into a GPU of this size, such as 24GiB."),
        click.Option(["--measure"], is_flag=True, help="Measure the CPU rates on this machine, as a trial does."),
        click.Option(["--parameters"], metavar="N", help="Model size, such as 350M or 5B.  [default: 5B]"),
        click.Option(["--details"], is_flag=True, help="Add the links, cores, memory, disk space and egress cost."),
        click.Option(["--json", "is_json"], is_flag=True, help="Print one JSON object instead of text."),
        click.Option(
            ["--allow-writes", "allowed_writes"], multiple=True, metavar="FOLDER",
            help="Let your code change the files in this folder during a trial. Repeatable; / ends all protection.",
        ),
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
    known = [*own, *options, *training]
    trial = trial_options(known)
    callback = partial(_run, frozenset(one.key for one in trial if isinstance(one, SettingOption)))
    return settings_command(name, TEXT, [*known, *trial], callback, example="", kind=ScriptCommand)


def _run(
    trial_keys: frozenset[str],
    stated: Sequence[Override],
    *,
    model: str | None,
    revision: str,
    trust_remote_code: bool,
    gpu_memory: str | None,
    measure: bool,
    parameters: str | None,
    details: bool,
    is_json: bool,
    plot: Path | None,
    allowed_writes: Sequence[str],
    script: Sequence[str],
    config_file: Path | None,
    assignments: Sequence[str],
    **_for_this_start: Any,
) -> int:
    if model is not None and parameters is not None:
        raise UsageError("--model and --parameters both give the model's size. Pass only one of them.")
    if model is None and (revision or trust_remote_code):
        raise UsageError("--revision and --trust-remote-code need --model.")
    if plot is not None:
        check_plot(plot)
    source: dict[str, Scalar] = {"model": model, "revision": revision, "trust_remote_code": trust_remote_code}
    gpu, shows_sites = None, True
    if script or config_file or assignments or any(one.key in trial_keys for one in stated):
        if parameters or gpu_memory:
            flag = "--parameters" if parameters else "--gpu-memory"
            raise UsageError(f"{flag} plans without a trial. Leave it out, or the script and the flags of `isles up`.")
        fleet = plan_trial(stated, source, config_file, assignments, script, allowed_writes)
    else:
        settings, gpu = plan_flags(stated, source, parameters, gpu_memory, measure=measure)
        fleet, given = fleet_of_flags(settings), {one.key.removeprefix(f"{SECTION}.") for one in stated}
        shows_sites = gpu is None or measure or details or not given.isdisjoint(PlanSettings.model_fields)
        details |= not (model or parameters) or not given.isdisjoint(DETAILED)
    print_plan(fleet, gpu, plot, is_json=is_json, shows_sites=shows_sites, details=details)
    return EXIT_DOES_NOT_FIT if gpu and not gpu.fits else 0
