"""Compiled wide whitening gives the bits of numpy, on awkward shapes and values."""

from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from isles.outer.merge.vector_pool import VectorPool
from isles.outer.merge.whitening import adaptive, wide
from isles.outer.merge.whitening import tiles as whitening
from isles.outer.merge.whitening.adaptive import Thresholds, whiten_adaptively
from isles.proto.codec import parallel
from tests.support.kernels import KINDS, compiled, draw, matrix_slices

pytestmark = pytest.mark.long

PATTERNS = {
    "rank one": lambda values, other: values[..., :1] * other[..., :1, :],
    "uneven columns": lambda values, other: values * np.exp(3 * other[..., :1, :]),
    "uneven rows": lambda values, other: values * np.exp(20 * other[..., :1].clip(-2, 2)),
    "sparse rows": lambda values, other: values * (other[..., :1] > 1.5),
    "zero tiles": lambda values, _: values * (np.arange(values.shape[-1]) < values.shape[-1] // 2),
    "one value": lambda values, _: values * (values == values.max()),
    "one outlier": lambda values, _: np.where(values == values.max(), 1e6, values),
    "constant": lambda values, _: np.ones_like(values),
    "squares underflow": lambda values, _: values * 1e-25,
    "squares overflow": lambda values, _: values * 1e25,
    "NaN": lambda values, _: np.where(values == values.max(), np.nan, values),
    "infinity": lambda values, _: np.where(values == values.max(), -np.inf, values),
}
VALUES = (*KINDS, *PATTERNS)


def values_of(kind, shape, seed):
    if kind in KINDS:
        return draw(kind, np.prod(shape), seed)
    return PATTERNS[kind](*np.random.default_rng(seed).standard_normal((2, *shape))).astype(np.float32).ravel()


class DirtyPool(VectorPool):
    def take(self, num_values):
        return np.full(num_values, np.nan, np.float32)


def whitened(gradient, slices, momentum, adapt_bands=None, cosine_min=0.0):
    result, agreements = gradient.copy(), {one.start: 0.6 for one in slices}
    whiten_adaptively(
        result,
        slices,
        momentum,
        agreements,
        has_wide_rule=True,
        thresholds=Thresholds(0.7, cosine_min),
        adapt_bands=adapt_bands,
    )
    return result


def opposing(gradient, slices, noise):
    """Return a momentum against what whitening adds. A `noise` of 4 gives a strength near 0.5, and 0 gives none."""
    with np.errstate(all="ignore"):
        plain, added = gradient.astype(float), whitened(gradient, slices, None).astype(float)
        added -= plain * (added @ plain / (plain @ plain or 1))
        return (noise * added.std() * np.random.default_rng(7).standard_normal(plain.size) - added).astype(np.float32)


def assert_same_bits(gradient, slices, momentum, cosine_min=0.0):
    with compiled():
        from isles.outer.merge.whitening.compiled import adapt_bands

    found = whitened(gradient, slices, momentum, partial(adapt_bands, pool=DirtyPool()), cosine_min)
    expected = whitened(gradient, slices, momentum, cosine_min=cosine_min)
    assert np.array_equal(found.view(np.uint32), expected.view(np.uint32))


@pytest.mark.parametrize("kind", ["uneven columns", "zero tiles"])
def test_a_mean_that_persists(kind):
    gradient, slices = values_of(kind, (150, 200), 0), matrix_slices((150, 200))
    assert np.linalg.norm(whitened(gradient, slices, gradient)) > 1.1 * np.linalg.norm(gradient)
    assert_same_bits(gradient, slices, gradient)


def test_whitening_that_turns_a_tile_too_far():
    gradient, slices = values_of("uneven columns", (150, 200), 0), matrix_slices((150, 200))
    weakened, full = (whitened(gradient, slices, gradient, cosine_min=one) for one in (0.8, 0.0))
    assert np.linalg.norm(weakened) < 0.9 * np.linalg.norm(full)
    assert_same_bits(gradient, slices, gradient, cosine_min=0.8)


SIDES = st.integers(65, 200)
SHAPES = st.tuples(SIDES, SIDES) | st.tuples(st.integers(1, 3), SIDES, SIDES) | st.tuples(st.integers(1, 70))


@settings(max_examples=60)
@given(
    tensors=st.lists(st.tuples(SHAPES, st.sampled_from(VALUES)), min_size=1, max_size=2),
    exponent=st.sampled_from([0, 0, 0, -104, -60, 50, 92]),
    noise=st.sampled_from([None, 0, 4, 100, np.inf]),
    block_rows=st.sampled_from([1024, 37, 64]),
    band_rows=st.sampled_from([16384, 150]),
    seed=st.integers(0, 1000),
)
def test_any_fragment_has_the_bits_of_numpy(tensors, exponent, noise, block_rows, band_rows, seed):
    """Small blocks and bands give a small matrix the seams of a large one."""
    slices = matrix_slices(*(shape for shape, _ in tensors))
    parts = [values_of(kind if len(shape) > 1 else "gaussian", shape, seed) for shape, kind in tensors]
    with (
        np.errstate(over="ignore"),
        patch.multiple(wide, BLOCK_ROWS=block_rows, BAND_ROWS=band_rows),
        patch.object(adaptive, "SAMPLE_ROWS", block_rows),
    ):
        gradient = np.ldexp(np.concatenate(parts), exponent)
        assert_same_bits(gradient, slices, None if noise is None else opposing(gradient, slices, noise))


@pytest.mark.parametrize("kind", VALUES)
@pytest.mark.parametrize("shape", [(1030, 67), (131, 1025)])
def test_every_kind_of_values_in_both_memory_orders(shape, kind):
    gradient, slices = values_of(kind, shape, 0), matrix_slices(shape)
    assert_same_bits(gradient, slices, opposing(gradient, slices, 4))


@pytest.mark.parametrize(
    "shape",
    [
        (1100, 1091),
        (1041, 1090),
        (16500, 67),
        pytest.param((4099, 4096), marks=pytest.mark.soak),
        pytest.param((2500, 17000), marks=pytest.mark.soak),
    ],
)
def test_wide_tiles_and_several_bands_on_many_threads(shape, monkeypatch):
    monkeypatch.setattr(parallel, "available_cores", lambda: 16)  # more tiles at once than the scratch vector holds
    monkeypatch.setattr(whitening, "TASK_VALUES", 1)
    gradient, slices = values_of("uneven columns", shape, 0), matrix_slices(shape)
    momentum = opposing(gradient, slices, 4)
    assert_same_bits(gradient, slices, momentum)
    unweakened, plain = whitened(gradient, slices, None), gradient * np.float32(0.6)
    found = whitened(gradient, slices, momentum)
    assert ((found != unweakened) & (found != plain)).any(), "some tile is blended"
