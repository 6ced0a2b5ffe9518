"""Current and retired incarnations in the index."""

import pytest

from isles.brokers.store.sqlite.index import IN_MEMORY, SqliteIndex

OLD, NEW = "aa" * 8, "bb" * 8


def retired(index: SqliteIndex) -> list[str]:
    return [one for one in (OLD, NEW) if index.is_retired("worker", "l0", one)]


@pytest.fixture
def index() -> SqliteIndex:
    index = SqliteIndex(IN_MEMORY)
    index.put_current_incarnation("worker", "l0", OLD)
    return index


def test_a_new_incarnation_retires_the_current_one(index: SqliteIndex) -> None:
    assert retired(index) == []
    index.put_current_incarnation("worker", "l0", NEW)
    assert retired(index) == [OLD]
    assert not index.is_retired("outer", "l0", OLD)


def roll_back(index: SqliteIndex, incarnation: str) -> list[str]:
    """Make `incarnation` current in a transaction that fails. Return the incarnations retired within it."""
    found: list[str] = []

    def fail() -> None:
        with index.transaction():
            index.put_current_incarnation("worker", "l0", incarnation)
            found.extend(retired(index))
            raise KeyError(incarnation)

    with pytest.raises(KeyError):
        fail()
    return found


def test_a_rollback_retires_no_incarnation(index: SqliteIndex) -> None:
    assert roll_back(index, NEW) == [OLD]
    assert retired(index) == []


def test_reads_in_a_rolled_back_transaction_are_not_cached(index: SqliteIndex) -> None:
    index.put_current_incarnation("worker", "l0", NEW)
    assert roll_back(index, OLD) == [NEW]
    assert retired(index) == [OLD]
