"""`isles change`: raise the budget of a run, or change the sync settings of a stopped one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from isles.brokers.store.places import Place
from isles.ops.admin.change import change_running, change_stopped, check_changeable
from isles.ops.admin.reconfigure import (
    Changes,
    format_changes,
)
from isles.ops.cli.options import (
    HeadedOption,
    Timeout,
    load_config,
    set_option,
    setting_options,
    settings_command,
    shared_options,
)
from isles.ops.cli.store_options import PLACE
from isles.ops.monitor.client import find_endpoint, key_option
from isles.ops.settings import LogSettings
from isles.proto.config.loader import Config, Override
from isles.proto.run_record import RunRecord

SECTIONS: Final = ("run", "sync", "log")
NAMES_SHOWN: Final = 10
TEXT: Final = """Raise the budget of a run, or change the sync settings of a stopped one.

With --broker, or the folder RUN of a running `isles up`, this raises the budget while the run goes on, and reopens a
finished run. Running processes follow it. Start again those that have exited.

With --store, stop all processes first and restart them afterwards; they read the settings from the broker. Every sync
setting can change except the number of fragments. Pending contributions are still merged, workers resume from their
checkpoints, and earlier versions can still be replayed.

For a stopped run of `isles up`, pass the new settings to `isles up` instead.
"""


def build(name: str) -> click.Command:
    parameters: list[click.Parameter] = [
        click.Option(["--broker"], metavar="ADDRESS", help="Address of the running home broker."),
        key_option(),
        click.Option(
            ["--run-dir"],
            type=click.Path(path_type=Path),
            metavar="DIR",
            help="Use the broker of the `isles up` running there.",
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
        *setting_options("run", "Run", own="change", only=("tokens", "rounds")),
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
) -> int:
    is_running = broker is not None or run_dir is not None
    if store is None and not is_running:
        raise click.UsageError(
            "Missing option '--store' for a stopped run, or '--broker' or '--run-dir' for a running one."
        )
    if store is not None and is_running:
        raise click.UsageError("Pass either --store for a stopped run, or --broker or --run-dir for a running one.")
    requested = load_config(SECTIONS, file=config_file, stated=stated, assignments=assignments)
    check_changeable(assignments)
    requested = replace(requested, stated={name: one for name, one in requested.stated.items() if name != "run.epochs"})
    if store is not None:
        record, changes, outdated = change_stopped(store, requested)
    else:
        record, changes, outdated = change_running(find_endpoint(broker, key, run_dir), requested, timeout)
    _report(record, changes, requested)
    if outdated:
        more = f" and {len(outdated) - NAMES_SHOWN} more" if len(outdated) > NAMES_SHOWN else ""
        names = ", ".join(outdated[:NAMES_SHOWN]) + more
        click.echo(f"warning: these run an older isles, and keep the old budget until restarted: {names}", err=True)
    return 0


def _report(record: RunRecord, changes: Changes, requested: Config) -> None:
    if not changes:
        click.echo(f"run {record.run}: nothing to change, it has these settings already")
        return
    epoch = len(record.past_sync)
    settings = requested.section("log", LogSettings)
    if settings.file is not None:
        from isles.proto.observability.logs import make_logger

        logger = make_logger("change", record.run, file=settings.file, level=settings.level)
        logger.info("run.changed", settings_epoch=epoch, changes=changes)
    click.echo(f"run {record.run}, settings epoch {epoch}: {format_changes(changes)}")
