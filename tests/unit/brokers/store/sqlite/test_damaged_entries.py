"""Every reader of a corrupt index entry names it in the error."""

from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from isles.brokers.store.index import DamagedEntryError
from isles.brokers.store.sqlite.index import SqliteIndex
from isles.proto.messages import AskHistory, History, Report
from support.broker_harness import BrokerHarness, FakeClient

Read = Callable[[SqliteIndex], Any]

READERS_OF_VERSIONS: dict[str, Read] = {
    "head": lambda index: index.head(0),
    "heads": lambda index: index.heads(),
    "version": lambda index: index.version(0, 2),
    "versions": lambda index: index.versions(0, 1, 9, 1 << 20),
}
READERS_OF_ROWS: dict[str, Read] = {
    "row": lambda index: index.row("us-1", 0),
    "rows_of": lambda index: index.rows_of("us-1"),
}
CORRUPT = [b"", b"\xc1", b"\xa3abc", msgpack.packb({"fragment": 0}), msgpack.packb([1, 2]), b"\x81\xa6recipe\xc0"]


@pytest.fixture
def index(broker: BrokerHarness, advance: Callable[[int, int], None]) -> SqliteIndex:
    """The index of a run whose fragment 0 has the versions 0, 1 and 2."""
    advance(0, 2)
    return broker.index


@pytest.mark.parametrize("corrupt", CORRUPT)
@pytest.mark.parametrize("reader", READERS_OF_VERSIONS)
def test_a_damaged_version_is_named(reader: str, corrupt: bytes, index: SqliteIndex) -> None:
    index._do("UPDATE versions SET info = ? WHERE fragment = 0 AND version = 2", corrupt)
    with pytest.raises(DamagedEntryError, match=r"entry of version 2 of fragment 0 .* is damaged .* from a copy"):
        READERS_OF_VERSIONS[reader](index)


def test_a_checkpoint_whose_entry_is_damaged_is_named(index: SqliteIndex) -> None:
    index._do("UPDATE versions SET info = x'c1' WHERE fragment = 0 AND version = 0")
    with pytest.raises(DamagedEntryError, match="version 0 of fragment 0"):
        index.checkpoints(0, 2)


def test_a_misplaced_version_is_damage(index: SqliteIndex) -> None:
    index._do("UPDATE versions SET info = (SELECT info FROM versions WHERE fragment = 0 AND version = 1) "
              "WHERE fragment = 0 AND version = 2")  # fmt: skip
    with pytest.raises(DamagedEntryError, match="version 2 of fragment 0"):
        index.head(0)


def test_damaged_merge_inputs_fail_only_their_readers(index: SqliteIndex) -> None:
    index._do("UPDATE versions SET ingredients = x'c1' WHERE fragment = 0 AND version = 2")
    assert index.head(0) is not None
    with pytest.raises(DamagedEntryError, match="version 2 of fragment 0"):
        index.versions(0, 0, 9, 1 << 20)


@pytest.mark.parametrize("corrupt", CORRUPT)
@pytest.mark.parametrize("reader", READERS_OF_ROWS)
def test_a_damaged_row_is_named(reader: str, corrupt: bytes, index: SqliteIndex) -> None:
    index._do("UPDATE rows SET contribution = ?", corrupt)
    with pytest.raises(DamagedEntryError, match="entry of worker us-1's row of fragment 0 in the index"):
        READERS_OF_ROWS[reader](index)


def test_a_damaged_metric_is_named(broker: BrokerHarness) -> None:
    observer = broker.client("evaluator", "e")
    observer.join()
    observer.ask(Report(name="validation_loss", value=1.0, versions={0: 0}))
    broker.index._do("UPDATE reports SET info = x'c1'")
    with pytest.raises(DamagedEntryError, match="entry of metric 1 "):
        broker.index.reports(0, 9, 999)


def test_entries_beside_a_damaged_one_are_readable(index: SqliteIndex, outer: FakeClient) -> None:
    index._do("UPDATE versions SET info = x'c1' WHERE fragment = 0 AND version = 2")
    found = outer.ask(AskHistory(fragment=0, first=0, num_max=2))
    assert isinstance(found, History)
    assert [info.version for info in found.versions] == [0, 1]
