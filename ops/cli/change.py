"""`isles change`: change the budget or learning rate of a run, or the sync settings of a stopped one."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from isles.brokers.store.places import Place
from isles.ops.admin.change import BUDGETS, change_running, change_stopped, check_changeable
from isles.ops.admin.reconfigure import (
    LEARNING_RATE,
    Changes,
    format_changes,
)
from isles.ops.cli.options import (
    HeadedOption,
    SettingOption,
    Timeout,
    load_config,
    set_option,
    setting_options,
    settings_command,
    shared_options,
)
from isles.ops.cli.store_options import PLACE
from isles.ops.monitor.client import find_endpoint, key_option
from isles.ops.run_dir import RunFolder
from isles.ops.settings import LogSettings
from isles.proto.config.loader import Config, Override, from_assignment
from isles.proto.config.settings import RunSettings
from isles.proto.run.record import RunRecord
from isles.proto.transport.address import DEFAULT_BROKER
lazy from isles.proto.observability.logs import make_logger

SECTIONS: Final = ("run", "sync", "log")
TEXT: Final = """Change the budget or learning rate of a run, or the sync settings of a stopped one.

RUN is the folder of `isles up`, running or stopped. For other runs, pass --broker, or --store if the broker is stopped.

The budget and the learning rate can change while the run goes on, and running processes follow them. A smaller budget
compresses the rest of the learning-rate schedule. A larger one reopens a finished run. To undo `isles finish`, use the
command that it printed. Then start again the processes that have exited.

For sync settings, stop all processes first and restart them afterwards. Every one can change except the number of
fragments. Pending contributions are still merged, workers resume from their checkpoints, and earlier versions can still
be replayed.
"""
BROKER_HELP: Final = f"Address of the running home broker.  [default with a key: {DEFAULT_BROKER}]"
TOKENS_HELP: Final = "New total budget in merged tokens, also for a run that was started with --epochs."
ROUNDS_HELP: Final = "New total budget in committed rounds, for a run that was started with --rounds."


def build(name: str) -> click.Command:
    parameters: list[click.Parameter] = [
        click.Option(["--broker"], metavar="ADDRESS", help=BROKER_HELP),
        key_option(),
        click.Option(
            ["--run-dir"],
            type=click.Path(path_type=Path),
            metavar="DIR",
            help="The run folder of `isles up`.",
        ),
        click.Option(
            ["--timeout"], default=30.0, type=Timeout(), show_default=True, metavar="SECONDS", help="How long to wait."
        ),
        HeadedOption(
            ["--store", "--index", "store"],
            heading="Store",
            type=PLACE,
            metavar="DIR|URL",
            help="The store folder or index URL of the stopped broker.",
        ),
        SettingOption("run.tokens", RunSettings, "--tokens", "Run", TOKENS_HELP),
        SettingOption("run.rounds", RunSettings, "--rounds", "Run", ROUNDS_HELP),
        # Not a setting: the file or variable that started the run must not undo a later change.
        HeadedOption(
            ["--learning-rate", "--lr"],
            heading="Run",
            metavar="X",
            help="New peak learning rate of the built-in trainer. The schedule keeps its shape.",
        ),
        *setting_options("sync", "Synchronisation", own="change"),
        *shared_options(),
        set_option(),
    ]
    return settings_command(name, TEXT, parameters, _change, example="sync.interval_steps")


def _change(
    *,
    stated: Sequence[Override],
    config_file: Path | None,
    assignments: Sequence[str],
    store: Place | None,
    broker: str | None,
    key: Path | None,
    run_dir: Path | None,
    timeout: float,
    learning_rate: str | None,
) -> int:
    is_running = broker is not None or run_dir is not None
    if store is None and not is_running and key is None:  # with a key, as under Compose, the default broker is meant
        raise click.UsageError(
            "Missing option '--store' for a stopped run, or '--broker' or '--run-dir' for a running one."
        )
    if store is not None and is_running:
        raise click.UsageError("Pass either --store for a stopped run, or --broker or --run-dir for a running one.")
    requested = load_config(SECTIONS, file=config_file, stated=stated, assignments=assignments)
    check_changeable(assignments)
    requested = replace(requested, stated={name: one for name, one in requested.stated.items() if name != "run.epochs"})
    if learning_rate is not None:
        rate = Override(LEARNING_RATE, learning_rate, "the flag --learning-rate")
        requested = replace(requested, stated={**requested.stated, LEARNING_RATE: rate})
    is_flag = any(one.key in BUDGETS for one in (*stated, *map(from_assignment, assignments)))
    folder = RunFolder(run_dir) if run_dir is not None and broker is None else None
    if folder is not None and folder.store.is_dir() and not folder.is_locked():
        with folder:  # so that no `isles up` starts in between
            record, changes = change_stopped(folder.store, requested, is_budget_flag=is_flag)
    elif store is not None:
        record, changes = change_stopped(store, requested, is_budget_flag=is_flag)
    else:
        endpoint = find_endpoint(broker, key, run_dir)
        record, changes = change_running(endpoint, requested, timeout, is_budget_flag=is_flag)
    _report(record, changes, requested)
    return 0


def _report(record: RunRecord, changes: Changes, requested: Config) -> None:
    if not changes:
        click.echo(f"run {record.run}: nothing to change, it has these settings already")
        return
    epoch = len(record.past_sync)
    settings = requested.section("log", LogSettings)
    if settings.file is not None:
        logger = make_logger("change", record.run, file=settings.file, level=settings.level)
        logger.info("run.changed", settings_epoch=epoch, changes=changes)
    click.echo(f"run {record.run}, settings epoch {epoch}: {format_changes(changes)}")
