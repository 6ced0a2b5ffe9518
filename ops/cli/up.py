"""`isles up`: run a complete, supervised training job from one machine."""

import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

from isles.ops.chaos.plan import RANDOM_KINDS_WITH_LINKS, Plan
from isles.ops.chaos.target_list import TargetList
from isles.ops.cli.chaos_options import chaos_option, random_options, read_plan
from isles.ops.cli.options import (
    Duration,
    HeadedOption,
    common_settings,
    load_config,
    set_option,
    setting_options,
    settings_command,
    shared_options,
)
from isles.ops.follow.event_command import parse_command
from isles.ops.format import UNIT_SECONDS
from isles.ops.launcher.demo import print_demo_sample, with_demo_budget
from isles.ops.launcher.prepare import absolute
from isles.ops.launcher.resolve import StartRequest
from isles.ops.launcher.run_config import (
    WORKER_KEY,
    check_local,
)
from isles.ops.launcher.script import check_script, default_run_dir
from isles.ops.launcher.start import start_run
from isles.ops.launcher.terminal import DETACHED_VARIABLE, outliving_terminal
from isles.ops.run_dir import RunFolder
from isles.ops.settings import HOST_SETTINGS, UpSettings, section_models
from isles.proto.config.loader import Config, Override
from isles.proto.config.settings import RunSettings
from isles.proto.runtime.extras import require
from isles.workers.trainer.tasks.discovery import check_task
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.training.run_task import task_kind
lazy from isles.ops.launcher.detach import detach

TEXT: Final = """Train here or on SSH hosts, with a broker, an outer optimizer, workers and an evaluator.

Crashed processes are restarted. Ctrl-C submits pending work and stops; a second Ctrl-C stops at once. Reuse the run
folder RUN to resume, optionally with other workers, devices, sync settings or a larger budget. With --model, the
default folder is named after the model.

`isles up -- python train.py` runs your own script as the workers, without an evaluator.
"""
VERSIONS_KEPT_MAX: Final = 100_000
"""Upper limit of `broker.versions_kept`, more than a single-machine run produces."""
KEEPS_HISTORY: Final = Override("broker.versions_kept", str(VERSIONS_KEPT_MAX), "the flag --keep-history")
CHAOS_DEFAULTS: Final = (
    Override("log.level", "debug", "the flag --chaos"),
    Override("worker.log_every_seconds", "1", "the flag --chaos"),
)
"""Logging defaults needed to check and measure a run with injected faults."""
HAS_KEYS: Final = Override("broker.keys", "keys", "the run folder")
"""Lets `--bind` pass validation. Every run has keys, and `bind_to_folder` fills in their path."""


class ScriptCommand(click.Command):
    """Passes the words after `--` to the callback as `script`. click would take the first for the run folder."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        split = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:split])
        ctx.params["script"] = args[split + 1 :]
        ctx.meta["without_detach"] = [*(word for word in args[:split] if word != "--detach"), *args[split:]]
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND...]"]


def build(name: str) -> click.Command:
    remote = ("hosts", *HOST_SETTINGS)
    local = [name for name in UpSettings.model_fields if name not in remote]
    parameters: list[click.Parameter] = [
        *setting_options("up", "Local processes", own="up", only=local),
        *setting_options("up", "SSH hosts", own="up", only=remote),
        *setting_options("broker", "Other machines (see `isles invite`)", own="broker", only=("bind", "port")),
        HeadedOption(
            ["--after"],
            type=click.Path(path_type=Path),
            metavar="DIR",
            heading="Other machines (see `isles invite`)",
            help="Take the keys and ports of the last run, which is in this folder, so that its machines follow.",
        ),
        *setting_options(
            "broker", "Sites with --private-data", own="broker", only=("min_sites", "site_weights", "max_site_slowdown")
        ),
        *setting_options("task", "Model and data", own="up"),
        *setting_options("evaluator", "Run", own="up", only=common_settings("evaluator")),
        *setting_options("broker", "Run", own="broker", only=("early_stopping_patience",)),
        *setting_options("run", "Run", own="up", only=(*common_settings("run"), "id")),
        *setting_options("worker", "Workers", own="worker", only=("device", *common_settings("worker"))),
        *setting_options("outer", "Outer optimizer", own="up", only=common_settings("outer")),
        *setting_options("sync", "Synchronisation", own="up"),
        *_unattended_options(),
        *shared_options(),
        set_option(),
        click.Option(
            ["--keep-history", "keeps_history"],
            is_flag=True,
            help="Keep all contributions and updates so that `isles replay` can recompute the whole run. The "
            "store grows with the run.",
        ),
        click.Option(["--json", "is_json"], is_flag=True, help="Print only the summary, as JSON, at the end."),
        click.Option(["--dashboard", "has_dashboard"], is_flag=True, help="Serve the dashboard on this machine."),
        chaos_option(),
        *random_options("chaos-", RANDOM_KINDS_WITH_LINKS),
    ]
    return settings_command(name, TEXT, parameters, _up, example="up.run_dir", kind=ScriptCommand)


def _unattended_options() -> list[click.Option]:
    heading = "Unattended runs (for this start only)"
    return [
        HeadedOption(
            ["--detach", "is_detached"],
            is_flag=True,
            heading=heading,
            help="Run in the background, also after you log out. `isles stop RUN` ends it.",
        ),
        HeadedOption(
            ["--time-limit", "limit_seconds"],
            type=Duration(),
            metavar="TIME",
            heading=heading,
            help="Drain, save and stop within this time, such as 45m, 6h or 2d. The run can be resumed.",
        ),
        HeadedOption(
            ["--on-event"],
            metavar="COMMAND",
            heading=heading,
            help="Run this command for each alert and saved model, and at the end, with the event as JSON on its "
            "standard input.",
        ),
    ]


def _up(
    *,
    stated: Sequence[Override],
    config_file: Path | None,
    assignments: Sequence[str],
    keeps_history: bool,
    after: Path | None,
    is_json: bool,
    has_dashboard: bool,
    is_detached: bool,
    limit_seconds: float | None,
    on_event: str | None,
    chaos: str | None,
    script: Sequence[str],
    **chaos_options: Any,
) -> int:
    if keeps_history:
        stated = [*stated, KEEPS_HISTORY]
    requested = load_requested([*stated, HAS_KEYS], config_file, assignments, chaos, script)
    check_local(requested)
    if has_dashboard:
        require("aiohttp", "plotly", "prometheus_client")
    event_command = [] if on_event is None else parse_command(on_event)
    folder = RunFolder(requested.section("up", UpSettings).run_dir)
    if is_detached:
        if is_json:
            raise click.UsageError("--detach returns before the summary of --json exists. Read RUN/summary.json later")
        return detach(folder, click.get_current_context().meta["without_detach"])

    def read_faults(targets: TargetList) -> Plan | None:
        return None if chaos is None else read_plan(chaos, chaos_options, targets, RANDOM_KINDS_WITH_LINKS)

    if not script:
        requested = with_demo_budget(requested, folder)
    flags = _start_flags(limit_seconds, on_event)
    request = StartRequest(requested, assignments, script, read_faults, is_json, has_dashboard, flags, after)
    with outliving_terminal():
        code = start_run(request, limit_seconds or math.inf, event_command)
        if code == 0 and not is_json:
            print_demo_sample(folder)
        return code


def _start_flags(limit_seconds: float | None, on_event: str | None) -> list[str]:
    """Return the flags of `_unattended_options` with which this launcher was started."""
    flags = ["--detach"] if os.environ.pop(DETACHED_VARIABLE, "") else []
    if limit_seconds:
        unit = next((unit for unit in "dhm" if limit_seconds % UNIT_SECONDS[unit] == 0), "s")
        flags += ["--time-limit", f"{limit_seconds / UNIT_SECONDS[unit]:.12g}{unit}"]
    return flags if on_event is None else [*flags, "--on-event", on_event]


def load_requested(
    stated: Sequence[Override],
    config_file: Path | None,
    assignments: Sequence[str],
    chaos: str | None,
    script: Sequence[str],
) -> Config:
    """Load this command's settings, with those that other flags imply."""
    shared_assignments = [text for text in assignments if not WORKER_KEY.match(text)]
    requested = load_config(section_models(), file=config_file, stated=stated, assignments=shared_assignments)
    if script:
        single = [f"--set {text}" for text in assignments if WORKER_KEY.match(text)]
        check_script(script, requested, single if chaos is None else ["--chaos"])
    check_task(requested.section("run", RunSettings).task)
    if implied := _implied_run_dir(requested, script):
        stated = [*stated, implied]
        requested = load_config(section_models(), file=config_file, stated=stated, assignments=shared_assignments)
    if chaos is not None:
        more = [default for default in CHAOS_DEFAULTS if default.key not in requested.stated]
        requested = load_config(
            section_models(), file=config_file, stated=[*stated, *more], assignments=shared_assignments
        )
    return requested


def _implied_run_dir(requested: Config, script: Sequence[str]) -> Override | None:
    if "up.run_dir" in requested.stated:
        return None
    if script:
        return Override("up.run_dir", str(default_run_dir(script)), "the script's name")
    if not task_kind(requested).needs_model:
        return None
    name = Path(absolute(requested.section("task", TaskSettings).model)).name
    return Override("up.run_dir", str(Path("runs", name)), "the flag --model")
