"""The pool reuses what its owners give back, within its limit, and never memory that is still visible."""

import errno
import sys

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.outer.merge import vector_pool
from isles.outer.merge.vector_pool import HUGE_PAGE_BYTES, VectorPool
from tests.support.kernels import compiled

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="only Linux resizes a mapping")]
PAGE = HUGE_PAGE_BYTES // 4


@pytest.fixture(autouse=True, scope="module")
def _every_vector_is_large():
    with compiled():
        yield


def filled(pool, size, value):
    vector = pool.take(size)
    vector[:] = value
    return vector


@pytest.mark.parametrize("size", [5, 2 * PAGE, 3 * PAGE + 1])
def test_a_returned_vector_serves_any_size(size):
    pool = VectorPool(lambda: 1 << 30)
    pool.give_back(filled(pool, 2 * PAGE, 7))
    vector = pool.take(size)
    assert (vector.shape, vector.dtype, pool.idle_bytes) == ((size,), np.float32, 0)
    assert (vector[: 2 * PAGE] == 7).all(), "fresh pages would be zero"
    vector[-1] = 1


def test_the_nearest_size_is_taken():
    pool = VectorPool(lambda: 1 << 30)
    pool.give_back(*[filled(pool, pages * PAGE, pages) for pages in (1, 4, 9)])
    assert pool.take(5 * PAGE)[0] == 4


@pytest.mark.parametrize(("limit_pages", "is_kept"), [(20, True), (19, False)])
def test_a_small_fragment_leaves_a_large_vector_whole_if_there_is_room(limit_pages, is_kept):
    pool = VectorPool(lambda: limit_pages * HUGE_PAGE_BYTES)
    pool.give_back(filled(pool, 9 * PAGE, 7))
    pool.give_back(filled(pool, PAGE, 1))
    assert (pool.take(9 * PAGE) == 7).all() == is_kept


def test_the_pool_follows_its_limit():
    limit = 2 * HUGE_PAGE_BYTES
    pool = VectorPool(lambda: limit)
    pool.give_back(*[pool.take(PAGE) for _ in range(3)])
    assert pool.idle_bytes == limit
    limit = 0
    pool.give_back()
    assert pool.idle_bytes == 0


def test_no_merge_waits_while_the_limit_is_read():
    pool = VectorPool(lambda: 0 if pool._lock.locked() else 1 << 30)
    pool.give_back(pool.take(PAGE))
    assert pool.idle_bytes == HUGE_PAGE_BYTES


def test_foreign_arrays_are_not_kept():
    pool = VectorPool(lambda: 1 << 30)
    pool.give_back(None, np.zeros(PAGE, np.float32), np.frombuffer(bytes(8), np.float32), pool.take(PAGE)[1:])
    assert pool.idle_bytes == 0


def test_a_failed_mapping_falls_back_to_numpy(monkeypatch):
    def refuse(_size):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr(vector_pool, "_map", refuse)
    assert VectorPool().take(5).shape == (5,)


@given(
    st.lists(st.tuples(st.sampled_from(["take", "give back", "keep a view", "twice"]), st.integers(0, 9)), max_size=20)
)
def test_visible_memory_is_never_overwritten_even_if_an_owner_errs(steps):
    pool, owned, visible = VectorPool(lambda: 3 * HUGE_PAGE_BYTES), [], []
    for number, (step, pick) in enumerate(steps):
        if step == "take":
            owned.append((filled(pool, 3 + pick, number), number))
        elif owned:
            vector, value = owned.pop(pick % len(owned))
            visible += [(vector[1:].data, value)] * (step == "keep a view")
            pool.give_back(*[vector] * (2 if step == "twice" else 1))
            del vector
        assert all(set(np.asarray(values)) == {value} for values, value in owned + visible)
        assert pool.idle_bytes <= 3 * HUGE_PAGE_BYTES
