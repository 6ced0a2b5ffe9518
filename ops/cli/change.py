"""`isles change`: change the budget or sync settings of a stopped run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click
from pydantic import BaseModel

from isles.brokers.store.places import Place
from isles.ops.admin.reconfigure import (
    changed,
    check_budget,
    differences,
    format_changes,
    read_record,
    record_overrides,
    write_record,
)
from isles.ops.cli.options import (
    HeadedOption,
    load_config,
    set_option,
    setting_options,
    settings_command,
    shared_options,
)
from isles.ops.cli.store_options import PLACE
from isles.ops.settings import LogSettings
from isles.proto.config.loader import Override, RunSettings, from_assignment, resolve
from isles.proto.errors import ConfigError, UsageError
from isles.proto.run_record import SyncSettings

SECTIONS: Final = ("run", "sync", "log")
BUDGETS: Final = ("run.tokens", "run.rounds")
TEXT: Final = """Raise the budget or change the sync settings of a stopped run.

Stop all processes first and restart them afterwards; they read the settings from the broker. Every sync setting can
change except the number of fragments. Pending contributions are still merged, workers resume from their checkpoints,
and earlier versions can still be replayed.

For a run of `isles up`, pass the new settings to `isles up` instead.
"""


def build(name: str) -> click.Command:
    parameters: list[click.Parameter] = [
        HeadedOption(
            ["--store", "--index", "store"],
            heading="Store",
            required=True,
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


def _change(*, stated: Sequence[Override], config_file: Path | None, assignments: Sequence[str], store: Place) -> int:
    requested = load_config(SECTIONS, file=config_file, stated=stated, assignments=assignments)
    _check_changeable(assignments)
    record = read_record(store)
    if record is None:
        raise UsageError(f"No run found in {store}. Pass the broker's store folder or index URL as --store.")
    requested = replace(requested, stated={key: one for key, one in requested.stated.items() if key != "run.epochs"})
    check_budget(record, requested)
    models: dict[str, type[BaseModel]] = {"run": RunSettings, "sync": SyncSettings}
    own = [one for key, one in requested.stated.items() if _is_changeable(key)]
    config = resolve(models, flags=[*record_overrides(record, requested), *own])
    sync, budget = config.section("sync", SyncSettings), config.section("run", RunSettings).budget
    new = changed(record, sync, budget, requested.stated_in("sync"))
    changes = differences(record, new)
    if not changes:
        click.echo(f"run {record.run}: nothing to change, it has these settings already")
        return 0
    write_record(store, new)
    epoch = len(new.past_sync)
    settings = requested.section("log", LogSettings)
    if settings.file is not None:
        from isles.proto.observability.logs import make_logger

        logger = make_logger("change", record.run, file=settings.file, level=settings.level)
        logger.info("run.changed", settings_epoch=epoch, changes=changes)
    click.echo(f"run {record.run}, settings epoch {epoch}: {format_changes(changes)}")
    return 0


def _is_changeable(key: str) -> bool:
    return key.startswith("sync.") or key in BUDGETS


def _check_changeable(assignments: Sequence[str]) -> None:
    """Reject `--set` for a setting that cannot change. Files may hold such settings, since commands share them."""
    for one in map(from_assignment, assignments):
        if not _is_changeable(one.key) and not one.key.startswith("log."):
            raise ConfigError(
                f"{one.source}: {one.key} cannot be changed. You can only raise the budget or change [sync] settings."
            )
