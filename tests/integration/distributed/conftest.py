"""Pools of ranks that the tests share, since a rank takes seconds to start."""

import pytest
from integration.distributed.rank_pool import RankPool


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    """Return the pool of a given size. One that a failed test has closed is replaced."""
    pools = {}

    def get(size=2):
        if size not in pools or not pools[size].processes:
            pools[size] = RankPool(size, tmp_path_factory.mktemp("ranks"))
        return pools[size]

    yield get
    for pool in pools.values():
        pool.close()
