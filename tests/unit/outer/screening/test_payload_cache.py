"""Tests for the payload cache's memory budget."""

from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from isles.outer.screening.payload_cache import PayloadCache
from isles.proto.run.ids import ContributionId


def id_of(number: int) -> ContributionId:
    return ContributionId("a", 0, "ab" * 8, number)


def test_a_payload_that_fits_is_kept_until_dropped() -> None:
    cache = PayloadCache(10)
    assert cache.put(id_of(1), b"12345678")
    assert not cache.put(id_of(2), b"123")
    assert cache.get(id_of(1)) == b"12345678"
    assert cache.get(id_of(2)) is None
    cache.drop(id_of(1))
    assert cache.put(id_of(2), b"123")


def test_a_zero_budget_keeps_nothing() -> None:
    cache = PayloadCache(0)
    assert not cache.put(id_of(1), b"1")
    assert cache.bytes_held == 0


@given(st.lists(st.tuples(st.integers(1, 5), st.integers(0, 8), st.booleans()), max_size=60))
def test_the_byte_count_is_exact_and_within_the_budget(steps: list[tuple[int, int, bool]]) -> None:
    cache = PayloadCache(16)
    known: dict[int, int] = {}
    for number, size, is_put in steps:
        known.pop(number, None)
        if not is_put:
            cache.drop(id_of(number))
        elif cache.put(id_of(number), bytes(size)):
            known[number] = size
        assert cache.bytes_held == sum(known.values()) <= 16
        assert all(len(cache.get(id_of(number)) or b"") == size for number, size in known.items())


def test_decoded_forms_use_only_space_that_no_payload_needs():
    cache, decoded = PayloadCache(10), SimpleNamespace(num_bytes=4)
    assert cache.put(id_of(1), b"111", decoded)
    assert cache.put(id_of(2), b"222", decoded)
    assert [cache.get(id_of(1)), cache.get(id_of(2)), cache.bytes_held] == [decoded, b"222", 10]
    assert cache.put(id_of(3), b"3")
    assert [cache.get(id_of(1)), cache.bytes_held] == [b"111", 7]
    cache.drop(id_of(2))
    assert cache.put(id_of(3), b"3", decoded)
    cache.drop(id_of(3))
    assert [cache.get(id_of(3)), cache.bytes_held] == [None, 3]
