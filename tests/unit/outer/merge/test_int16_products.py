"""Products in int16 are exact up to the limits of `exact_products`, and are used only where they are faster."""

import numba
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from isles.outer.merge import int16_products
from isles.outer.merge.compiled_whitening import load_products
from isles.outer.merge.exact_products import EXACT_MAX, right_factor
from isles.outer.merge.wide_whitening import BLOCK_LEVEL_MAX, BLOCK_ROWS, CORRECTION_LEVEL_MAX
from isles.proto.codec.compilation import target_features

ORDERS = st.sampled_from("CF")


def assert_padded(found, expected):
    padding = [(0, size - own) for size, own in zip(found.shape, expected.shape, strict=True)]
    assert np.array_equal(found, np.pad(expected, padding))


@settings(max_examples=60)
@given(
    sizes=st.tuples(st.integers(1, 70), st.integers(1, 40) | st.integers(250, 530), st.integers(1, 50)),
    orders=st.tuples(ORDERS, ORDERS, ORDERS),
    level_max=st.sampled_from([BLOCK_LEVEL_MAX, CORRECTION_LEVEL_MAX]),
    power=st.sampled_from([1, 5, 41]),
    seed=st.integers(0, 1000),
)
def test_a_product_is_exact_in_every_shape_and_memory_order(sizes, orders, level_max, power, seed):
    """A high power leaves a few values in each column, which exceed int16."""
    (rows, terms, columns), random = sizes, np.random.default_rng(seed)
    right = right_factor(random.standard_normal((terms, columns)) ** power + 1e-20, level_max).integers
    left = random.integers(-level_max, level_max + 1, (rows, terms))
    left[0] = level_max * np.sign(right[:, 0]) * random.choice([-1, 1])  # the largest possible sum
    expected = left @ right.astype(np.int64)
    assert EXACT_MAX * 0.9 < abs(expected[0, 0]) <= EXACT_MAX
    multiply = int16_products.Multiplier(np.array(right, order=orders[0]))
    found = multiply(np.array(left, np.float32, order=orders[1]), orders[2])
    assert found.flags[f"{orders[2]}_CONTIGUOUS"]
    assert_padded(found, expected)


@pytest.mark.parametrize("order", "CF")
def test_the_gram_matrix_of_the_largest_block_is_exact(order):
    block = np.random.default_rng(0).choice([-BLOCK_LEVEL_MAX, BLOCK_LEVEL_MAX], (BLOCK_ROWS, 37))
    assert_padded(np.triu(int16_products.upper_gram(np.array(block, np.int8, order=order))), np.triu(block.T @ block))


def test_factors_that_do_not_fit_never_reach_the_kernel():
    with pytest.raises(ValueError, match="cannot be multiplied"):
        int16_products.Multiplier(np.ones((40, 8), np.float32))(np.ones((8, 8), np.int8), "C")


@pytest.mark.parametrize(
    ("listed", "has_avx", "is_used"),
    [
        ("+avx,+avx2,-avx512f", True, True),
        ("+avx,+avx2,-avx512f", False, False),
        ("+avx2,+avx512f", True, False),
        ("+sse2,-avx2", True, False),
        ("+neon", True, False),
        ("", True, False),
    ],
)
def test_only_code_for_avx2_uses_int16(monkeypatch, listed, has_avx, is_used):
    with monkeypatch.context() as patch:
        patch.setattr(numba.config, "CPU_FEATURES", listed)
        patch.setattr(numba.config, "ENABLE_AVX", has_avx)
        features = target_features()
    assert (load_products(features).multiplier is int16_products.Multiplier) == is_used
