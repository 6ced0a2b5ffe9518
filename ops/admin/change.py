"""Apply requested settings to a stored run, or change the budget and learning rate of a running one."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Final, NamedTuple

from pydantic import BaseModel

from isles.brokers.core.ending import RUN_END, stored_end, work_merged
from isles.brokers.store.places import Place, lock_store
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
from isles.proto.config.loader import Config, Override, from_assignment, resolve
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError, StoreLockedError, UsageError
from isles.proto.messages import LowerBudget
from isles.proto.run.record import Budget, RunRecord, SyncSettings

BUDGETS: Final = ("run.tokens", "run.rounds")
BUDGET_KEYS: Final = frozenset({*BUDGETS, "run.epochs"})
LIVE_KEYS: Final = BUDGET_KEYS | {LEARNING_RATE}
"""The settings that `isles change` may have changed since the last start, even in a running run."""
REOPENED: Final = {"state": ["finished", "training"]}
"""The change that the same budget makes after `isles finish`."""


class ChangeResult(NamedTuple):
    record: RunRecord
    """The run record after the change."""
    changes: Changes


def change_stopped(store: Place, requested: Config, *, is_budget_flag: bool = True) -> ChangeResult:
    """Rewrite the run record in a store. Raises StoreLockedError if a broker is using it."""
    try:
        record = read_record(store)
    except StoreLockedError as error:
        remedy = "To change the budget or learning rate of a running broker, pass --broker instead of --store."
        raise StoreLockedError(f"{str(error).rstrip('.')}. {remedy}") from error
    if record is None:
        raise UsageError(f"No run found in {store}. Pass the broker's store folder or index URL as --store.")
    requested, lower = _split_budget(record, requested, is_flag=is_budget_flag)
    new = changed_record(record, requested)
    if lower is not None:
        with lock_store(store) as opened, opened.index.transaction():
            new = new.with_lower_budget(lower.amount, work_merged(record, opened.index.heads()))
            opened.index.delete_value(RUN_END)  # or it would apply again if the old budget returned
    if changes := differences(record, new):
        write_record(store, new)
    if requested.stated.keys() & BUDGETS:
        with lock_store(store) as opened:
            if (end := stored_end(opened.index, new)) is not None and end.reason == "operator":
                opened.index.delete_value(RUN_END)
                changes |= REOPENED
    return ChangeResult(new, changes)


def change_running(
    endpoint: BrokerEndpoint, requested: Config, timeout_seconds: float, *, is_budget_flag: bool = True
) -> ChangeResult:
    """Change the budget and learning rate through a running broker. Raises UsageError for any other change."""
    with closing(endpoint.connect("change")) as connection:
        broker = RunningBroker(connection, endpoint.address, timeout_seconds)
        requested, lower = _split_budget(broker.record, requested, is_flag=is_budget_flag)
        new = changed_record(broker.record, requested)
        changes = differences(broker.record, new)
        if others := {key: pair for key, pair in changes.items() if key not in (*BUDGETS, LEARNING_RATE)}:
            raise UsageError(
                f"Only the budget and learning rate can change while the broker runs, not {format_changes(others)}. "
                "Nothing was changed. Stop all processes and pass --store, or give the settings to `isles up`."
            )
        if lower is not None:  # first, so that a refusal changes nothing
            broker.lower_budget(LowerBudget(amount=lower.amount))
            changes[f"run.{lower.unit}"] = [new.budget.amount, lower.amount]
        if LEARNING_RATE in changes:  # before a raise, so that a run that reopens takes no step at the old rate
            broker.change_rate(new.rate_changes[-1].learning_rate)
        if lower is not None:
            return ChangeResult(new.with_budget(lower, broker.run_state().budget_cuts), changes)
        is_raised = new.budget != broker.record.budget
        if not is_raised and requested.stated.keys() & BUDGETS and broker.run_state().is_ended_by_operator:
            is_raised, changes = True, changes | REOPENED
        if is_raised:
            broker.raise_budget(new.budget)
        return ChangeResult(new, changes)


def _split_budget(record: RunRecord, requested: Config, *, is_flag: bool) -> tuple[Config, Budget | None]:
    """Take a lower budget out of a request. A file or variable neither lowers the budget nor restores a past one."""
    budget = requested.section("run", RunSettings).budget
    others = replace(requested, stated={key: one for key, one in requested.stated.items() if key not in BUDGETS})
    if not is_flag:
        return others if budget in record.past_budgets else requested, None
    is_lower = bool(requested.stated.keys() & BUDGETS) and record.budget.exceeds(budget)
    return (others, budget) if is_lower else (requested, None)


def check_changeable(assignments: Sequence[str]) -> None:
    """Reject `--set` for a setting that cannot change. Files may hold such settings, since commands share them."""
    for one in map(from_assignment, assignments):
        if not _is_changeable(one.key) and not one.key.startswith("log."):
            raise ConfigError(
                f"{one.source}: {one.key} cannot be changed. You can only change the budget, pass --learning-rate "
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


def resumed_record(
    record: RunRecord, requested: Config, last: Mapping[str, str] | None, plan_budget: Callable[[], Budget]
) -> RunRecord:
    """Return the record with which `isles up` or `docker compose up` resumes a run. Raises ConfigError.

    Args:
        record: The stored record.
        requested: The settings of this start.
        last: Those of the last start, as for `without_repeated`.
        plan_budget: Converts the requested epochs to tokens. It is called only if there are new ones.
    """
    requested = without_repeated(record, requested, last)
    if "run.epochs" in requested.stated:
        if record.tokens_per_epoch:  # the run may still wait for its sites
            record = record.model_copy(update={"epochs": requested.section("run", RunSettings).epochs})
        requested = with_token_budget(requested, plan_budget())
        requested = without_repeated(record, requested, None) if last is None else requested
    return changed_record(record, requested)


def without_repeated(record: RunRecord, requested: Config, last: Mapping[str, str] | None) -> Config:
    """Drop a budget or rate that repeats the last start's, so that an unchanged command never undoes `isles change`.

    `last` maps keys to values as they were given. If it is None, any value that the run has ever had is a repeated one.
    """

    def is_repeated(key: str, given: Override) -> bool:
        section, _, name = key.partition(".")
        if last is not None:
            return last.get(key) == str(given.value)
        recorded = f"{'budget' if section == 'run' else 'task_settings'}.{name}"
        return name != "epochs" and not record.first_difference({recorded: requested.stated_in(section)[name]})

    stated = {key: one for key, one in requested.stated.items() if not (key in LIVE_KEYS and is_repeated(key, one))}
    return replace(requested, stated=stated)


def with_token_budget(config: Config, budget: Budget) -> Config:
    """Replace a budget in epochs by the same one in tokens, which is what the run record holds."""
    stated = dict(config.stated)
    stated["run.tokens"] = Override("run.tokens", budget.tokens, stated.pop("run.epochs").source, is_text=False)
    run = config.sections["run"].model_copy(update={"tokens": budget.tokens, "epochs": None})
    return replace(config, sections={**config.sections, "run": run}, stated=stated)


def _is_changeable(key: str) -> bool:
    return key.startswith("sync.") or key in BUDGETS
