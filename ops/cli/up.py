"""`isles up`: run a complete, supervised training job on one machine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from isles.brokers.settings import BrokerSettings
from isles.ops.admin.reconfigure import (
    Changes,
    changed,
    check_budget,
    differences,
    format_changes,
    read_record,
    write_record,
)
from isles.ops.chaos.plan import RANDOM_KINDS_WITH_LINKS
from isles.ops.chaos.target_list import targets_of
from isles.ops.cli.chaos_options import chaos_option, random_options, read_plan
from isles.ops.cli.extras import require
from isles.ops.cli.options import load_config, set_option, setting_options, settings_command, shared_options
from isles.ops.launcher.gpus import sharing_warning
from isles.ops.launcher.prepare import absolute, prepare
from isles.ops.launcher.relays import check_relays
from isles.ops.launcher.run_config import (
    BUDGET_KEYS,
    WORKER_KEY,
    all_times,
    bind_to_folder,
    check_local,
    check_ranks,
    check_saving,
    check_worker_overrides,
    merge_with_stored,
    parse_worker_overrides,
    with_default_workers,
    with_derived,
    with_token_budget,
)
from isles.ops.launcher.script import check_resume, check_script, default_run_dir, plan_script
from isles.ops.run_dir import RunFolder
from isles.ops.settings import UpSettings, section_models
from isles.proto.config.loader import Config, Override, RunSettings
from isles.proto.config.timeouts import check_times
from isles.proto.errors import ConfigError
from isles.proto.run_record import Budget, RunRecord, SyncSettings
from isles.workers.comm.run_record import task_name
from isles.workers.hf_versions import check_hf_versions
from isles.workers.tasks.base import PRETRAINED
from isles.workers.tasks.discovery import check_task
from isles.workers.tasks.settings import TaskSettings
from isles.workers.tasks.sharing import SOURCES

TEXT: Final = """Train on this machine with a broker, an outer optimizer, workers and an evaluator.

Crashed processes are restarted. Ctrl-C submits pending work and stops; a second Ctrl-C stops at once. Reuse the run
folder RUN to resume, optionally with other workers, devices, sync settings or a larger budget. With --model, the
default folder is named after the model.

`isles up -- python train.py` runs your own script as the workers, without an evaluator.
"""
SOURCE_KEYS: Final = frozenset(f"task.{name}" for pair in SOURCES.items() for name in pair)
"""Settings that name the model and the data."""
VERSIONS_KEPT_MAX: Final = 100_000
"""Upper limit of `broker.versions_kept`, more than a single-machine run produces."""
CHAOS_DEFAULTS: Final = (
    Override("log.level", "debug", "the flag --chaos"),
    Override("worker.log_every_seconds", "1", "the flag --chaos"),
)
"""Logging defaults needed to check and measure a run with injected faults."""
HAS_KEYS: Final = Override("broker.keys", "keys", "the run folder")
"""Lets `--bind` pass validation. Every run has keys, and `bind_to_folder` fills in their path."""


class _UpCommand(click.Command):
    """Passes the words after `--` to the callback as `script`. click would take the first for the run folder."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        split = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:split])
        ctx.params["script"] = args[split + 1 :]
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND...]"]


def build(name: str) -> click.Command:
    run = ("task", "seed", "tokens", "rounds", "epochs", "id")
    parameters: list[click.Parameter] = [
        *setting_options("up", "Local processes", own="up"),
        *setting_options("broker", "Other machines (see `isles invite`)", own="broker", only=("bind", "port")),
        *setting_options("task", "Model and data", own="up"),
        *setting_options("evaluator", "Run", own="up", only=("save_every", "save_best")),
        *setting_options("run", "Run", own="up", only=run),
        *setting_options(
            "worker",
            "Workers",
            own="up",
            only=("step_seconds", "device", "precision", "gradient_accumulation", "memory_limit", "micro_batch_size"),
            flags={"worker.device": "--device"},
        ),
        *setting_options("outer", "Outer optimizer", own="up", only=("require_learners",)),
        *setting_options("sync", "Synchronisation", own="up"),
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
    return settings_command(name, TEXT, parameters, _up, example="up.run_dir", kind=_UpCommand)


def _up(
    *,
    stated: Sequence[Override],
    config_file: Path | None,
    assignments: Sequence[str],
    keeps_history: bool,
    is_json: bool,
    has_dashboard: bool,
    chaos: str | None,
    script: Sequence[str],
    **chaos_options: Any,
) -> int:
    if keeps_history:
        stated = [*stated, Override("broker.versions_kept", str(VERSIONS_KEPT_MAX), "the flag --keep-history")]
    requested = _load_requested([*stated, HAS_KEYS], config_file, assignments, chaos, script)
    check_local(requested)
    if has_dashboard:
        require("aiohttp", "plotly", "prometheus_client")
    run_dir = requested.section("up", UpSettings).run_dir
    with RunFolder(run_dir) as folder:
        state = folder.read_state()
        record = read_record(folder.store)
        check_resume(script, folder, state, record, requested)
        config = with_default_workers(merge_with_stored(folder, with_derived(requested), record))
        check_ranks(config, requested)
        check_relays(config.section("up", UpSettings))
        targets = targets_of(config.section("up", UpSettings))
        plan = None if chaos is None else read_plan(chaos, chaos_options, targets, RANDOM_KINDS_WITH_LINKS)
        per_worker = {**state.worker_settings, **check_worker_overrides(config, parse_worker_overrides(assignments))}
        check_saving(config)
        summary = folder.read_summary()
        is_finished = _is_finished(summary, record, has_script=bool(script))
        is_over = is_finished and not (BUDGET_KEYS | SOURCE_KEYS) & requested.stated.keys()  # its data may be gone
        if not is_over and task_name(config) == PRETRAINED:
            check_hf_versions()
        if not is_over and (warning := sharing_warning(config, per_worker)):
            click.echo(f"warning: {warning}", err=True)
        budget = _budget(config) if is_over or script else prepare(config, record, per_worker)
        if record is not None and "run.epochs" in config.stated:
            config = with_token_budget(config, budget)
            check_budget(record, config)
        sync = config.section("sync", SyncSettings)
        new = None if record is None else changed(record, sync, budget, requested.stated_in("sync"))
        changes = {} if record is None or new is None else differences(record, new)
        if summary is not None and is_finished:
            if record is None:
                raise ConfigError(
                    f"The run in {folder.path} has finished, but {folder.store} contains no run. Restore the store, "
                    "or use another --run-dir."
                )
            if not BUDGET_KEYS & changes.keys():
                return _report_finished(folder, summary, config, changes, has_plan=plan is not None, is_json=is_json)
        check_task(config.section("run", RunSettings).task)
        check_times(all_times(config))
        folder.check_disk_space(config.section("broker", BrokerSettings).disk_free_bytes_min)
        state = replace(state, num_starts=state.num_starts + 1, worker_settings=per_worker, has_script=bool(script))
        config = bind_to_folder(folder, state, config, has_port="broker.port" in requested.stated)
        if new is not None and changes:
            write_record(folder.store, new)
        from isles.ops.launcher.launch import Launch

        planned = plan_script(script, folder, state, config, new) if script else None
        return Launch(folder, state, config, new, changes, plan, budget, is_json, planned, has_dashboard).run()


def _load_requested(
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
        more = [one for one in CHAOS_DEFAULTS if one.key not in requested.stated]
        requested = load_config(
            section_models(), file=config_file, stated=[*stated, *more], assignments=shared_assignments
        )
    return requested


def _implied_run_dir(requested: Config, script: Sequence[str]) -> Override | None:
    if "up.run_dir" in requested.stated:
        return None
    if script:
        return Override("up.run_dir", str(default_run_dir(script)), "the script's name")
    if task_name(requested) != PRETRAINED:
        return None
    name = Path(absolute(requested.section("task", TaskSettings).model)).name
    return Override("up.run_dir", str(Path("runs", name)), "the flag --model")


def _is_finished(summary: Mapping[str, Any] | None, record: RunRecord | None, *, has_script: bool) -> bool:
    """Whether the last start reached the budget. A script may finish before that, and can then run again."""
    if summary is None or summary.get("status") != "finished":
        return False
    tokens, rounds = summary.get("tokens_merged"), summary.get("rounds_committed")
    is_spent = True
    if record is not None and isinstance(tokens, int) and isinstance(rounds, int):  # the budget may have been raised
        is_spent = record.budget.progress(tokens_merged=tokens, rounds_committed=rounds) >= 1
    return is_spent and (not has_script or summary.get("progress", 0) >= 1)


def _report_finished(
    folder: RunFolder, summary: Mapping[str, Any], config: Config, changes: Changes, *, has_plan: bool, is_json: bool
) -> int:
    from isles.ops.launcher.report import print_saved_summary

    ineffective = [format_changes(changes)] if changes else []
    if has_plan:
        ineffective.append("the faults of --chaos")
    if ineffective:
        raise ConfigError(
            f"The run in {folder.path} has reached its budget, so {' and '.join(ineffective)} would have no "
            "effect. Also raise the budget with --tokens, --rounds or --epochs."
        )
    return print_saved_summary(folder, summary, _budget(config), is_json=is_json)


def _budget(config: Config) -> Budget:
    return config.section("run", RunSettings).budget
