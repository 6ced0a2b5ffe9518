"""Change the budget and sync settings of a stopped run.

The run record in the store is authoritative, and the run folder's config.toml follows it. Changing `sync` starts a new
settings epoch. The record keeps the old settings so that earlier versions can still be recomputed. Pending
contributions and updates that learners still need remain readable in their original codec.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from isles.brokers.core.ledger import RUN_RECORD, run_record
from isles.brokers.store.places import Place, lock_store
from isles.brokers.store.store import INCOMPLETE, INDEX_NAME
from isles.proto.automatic import CHOSEN_KEYS, FIXED_BY, without_fixed
from isles.proto.config.loader import Config, Override, RunSettings
from isles.proto.errors import ConfigError, StoreError
from isles.proto.run_record import SETTINGS_EPOCHS_MAX, Budget, RunRecord, SyncSettings

SOURCE: Final = "the run's record"
NUM_FRAGMENTS: Final = "sync.num_fragments"
PRESET: Final = "sync.preset"

Changes = Mapping[str, Sequence[Any]]
"""Dotted key -> (old value, new value)."""


def record_overrides(record: RunRecord, asked: Config) -> list[Override]:
    """Return the record's budget and sync settings as overrides of lower priority than those in `asked`.

    A different preset replaces the record's sync settings. Raises ConfigError if the fragment count differs.
    """
    sync = record.sync.model_dump(mode="json")
    new = asked.sections["sync"].model_dump(mode="json")
    if NUM_FRAGMENTS in asked.stated and new["num_fragments"] != sync["num_fragments"]:
        raise ConfigError(
            f"{asked.stated[NUM_FRAGMENTS].source}: the run {record.run} has {sync['num_fragments']} fragments and "
            f"cannot have {new['num_fragments']}. The count is fixed when a run is created. Start another run."
        )
    if PRESET in asked.stated and new["preset"] != sync["preset"]:
        sync = {"num_fragments": sync["num_fragments"]}
    if record.bandwidth_mbit:
        sync["bandwidth_mbit"] = record.bandwidth_mbit
    kept = {f"sync.{name}": value for name, value in sync.items()}
    if not {"run.tokens", "run.rounds", "run.epochs"} & asked.stated.keys():
        kept |= {f"run.{kind}": value for kind, value in record.budget.model_dump().items() if value is not None}
    return [Override(key, value, SOURCE, is_text=False) for key, value in kept.items()]


def check_budget(record: RunRecord, asked: Config) -> None:
    """Raise ConfigError if the requested budget is smaller than the run's or uses another unit."""
    new = asked.section("run", RunSettings).budget
    stated = [asked.stated[key] for key in ("run.tokens", "run.rounds") if key in asked.stated]
    for kind in ("tokens", "rounds") if stated else ():
        before, after = getattr(record.budget, kind), getattr(new, kind)
        if before is not None and after is None:
            raise ConfigError(
                f"{stated[0].source}: the run {record.run} has a budget of {before} {kind}, and its unit cannot "
                f"change. Raise it with --{kind}."
            )
        if before is not None and after < before:
            raise ConfigError(
                f"{stated[0].source}: the run {record.run} has a budget of {before} {kind}, which can be raised but "
                f"not lowered to {after}. Start another run."
            )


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
    new = record.model_copy(update={"budget": budget, "features": features}).with_sync(sync)
    if new.sync == record.sync:
        return new
    if len(record.past_sync) >= SETTINGS_EPOCHS_MAX:
        raise ConfigError(
            f"The settings of the run {record.run} were changed {SETTINGS_EPOCHS_MAX} times, which is the limit. "
            "Start another run."
        )
    return new.model_copy(update={"past_sync": (*record.past_sync, record.sync)})


def differences(old: RunRecord, new: RunRecord) -> dict[str, list[Any]]:
    """Return the budget and sync settings that differ, as dotted key -> [old, new]."""
    found: dict[str, list[Any]] = {}
    for section, mine, other in (("sync", old.sync, new.sync), ("run", old.budget, new.budget)):
        before, after = mine.model_dump(mode="json"), other.model_dump(mode="json")
        found |= {f"{section}.{name}": [before[name], after[name]] for name in after if before[name] != after[name]}
    for feature in (one for one in old.features if one not in new.features):
        names = [name for name in sorted(FIXED_BY[feature]) if f"sync.{name}" in CHOSEN_KEYS]
        found |= {f"sync.{name}": ["automatic", getattr(new.sync, name)] for name in names}
    if old.bandwidth_mbit != new.bandwidth_mbit:
        found["sync.bandwidth_mbit"] = [old.bandwidth_mbit or 0, new.bandwidth_mbit or 0]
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
        opened.index.put_value(RUN_RECORD, record.model_dump_json().encode())
