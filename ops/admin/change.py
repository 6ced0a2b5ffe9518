"""Apply requested settings to a stored run, or change the budget and learning rate of a running one."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Final, NamedTuple

from pydantic import BaseModel

from isles.brokers.store.places import Place
from isles.ops.admin.reconfigure import (
    LEARNING_RATE,
    Changes,
    RunningBroker,
    changed,
    check_budget,
    differences,
    format_changes,
    read_record,
    record_overrides,
    with_stated_rate,
    write_record,
)
from isles.ops.monitor.client import BrokerEndpoint
from isles.proto.config.loader import Config, from_assignment, resolve
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError, StoreLockedError, UsageError
from isles.proto.run_record import RunRecord, SyncSettings

BUDGETS: Final = ("run.tokens", "run.rounds")


class ChangeResult(NamedTuple):
    record: RunRecord
    """The run record after the change."""
    changes: Changes
    outdated: Sequence[str] = ()
    """Clients of an older release, which keep the old budget until they are restarted."""


def change_stopped(store: Place, requested: Config) -> ChangeResult:
    """Rewrite the run record in a store. Raises StoreLockedError if a broker is using it."""
    try:
        record = read_record(store)
    except StoreLockedError as error:
        remedy = "To change the budget or learning rate of a running broker, pass --broker instead of --store."
        raise StoreLockedError(f"{str(error).rstrip('.')}. {remedy}") from error
    if record is None:
        raise UsageError(f"No run found in {store}. Pass the broker's store folder or index URL as --store.")
    new = changed_record(record, requested)
    if changes := differences(record, new):
        write_record(store, new)
    return ChangeResult(new, changes)


def change_running(endpoint: BrokerEndpoint, requested: Config, timeout_seconds: float) -> ChangeResult:
    """Change the budget and learning rate through a running broker. Raises UsageError for any other change."""
    with closing(endpoint.connect("change")) as connection:
        broker = RunningBroker(connection, endpoint.address, timeout_seconds)
        new = changed_record(broker.record, requested)
        changes = differences(broker.record, new)
        if others := {key: pair for key, pair in changes.items() if key not in (*BUDGETS, LEARNING_RATE)}:
            raise UsageError(
                f"Only the budget and learning rate can change while the broker runs, not {format_changes(others)}. "
                "Nothing was changed. Stop all processes and pass --store, or give the settings to `isles up`."
            )
        if LEARNING_RATE in changes:  # first, so that a run that reopens takes no step at the old rate
            broker.change_rate(new.rate_changes[-1].learning_rate)
        is_raised = new.budget != broker.record.budget
        return ChangeResult(new, changes, broker.raise_budget(new.budget).outdated if is_raised else ())


def check_changeable(assignments: Sequence[str]) -> None:
    """Reject `--set` for a setting that cannot change. Files may hold such settings, since commands share them."""
    for one in map(from_assignment, assignments):
        if not _is_changeable(one.key) and not one.key.startswith("log."):
            raise ConfigError(
                f"{one.source}: {one.key} cannot be changed. You can only raise the budget, pass --learning-rate "
                "or change [sync] settings."
            )


def changed_record(record: RunRecord, requested: Config) -> RunRecord:
    """Return the record with the requested budget, rate and sync settings. Raises ConfigError if not allowed."""
    check_budget(record, requested)
    models: dict[str, type[BaseModel]] = {"run": RunSettings, "sync": SyncSettings}
    own = [one for key, one in requested.stated.items() if _is_changeable(key)]
    config = resolve(models, flags=[*record_overrides(record, requested), *own])
    sync, budget = config.section("sync", SyncSettings), config.section("run", RunSettings).budget
    record = with_stated_rate(record, requested.stated.get(LEARNING_RATE))
    return changed(record, sync, budget, requested.stated_in("sync"))


def _is_changeable(key: str) -> bool:
    return key.startswith("sync.") or key in BUDGETS
