"""The migration of a store that an earlier release wrote."""

import json

import pytest

from isles.brokers.core import ledger
from isles.brokers.core.migration import NOTE, migrate_store
from isles.brokers.store.index import FORMAT, FORMAT_KEY, RUN_RECORD
from isles.proto.errors import StoreError
from isles.proto.messages import Lease
from isles.proto.run.migration import RENAMED_SYNC
from isles.proto.run.record import Budget


def store_old(index, number=12, **fields):
    """Rewrite the store's record as an earlier release wrote it."""
    record = json.loads(index.value(RUN_RECORD))
    for old, new in RENAMED_SYNC.items():
        record["sync"][old] = record["sync"].pop(new)
    record |= {"features": ["fixed-order-sums", "auto-outer-step", "seq2seq"], "may_wait_first": True, **fields}
    index.put_value(RUN_RECORD, json.dumps(record).encode())
    index.put_value(FORMAT_KEY, str(number).encode())


def values(index):
    return [index.value(key) for key in (RUN_RECORD, FORMAT_KEY, NOTE)]


def resume(broker):
    """Restart the broker and an outer, and return all lines that were logged about a migration."""
    broker.restart()
    outer = broker.client("outer", "outer-1", "b1" * 8)
    outer.join()
    outer.ask(Lease(fragments=(0, 1)))
    return [one for one in broker.logs if one.event == "run.migrated"]


@pytest.mark.parametrize("number", [5, 13])
def test_a_broker_stores_the_migrated_record_and_keeps_the_history(broker, advance, record, number):
    advance(0, 2)
    index = broker.index
    history = index.heads(), index.digests()
    store_old(index, number)
    broker.restart()
    migrated = record.model_copy(update={"features": ("auto-outer-step",)})
    assert values(index)[:2] == [migrated.model_dump_json().encode(), str(FORMAT).encode()]
    assert ledger.run_record(index).sync.digest == record.sync.digest
    assert (index.heads(), index.digests()) == history


def test_a_reader_migrates_in_memory(broker):
    store_old(broker.index)
    before = values(broker.index)
    assert ledger.run_record(broker.index).features == ("auto-outer-step",)
    assert values(broker.index) == before


@pytest.mark.parametrize(("separates_decay", "level"), [(False, "warning"), (True, "info")])
def test_the_migration_is_logged_once_even_if_its_broker_dies_first(broker, separates_decay, level):
    store_old(broker.index, separates_decay=separates_decay)
    broker.restart()
    [logged] = resume(broker)
    assert (logged.level, logged.fields["from_format"]) == (level, 12)
    assert logged.fields["is_decay_changed"] == ("weight decay" in logged.fields["text"]) == (not separates_decay)
    assert resume(broker) == [logged]


def test_a_run_of_format_14_gets_no_warning_about_its_decay(broker):
    store_old(broker.index, 14)
    assert [(one.level, one.fields["is_decay_changed"]) for one in resume(broker)] == [("info", False)]


def test_a_change_of_a_stopped_run_leaves_the_log_line_to_the_next_broker(broker):
    index = broker.index
    store_old(index)
    ledger.put_run_record(index, ledger.run_record(index).with_budget(Budget(tokens=2000)))
    assert index.value(FORMAT_KEY) == str(FORMAT).encode()
    assert [one.fields["is_decay_changed"] for one in resume(broker)] == [True]
    assert broker.router.state.record.budget.tokens == 2000


def test_a_new_run_is_not_migrated(broker):
    before = values(broker.index)
    assert (resume(broker), values(broker.index)) == ([], before)
    assert before[1] == str(FORMAT).encode()


def test_a_store_without_a_run_only_gets_the_format(empty_broker):
    empty_broker.index.put_value(FORMAT_KEY, b"5")
    empty_broker.restart()
    assert values(empty_broker.index) == [None, str(FORMAT).encode(), None]


@pytest.mark.parametrize("failing", [RUN_RECORD, NOTE, FORMAT_KEY])
def test_a_failure_at_any_write_changes_nothing(broker, monkeypatch, failing):
    index, put_value = broker.index, broker.index.put_value
    store_old(index)
    before = values(index)

    def put_and_fail(key, value):
        put_value(key, value)
        if key == failing:
            raise StoreError("disk full")

    with monkeypatch.context() as patch:
        patch.setattr(index, "put_value", put_and_fail)
        with pytest.raises(StoreError, match="disk full"):
            migrate_store(index)
    assert values(index) == before
    assert [one.fields["is_decay_changed"] for one in resume(broker)] == [True]


@pytest.mark.parametrize("damaged", [b"", b"\xff", b"[]", b'{"run": "trial"}'])
def test_a_damaged_record_is_left_as_it_is_and_reported(broker, damaged):
    broker.index.put_value(FORMAT_KEY, b"12")
    broker.index.put_value(RUN_RECORD, damaged)
    broker.restart()
    with pytest.raises(StoreError, match="damaged"):
        broker.client("worker", "us-1").join()
    assert values(broker.index) == [damaged, b"12", None]
