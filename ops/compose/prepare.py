"""For the service `prepare`: check the inputs, and change the stored run, or create one if no worker here will."""

import json
from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from isles.brokers.core.ending import stored_end
from isles.brokers.core.ledger import run_record
from isles.brokers.settings import BrokerSettings
from isles.brokers.store.places import Place, query_index
from isles.brokers.store.store import INDEX_NAME
from isles.ops.admin.change import resumed_record
from isles.ops.admin.reconfigure import differences, format_changes, write_record
from isles.ops.cli.options import load_config
from isles.ops.compose.flags import NEW_RUN, SECTIONS
from isles.ops.compose.inputs import check_local, check_on_hub, inputs_of
from isles.ops.compose.owner import compose_command, next_run_command, project_name
from isles.ops.compose.script_edits import edits_since, recorded_digests
from isles.ops.compose.share import SCRIPT_PREFIX, Setting, Share, read_last_settings
from isles.ops.format import percent
from isles.ops.launcher.defining_site import has_private_data
from isles.ops.launcher.init_run import init_broker
from isles.ops.launcher.temporary_broker import broker_in_thread
from isles.ops.monitor.stored_run import view_of_index
from isles.proto.config.credentials import without_secrets
from isles.proto.config.loader import Config, Override, variable_name
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError, OfflineError, StoreLockedError, UsageError
from isles.proto.messages import Status
from isles.proto.observability.logs import Logger
from isles.proto.run.record import RunRecord
from isles.proto.runtime.advice import advised
from isles.proto.runtime.atomic_files import atomic_write
from isles.workers.tracking.edits import refusal_of_edits
from isles.workers.trainer.tasks.discovery import check_task
from isles.workers.trainer.tasks.kinds import kind_of
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import LOCAL, MODEL_ONLY, adopt
from isles.workers.trainer.training.run_plan import check_streaming_budget, plan_budget
from isles.workers.trainer.training.run_task import (
    data_messages,
    explicit_settings,
    make_task,
    own_task_settings,
    shared_task_settings,
    task_kind,
    task_name,
)
lazy from isles.brokers.store.shared import SharedStore

CREATE_SECONDS: Final = 300.0
"""Longest time without progress while a new run is stored."""


def prepare_run(share: Share, store: Place, last_file: Path, logger: Logger, input_dir: Path = Path()) -> None:
    """Change the run's budget, learning rate and sync settings as `isles up` does, and compare the other settings.

    Args:
        share: This service's part of FLAGS.
        store: The broker's store, which may be empty.
        last_file: Keeps the settings of the last start, since repeating them must not undo an `isles change`.
        logger: Receives the changes.
        input_dir: The folder with the local inputs.

    Raises:
        UsageError: If an input cannot be read, or the run cannot have these settings. It is then unchanged.
    """
    config = _load(SECTIONS["prepare"], share.settings)
    settings = stated_settings(share)
    last = read_last_settings(last_file)
    record, status = read_run(store)
    if settings != last or not (status and status.has_ended):  # a finished run needs no data to give its results
        _check_inputs(share, config, record, input_dir)
    if settings == last and (record is not None or share.new_run is None):
        if record is not None and status is not None and status.has_ended:
            _refuse_edits(share, last_file, status, store)
        return
    check_task(config.section("run", RunSettings).task)
    if record is None:
        check_streaming_budget(config)
        if task_kind(config).is_built_in and not task_kind(config).needs_model:
            config.section("task", TaskSettings).refuse(MODEL_ONLY, "needs --model.")
        if share.new_run is not None:
            _create_run(_load(NEW_RUN, share.new_run), store, logger)
    else:
        has_other_inputs = last is not None and any(last.get(f"task.{n}") != settings.get(f"task.{n}") for n in LOCAL)
        try:
            new = _with_settings(record, config, last, has_other_inputs=has_other_inputs)
            _check_script(share, record, last)
        except OfflineError:
            raise
        except UsageError as error:
            assert status is not None
            run = "a finished run" if status.has_ended else f"an unfinished run, at {percent(status.progress)},"
            raise ConfigError(_other_run_text(str(error), run, store)) from error
        if status is not None and status.has_ended and new.budget == record.budget:
            _refuse_edits(share, last_file, status, store)
            kept = recorded_digests(last or {})  # those of 0.13.0 are its only record of the imported files
            settings = {SCRIPT_PREFIX + name: one for name, one in kept.items()} | settings
        if changes := differences(record, new):
            _check_effect(store, new, share.patience, format_changes(changes))
            try:
                write_record(store, new)
            except StoreLockedError as error:
                text = f"Cannot apply {format_changes(changes)} while the broker runs. Run `docker compose stop` first."
                raise StoreLockedError(text) from error
            logger.info("run.changed", settings_epoch=len(new.past_sync), changes=changes)
    atomic_write(last_file, json.dumps(settings))


def prepare_next(share: Share, store: Path, last_file: Path, logger: Logger, input_dir: Path = Path()) -> None:
    """Prepare a run that replaces another. It also loads the task, which is otherwise left to the first worker."""
    prepare_run(share, store, last_file, logger, input_dir)
    config = _load(SECTIONS["prepare"], share.settings)
    if share.new_run is None and share.script is None and not has_private_data(config):  # which only its site may read
        task = make_task(None, task_name(config), own_task_settings(config), data_messages)
        shared_task_settings(task)
        plan_budget(config, task)


def stated_settings(share: Share) -> dict[str, str]:
    """Return the run's settings in the form in which those of the last start are kept."""
    config = _load(SECTIONS["prepare"], share.settings)
    digests = {SCRIPT_PREFIX + name: one for name, one in share.script.digests.items()} if share.script else {}
    return {key: without_secrets(str(one.value)) for key, one in config.stated.items()} | digests


def _check_script(share: Share, record: RunRecord, last: Mapping[str, str] | None) -> None:
    """Raise ConfigError if a run would switch to or from a script."""
    if share.script is None:
        if recorded_digests(last or {}):
            raise ConfigError("it was trained by a script, and FLAGS has no command after `--`")
    elif record.task:
        raise ConfigError(f"it trains the task {record.task}, and FLAGS has a script")


def _refuse_edits(share: Share, last_file: Path, status: Status, store: Place) -> None:
    """Raise ConfigError if a finished run would pass for the result of an edited project."""
    if share.script is not None and (text := refusal_of_edits(edits_since(last_file, share.script, status))):
        raise ConfigError(_other_run_text(text, "a finished run", store))


def _load(sections: Sequence[str], settings: Sequence[Setting]) -> Config:
    return load_config(sections, file=None, stated=[Override(one.key, one.value, one.source) for one in settings])


def _create_run(config: Config, store: Place, logger: Logger) -> None:
    """Store version 0 as a first worker would, so that the workers of other machines take their settings from it."""
    with TemporaryDirectory() as cache_dir:
        folder = store if isinstance(store, Path) else Path(cache_dir)
        settings = config.section("broker", BrokerSettings).model_copy(update={"store": folder})
        try:
            with broker_in_thread(settings, CREATE_SECONDS) as endpoint:
                manifest = init_broker(endpoint, config, None, CREATE_SECONDS)
        except StoreLockedError as error:
            text = "Cannot create the run without workers while the broker runs. Run `docker compose stop` first."
            raise StoreLockedError(text) from error
    sizes = {"num_fragments": len(manifest.fragments), "num_parameters": manifest.num_values}
    logger.info("run.initialised", run=config.section("run", RunSettings).id, learner="prepare", **sizes)


def _check_inputs(share: Share, config: Config, record: RunRecord | None, folder: Path) -> None:
    inputs = inputs_of({variable_name(f"task.{name}"): str(one) for name, one in config.stated_in("task").items()})
    is_built_in = task_kind(config).is_built_in
    names = check_local([*inputs, *share.inputs], folder, is_thorough=record is None, is_built_in=is_built_in)
    if is_built_in:  # a custom task may mean anything by a name
        pinned = record.task_settings if record else {}
        unknown = [(name, source) for name, source in names if source not in str(pinned.get(name, ""))]
        check_on_hub(unknown, config.section("task", TaskSettings))


def _check_effect(store: Place, new: RunRecord, patience: int | None, changes: str) -> None:
    """Raise ConfigError if the changed run would not train. A site may return with a larger privacy budget."""
    end = query_index(store, lambda index: stored_end(index, new, patience))
    if end is not None and end.reason != "privacy":
        limit = "--early-stopping-patience" if end.reason == "patience" else "the budget"
        cause = f"{changes} would have no effect unless you raise {limit}"
        raise ConfigError(_other_run_text(cause, "a finished run", store))


def _other_run_text(cause: str, run: str, store: Place) -> str:
    """Say that the volumes hold another run, and end with the command for a new one."""
    project = project_name()
    remedy = f"To keep it and start the next one: {next_run_command(project)}"
    if not isinstance(store, Path):
        remedy = (
            f"{advised('export')} saves its model. To delete it for good, with the keys but not the results: "
            f"{compose_command(project)} down --volumes"
        )
    return (
        f"The volumes hold {run} with other settings: {cause.rstrip('.')}. To resume that run, correct the settings. "
        f"{remedy}"
    )


def _with_settings(
    record: RunRecord, config: Config, last: Mapping[str, str] | None, *, has_other_inputs: bool
) -> RunRecord:
    """Return the changed record. Raises UsageError if the other settings, the model or the data are not the run's."""
    task = cache(lambda: make_task(record, task_name(config), own_task_settings(config)))
    new = resumed_record(record, config, last, lambda: plan_budget(config, task(), record))
    if difference := new.first_difference(explicit_settings(config)):
        raise ConfigError(difference)
    if kind_of(record.task).is_built_in and task_kind(config).is_built_in:
        adopt(record.task_settings, own_task_settings(config))
    if record.task and (has_other_inputs or differences(record, new)):  # never change the run of another model
        task()
    return new


def read_run(store: Place) -> tuple[RunRecord | None, Status | None]:
    """Read the record and the status without the store's lock, since the broker may be running."""
    if isinstance(store, Path):
        exists = (store / INDEX_NAME).is_file()
    else:
        with closing(SharedStore(store)) as shared:
            exists = shared.exists()
    if not exists:
        return None, None
    return query_index(store, lambda index: (run_record(index), view_of_index(index, "").status))
