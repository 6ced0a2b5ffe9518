"""The compiled matrix products are exact for small integers, in every shape and memory order."""

from itertools import product

import numpy as np
import pytest

pytestmark = pytest.mark.long


@pytest.mark.parametrize("kind", [np.float32, np.float64])
@pytest.mark.parametrize("orders", ["CC", "CF", "FC", "FF"])
def test_every_edge_of_a_product(kind, orders):
    from isles.outer.merge.whitening.matmul import multiply32, multiply64

    multiply, random = multiply32 if kind is np.float32 else multiply64, np.random.default_rng(0)
    for height, depth, width in product([1, 5, 6, 7, 32, 65], [1, 33], [1, 7, 8, 15, 16, 17, 31, 32, 33, 70]):
        left = random.integers(-127, 128, (height, depth)).astype(kind, order=orders[0])
        right = random.integers(-127, 128, (depth, width)).astype(kind, order=orders[1])
        for first, second, is_symmetric in ((left, right, False), (right.T, right, True)):
            memory = np.full((len(first) + 2, width), np.nan, kind)
            assert np.array_equal(multiply(first, second, memory[1:-1], is_symmetric), first @ second)
            assert np.isnan(memory[[0, -1]]).all()
