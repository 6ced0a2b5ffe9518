"""The Compose service `prepare`: apply changed settings to the stored run before its broker starts."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import closing
from functools import cache
from pathlib import Path

from isles.brokers.core.ledger import run_record
from isles.brokers.store.places import Place, read_store
from isles.brokers.store.store import INDEX_NAME
from isles.ops.admin.change import resumed_record
from isles.ops.admin.reconfigure import differences, format_changes, write_record
from isles.ops.cli.compose_flags import SECTIONS
from isles.ops.cli.compose_share import Share
from isles.ops.cli.options import load_config
from isles.proto.config.credentials import without_secrets
from isles.proto.config.loader import Config, Override
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError, StoreLockedError
from isles.proto.observability.logs import Logger
from isles.proto.run_record import RunRecord
from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.tasks.discovery import check_task
from isles.workers.tasks.kinds import kind_of
from isles.workers.tasks.settings import TaskSettings
from isles.workers.tasks.sharing import MODEL_ONLY, adopt
from isles.workers.training.run_plan import check_streaming_budget, plan_budget
from isles.workers.training.run_task import explicit_settings, make_task, own_task_settings, task_kind, task_name


def prepare_run(share: Share, store: Place, last_file: Path, logger: Logger) -> None:
    """Change the run's budget, learning rate and sync settings as `isles up` does, and compare the other settings.

    Args:
        share: This service's part of FLAGS.
        store: The broker's store, which may be empty.
        last_file: Keeps the settings of the last start, since repeating them must not undo an `isles change`.
        logger: Receives the changes.

    Raises:
        UsageError: If the run cannot have these settings. It is then unchanged.
    """
    flags = [Override(one.key, one.value, one.source) for one in share.settings]
    config = load_config(SECTIONS["prepare"], file=None, stated=flags)
    settings = {key: without_secrets(str(one.value)) for key, one in config.stated.items()}
    last = json.loads(last_file.read_bytes()) if last_file.exists() else None
    if settings == last:
        return
    check_task(config.section("run", RunSettings).task)
    if (record := _read_record(store)) is None:
        check_streaming_budget(config)
        if task_kind(config).is_built_in and not task_kind(config).needs_model:
            config.section("task", TaskSettings).refuse(MODEL_ONLY, "needs --model.")
    else:
        new = _with_settings(record, config, last)
        if changes := differences(record, new):
            try:
                write_record(store, new)
            except StoreLockedError as error:
                text = f"Cannot apply {format_changes(changes)} while the broker runs. Run `docker compose stop` first."
                raise StoreLockedError(text) from error
            logger.info("run.changed", settings_epoch=len(new.past_sync), changes=changes)
    atomic_write(last_file, json.dumps(settings))


def _with_settings(record: RunRecord, config: Config, last: Mapping[str, str] | None) -> RunRecord:
    """Return the changed record. Raises UsageError if the other settings, the model or the data are not the run's."""
    task = cache(lambda: make_task(record, task_name(config), own_task_settings(config)))
    new = resumed_record(record, config, last, lambda: plan_budget(config, task(), record))
    if difference := new.first_difference(explicit_settings(config)):
        raise ConfigError(f"The stored run has other settings: {difference}")
    if kind_of(record.task).is_built_in and task_kind(config).is_built_in:
        adopt(record.task_settings, own_task_settings(config))
    if record.task and differences(record, new):  # never change the run of another model
        task()
    return new


def _read_record(store: Place) -> RunRecord | None:
    """Read the record without the store's lock, since the broker may be running."""
    if isinstance(store, Path):
        exists = (store / INDEX_NAME).is_file()
    else:
        from isles.brokers.store.shared import SharedStore

        with closing(SharedStore(store)) as shared:
            exists = shared.exists()
    if not exists:
        return None
    with read_store(store) as opened:
        return run_record(opened.index)
