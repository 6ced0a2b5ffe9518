"""Allowed and rejected changes to the budget and settings of a stopped run."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from isles.brokers.store.index import RUN_RECORD
from isles.brokers.store.store import Store
from isles.ops.admin.reconfigure import (
    changed,
    check_budget,
    differences,
    format_changes,
    read_record,
    record_overrides,
    write_record,
)
from isles.proto.config.loader import Config, Override, resolve
from isles.proto.config.settings import RunSettings
from isles.proto.errors import ConfigError, StoreError, StoreLockedError
from isles.proto.run.record import SETTINGS_EPOCHS_MAX, Budget, RunRecord, SyncSettings

MODELS = {"run": RunSettings, "sync": SyncSettings}
RECORD = RunRecord(
    run="demo",
    seed=1,
    sync=SyncSettings(interval_steps=6, num_fragments=2),
    budget=Budget(rounds=16),
    manifest_digest="0" * 64,
    manifest="{}",
)


def ask(**settings: Any) -> Config:
    """Build the settings of a command line. Double underscores stand for dots."""
    flags = [Override(key.replace("__", "."), str(value), f"the flag --{key}") for key, value in settings.items()]
    return resolve(MODELS, flags=flags)


def settings_after(asked: Config, record: RunRecord = RECORD) -> Config:
    return resolve(MODELS, flags=[*record_overrides(record, asked), *asked.stated.values()])


def sync_after(asked: Config) -> SyncSettings:
    return settings_after(asked).section("sync", SyncSettings)


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """A stopped broker's store."""
    opened = Store.open(tmp_path / "store")
    with opened.index.transaction():
        opened.index.put_value(RUN_RECORD, RECORD.model_dump_json().encode())
    opened.close()
    return tmp_path / "store"


# -------------------------------------------------------------------------------------------------- requested changes


def test_unrequested_settings_keep_their_stored_values() -> None:
    config = settings_after(ask())
    assert config.section("sync", SyncSettings) == RECORD.sync
    assert config.section("run", RunSettings).budget == RECORD.budget


def test_single_settings_are_replaced_and_the_others_stay() -> None:
    assert sync_after(ask(sync__codec_up="int8")) == RECORD.sync.model_copy(update={"codec_up": "int8"})


def test_new_preset_applies_except_for_the_fragment_count() -> None:
    wanted = SyncSettings(preset="diloco", num_fragments=2, interval_steps=9)
    assert sync_after(ask(sync__preset="diloco", sync__interval_steps=9)) == wanted


def test_the_same_preset_again_changes_nothing() -> None:
    assert sync_after(ask(sync__preset="decoupled")) == RECORD.sync


def test_another_number_of_fragments_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"sync__num_fragments: the run demo has 2 fragments and cannot have 3"):
        record_overrides(RECORD, ask(sync__num_fragments=3))


def test_unchanged_fragment_count_is_accepted() -> None:
    assert sync_after(ask(sync__num_fragments=2)) == RECORD.sync


@pytest.mark.parametrize("rounds", [16, 17])
def test_an_equal_or_larger_budget_is_permitted(rounds: int) -> None:
    check_budget(RECORD, ask(run__rounds=rounds))
    assert settings_after(ask(run__rounds=rounds)).section("run", RunSettings).budget == Budget(rounds=rounds)


@pytest.mark.parametrize(
    ("settings", "part"),
    [
        ({"run__rounds": 15}, "only `isles change --rounds 15` can lower"),
        ({"run__tokens": 500}, "its unit cannot change"),
    ],
)
def test_another_budget_is_refused(settings: Mapping[str, Any], part: str) -> None:
    with pytest.raises(ConfigError, match=part):
        check_budget(RECORD, ask(**settings))


# --------------------------------------------------------------------------------------------------------- the record


def test_changed_settings_start_an_epoch_and_keep_the_old_ones() -> None:
    new = SyncSettings(interval_steps=9, num_fragments=2)
    record = changed(RECORD, new, RECORD.budget)
    assert (record.sync.fixed_values(), record.past_sync) == (new.fixed_values(), (RECORD.sync,))
    assert record.settings_epoch_of(RECORD.sync.digest) == 0
    assert record.settings_epoch_of(new.digest) == 1


def test_restored_settings_resolve_to_their_newest_epoch() -> None:
    new = SyncSettings(interval_steps=9, num_fragments=2)
    record = changed(changed(RECORD, new, RECORD.budget), RECORD.sync, RECORD.budget)
    assert record.settings_epoch_of(RECORD.sync.digest) == 2
    assert record.sync_of(new.digest).fixed_values() == new.fixed_values()


def test_a_larger_budget_alone_begins_no_settings_epoch() -> None:
    record = changed(RECORD, RECORD.sync, Budget(rounds=32))
    assert record == RECORD.model_copy(update={"budget": Budget(rounds=32), "past_budgets": (RECORD.budget,)})


def test_settings_can_be_changed_a_thousand_times_and_no_more() -> None:
    record = RECORD.model_copy(update={"past_sync": (RECORD.sync,) * SETTINGS_EPOCHS_MAX})
    with pytest.raises(ConfigError, match="were changed 1000 times"):
        changed(record, SyncSettings(num_fragments=2), RECORD.budget)


def test_a_record_never_gets_another_number_of_fragments() -> None:
    with pytest.raises(ConfigError, match="cannot have 3 fragments"):
        changed(RECORD, SyncSettings(num_fragments=3), RECORD.budget)


def test_changes_show_old_and_new_values() -> None:
    new = changed(RECORD, SyncSettings(interval_steps=9, num_fragments=2, codec_up="int8"), Budget(rounds=32))
    found = differences(RECORD, new)
    assert format_changes(found) == "sync.interval_steps 6 -> 9, sync.codec_up step1.5 -> int8, run.rounds 16 -> 32"
    assert differences(RECORD, RECORD) == {}


# ---------------------------------------------------------------------------------------------------------- the store


def test_the_record_in_the_store_is_replaced(store: Path) -> None:
    new = changed(RECORD, SyncSettings(num_fragments=2), Budget(rounds=32))
    write_record(store, new)
    assert read_record(store) == new


def test_missing_store_is_not_created(tmp_path: Path) -> None:
    assert read_record(tmp_path / "none") is None
    assert read_record(tmp_path) is None
    assert list(tmp_path.iterdir()) == []


def test_a_running_brokers_store_is_not_touched(store: Path) -> None:
    opened = Store.open(store)
    try:
        with pytest.raises(StoreLockedError):
            write_record(store, RECORD)
    finally:
        opened.close()


def test_damaged_record_gives_a_clear_error(store: Path) -> None:
    opened = Store.open(store)
    with opened.index.transaction():
        opened.index.put_value(RUN_RECORD, b"{")
    opened.close()
    with pytest.raises(StoreError, match=r"The run record in .* is damaged"):
        read_record(store)
