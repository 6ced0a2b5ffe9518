"""Change the budget and learning rate of a run, and the sync settings of a stopped one.

The run record in the store is authoritative, and the run folder's config.toml follows it. Changing `sync` starts a new
settings epoch. The record keeps the old settings so that earlier versions can still be recomputed. Pending
contributions and updates that learners still need remain readable in their original codec.
"""

import math
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from isles.brokers.core.ledger import put_run_record, run_record
from isles.brokers.store.places import Place, lock_store
from isles.brokers.store.store import INCOMPLETE, INDEX_NAME
from isles.proto.client.connection import Connection
from isles.proto.client.protocol import as_error
from isles.proto.config.loader import Config, Override
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError, StoreError, UsageError
from isles.proto.messages import (
    AskHeads,
    ChangeRate,
    Done,
    Finish,
    Heads,
    LowerBudget,
    Message,
    RaiseBudget,
    RunState,
)
from isles.proto.rules.automatic import AUTO, CHOSEN_KEYS, FIXED_BY, automatic_keys, without_fixed
from isles.proto.run.features import AUTO_CODEC, AUTO_INTERVAL, STEP_SCALING
from isles.proto.run.record import SETTINGS_EPOCHS_MAX, Budget, RunRecord, SyncSettings

SOURCE: Final = "the run's record"
NUM_FRAGMENTS: Final = "sync.num_fragments"
PRESET: Final = "sync.preset"
LEARNING_RATE: Final = "task.learning_rate"

Changes = Mapping[str, Sequence[Any]]
"""Dotted key -> (old value, new value)."""


def record_overrides(record: RunRecord, asked: Config) -> list[Override]:
    """Return the record's budget and sync settings as overrides of lower priority than those in `asked`.

    A different preset replaces the record's sync settings. Raises ConfigError if the fragment count differs, or if
    a fixed part is asked to become automatic.
    """
    _check_automatic(record, asked)
    sync, new = record.sync.fixed_values("json"), asked.section("sync", SyncSettings).fixed_values("json")
    if NUM_FRAGMENTS in asked.stated and new["num_fragments"] != sync["num_fragments"]:
        raise ConfigError(
            f"{asked.stated[NUM_FRAGMENTS].source}: the run {record.run} has {sync['num_fragments']} fragments and "
            f"cannot have {new['num_fragments']}. The count is fixed when a run is created. Start another run."
        )
    if PRESET in asked.stated and new["preset"] != sync["preset"]:
        sync = {"num_fragments": sync["num_fragments"]}
    if record.bandwidth_mbit:
        sync["bandwidth_mbit"] = record.bandwidth_mbit
    if record.sync.bounded_influence:
        sync["bounded_influence"] = True
    kept = {f"sync.{name}": value for name, value in sync.items()}
    if not {"run.tokens", "run.rounds", "run.epochs"} & asked.stated.keys():
        kept |= {f"run.{kind}": value for kind, value in record.budget.model_dump().items() if value is not None}
    return [Override(key, value, SOURCE, is_text=False) for key, value in kept.items()]


def _check_automatic(record: RunRecord, asked: Config) -> None:
    """Raise ConfigError if `auto` is given for a value that the run has fixed, since it would have no effect."""
    is_deterministic = record.sync.is_deterministic
    for feature in without_fixed(FIXED_BY, asked.stated_in("sync"), is_deterministic=is_deterministic):
        is_possible = feature not in (AUTO_INTERVAL, AUTO_CODEC) or record.budget.rounds is None
        keys = sorted(asked.automatic & CHOSEN_KEYS & automatic_keys([feature]))
        if keys and is_possible and feature not in record.features:
            value = getattr(record.sync, keys[0].removeprefix("sync."))
            raise ConfigError(
                f"{keys[0]} is fixed at {value} in the run {record.run}, and cannot become {AUTO} again. Leave it "
                "out, or start another run."
            )


def check_budget(record: RunRecord, asked: Config) -> None:
    """Raise ConfigError if the requested budget is smaller than the run's or uses another unit."""
    new = asked.section("run", RunSettings).budget
    stated = [asked.stated[key] for key in ("run.tokens", "run.rounds") if key in asked.stated]
    if stated and (fault := record.budget_fault(new)):
        raise ConfigError(f"{stated[0].source}: {fault}")


def changed(record: RunRecord, sync: SyncSettings, budget: Budget, explicit: Collection[str] = ()) -> RunRecord:
    """Return the updated record, in a new settings epoch if `sync` differs. Raises ConfigError if not allowed.

    The sync settings named in `explicit` stop being automatic.
    """
    if sync.num_fragments != record.sync.num_fragments:
        raise ConfigError(
            f"The run {record.run} cannot have {sync.num_fragments} fragments. The count is fixed when a run is "
            "created. Start another run."
        )
    features = without_fixed(record.features, explicit, is_deterministic=sync.is_deterministic)
    new = record.with_budget(budget).model_copy(update={"features": features}).with_sync(sync)
    if new.sync.fixed_values() == record.sync.fixed_values():  # fixing an automatic value changes only the features
        return new
    if len(record.past_sync) >= SETTINGS_EPOCHS_MAX:
        raise ConfigError(
            f"The settings of the run {record.run} were changed {SETTINGS_EPOCHS_MAX} times, which is the limit. "
            "Start another run."
        )
    return new.model_copy(update={"past_sync": (*record.past_sync, record.sync)})


def with_stated_rate(record: RunRecord, stated: Override | None) -> RunRecord:
    """Return the record with the learning rate that the user gave, if any. Raises ConfigError if not allowed."""
    if stated is None:
        return record
    try:
        rate = float(str(stated.value))
    except ValueError:
        rate = math.nan
    if not 0 < rate < math.inf:
        raise ConfigError(f"{stated.source}: {stated.value!r:.80} is not a learning rate. Give a number above 0.")
    return record.with_learning_rate(rate, time.time())


def differences(old: RunRecord, new: RunRecord) -> dict[str, list[Any]]:
    """Return the settings that differ, as dotted key -> [old, new]."""
    found: dict[str, list[Any]] = {}
    unbounded = {"bounded_influence": False}  # a record omits it
    for section, before, after in (
        ("sync", unbounded | old.sync.fixed_values("json"), unbounded | new.sync.fixed_values("json")),
        ("run", old.budget.model_dump(), new.budget.model_dump()),
    ):
        found |= {f"{section}.{name}": [before[name], after[name]] for name in after if before[name] != after[name]}
    for feature in (one for one in old.features if one not in new.features):
        names = [name for name in sorted(FIXED_BY.get(feature, ())) if f"sync.{name}" in CHOSEN_KEYS]
        found |= {f"sync.{name}": ["automatic", getattr(new.sync, name)] for name in names}
    if STEP_SCALING in old.features and STEP_SCALING not in new.features:
        found["sync.step_scaling"] = [True, False]
    if old.bandwidth_mbit != new.bandwidth_mbit:
        found["sync.bandwidth_mbit"] = [old.bandwidth_mbit or 0, new.bandwidth_mbit or 0]
    if old.min_rounds != new.min_rounds:
        found["sync.min_rounds"] = [old.min_rounds, new.min_rounds]
    if old.learning_rate != new.learning_rate:
        found[LEARNING_RATE] = [old.learning_rate or "unset", new.learning_rate]
    return found


def format_changes(changes: Changes) -> str:
    """Format changes: `sync.interval_steps 6 -> 12, run.rounds 16 -> 32`."""
    return ", ".join(f"{key} {before} -> {after}" for key, (before, after) in changes.items())


# ------------------------------------------------------------------------------------------------------------ the store


def read_record(store: Place) -> RunRecord | None:
    """Read the run record from a stopped broker's store. Return None if there is no store or no record.

    Raises StoreLockedError if a broker is using the store, or StoreError if it is unreadable.
    """
    if isinstance(store, Path) and not (store / INDEX_NAME).is_file() and not (store / INCOMPLETE).exists():
        return None
    with lock_store(store) as opened:
        try:
            return run_record(opened.index)
        except ValueError as error:
            raise StoreError(
                f"The run record in {store} is damaged. Restore the store folder from a backup."
            ) from error


def write_record(store: Place, record: RunRecord) -> None:
    """Replace the run record in a stopped broker's store, in one transaction. Raises like `read_record`.

    A larger budget changes the learning rate immediately, because the schedule follows the fraction completed.
    """
    with lock_store(store) as opened:
        put_run_record(opened.index, record)


# ----------------------------------------------------------------------------------------------------- a running broker


class RunningBroker:
    """An operator's session with the broker of a running run."""

    def __init__(self, connection: Connection, address: str, timeout_seconds: float) -> None:
        """Join the broker. Raises UsageError if it has no run, and what `Connection` raises."""
        self._connection, self._address, self._timeout_seconds = connection, address, timeout_seconds
        welcome = connection.wait_for_welcome(timeout_seconds, address=address).welcome
        if welcome.run_record is None:
            raise UsageError(f"The broker at {address} has no run yet. The first worker starts one, with its budget.")
        self.record: Final = welcome.run_record

    def change_rate(self, learning_rate: float) -> None:
        self._change(ChangeRate(learning_rate=learning_rate), "change the learning rate")

    def raise_budget(self, budget: Budget) -> None:
        self._change(RaiseBudget(budget=budget), "raise the budget")

    def lower_budget(self, request: LowerBudget) -> None:
        self._change(request, "lower the budget")

    def finish(self) -> None:
        self._change(Finish(), "end the run")

    def _change(self, request: Message, action: str) -> None:
        """Return once the broker has stored a change. Raises UsageError if it refuses."""
        answer = self._connection.ask_and_wait(request, self._timeout_seconds, address=self._address)
        if not isinstance(answer, Done):
            raise UsageError(f"The broker at {self._address} cannot {action}: {as_error(answer).text}")

    def run_state(self) -> RunState:
        answer = self._connection.ask_and_wait(AskHeads(), self._timeout_seconds, address=self._address)
        if not isinstance(answer, Heads) or answer.run_state is None:
            raise UsageError(f"The broker at {self._address} did not report the state of its run. Try again.")
        return answer.run_state
