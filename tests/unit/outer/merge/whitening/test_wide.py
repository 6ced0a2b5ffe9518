"""The spectrum of a whitened matrix does not depend on its width, and the bits are the same everywhere."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from threadpoolctl import threadpool_info, threadpool_limits

from isles.outer.merge.nesterov import FragmentState, make_version
from isles.outer.merge.whitening import exact_products, wide
from isles.outer.merge.whitening import tiles as whitening
from isles.outer.merge.whitening.adaptive import whiten_adaptively
from isles.proto.codec import parallel
from isles.proto.errors import NonFiniteError
from isles.proto.rules.automatic import WHITENED
from isles.proto.run.features import WIDE_WHITENING
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.digests import digest_of
from tests.support.kernels import FEATURES, KINDS, draw, merge_record_of

GOLDEN = "6e4f9829ae2b26f20bd52fae2db1d8bcf688ecfe533c566f7fd0a59b6896c88b"
"""Stored versions depend on these bits. Never changed."""


def noise(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def spiked(rows, columns):
    return noise(rows, columns) + noise(rows, 8, seed=1) @ noise(8, columns, seed=2)


def power_law(width):
    return (
        noise(width, width // 4)
        / np.arange(1, width // 4 + 1, dtype=np.float32) ** 0.5
        @ noise(width // 4, width, seed=1)
    )


def slices_of(tensor):
    return [TensorSlice("w", 0, tensor.size, tensor.shape)]


def whitened(tensor, momentum=None, *, has_wide_rule=True):
    values, past = tensor.flatten(), None if momentum is None else momentum.ravel()
    whiten_adaptively(values, slices_of(tensor), past, {0: 0.5}, has_wide_rule=has_wide_rule)
    return values.reshape(tensor.shape)


def peak_over_rms(matrix):
    basis = noise(matrix.shape[1], 8)
    for _ in range(8):
        basis = np.linalg.qr(matrix.T @ (matrix @ basis))[0]
    return np.linalg.norm(matrix @ basis, 2) * min(matrix.shape) ** 0.5 / np.linalg.norm(matrix)


def cosine(first, second):
    return (first * second).sum() / np.linalg.norm(first) / np.linalg.norm(second)


@pytest.mark.long
@pytest.mark.parametrize("shape", [(65, 65), (256, 256), (300, 1100), (1100, 300), (2048, 2048)])
def test_dominant_directions_end_near_the_level_of_noise_at_any_width(shape):
    matrix = spiked(*shape)
    white = whitened(matrix)
    assert peak_over_rms(white) < 1.1 * 2  # a square Gaussian matrix has 2
    assert np.linalg.norm(white) == pytest.approx(np.linalg.norm(matrix), rel=1e-3)


@pytest.mark.long
def test_many_dominant_directions_are_bounded_by_the_number_of_tiles():
    matrix = power_law(2048)
    assert peak_over_rms(whitened(matrix)) < 4 < 5.5 < peak_over_rms(whitened(matrix, has_wide_rule=False))


@pytest.mark.long
def test_the_result_is_closer_to_exact_whitening_than_narrow_tiles_are():
    matrix = spiked(2048, 512)
    left, _, right = np.linalg.svd(matrix, full_matrices=False)
    assert (
        cosine(whitened(matrix), left @ right)
        > 0.95
        > 0.92
        > cosine(whitened(matrix, has_wide_rule=False), left @ right)
    )


@pytest.mark.parametrize("shape", [(4096, 8), (64, 300), (4, 64, 128), (64, 32, 3, 3), (500,)])
def test_narrow_tensors_keep_their_bits(shape):
    tensor, momentum = noise(*shape), noise(*shape, seed=1)
    assert whitened(tensor, momentum).tobytes() == whitened(tensor, momentum, has_wide_rule=False).tobytes()


def test_stacked_experts_and_bands_are_separate_matrices(monkeypatch):
    first, second = spiked(200, 100), noise(200, 100, seed=3)
    expected = np.stack([whitened(first), whitened(second)])
    assert np.array_equal(whitened(np.stack([first, second])), expected)
    monkeypatch.setattr(wide, "BAND_ROWS", 200)
    assert np.array_equal(whitened(np.concatenate([first, second])), expected.reshape(400, 100))


@pytest.mark.parametrize("scale", [2.0**-90, 2.0**80])
def test_the_scale_does_not_matter(scale):
    matrix = spiked(200, 100)
    assert cosine(whitened(matrix * np.float32(scale)) / np.float32(scale), whitened(matrix)) > 0.9999


def test_masked_weights_stay_and_tiny_rows_are_not_rounded_away():
    matrix = np.tril(spiked(200, 100))
    matrix[150] *= 1e-6
    white = whitened(matrix)
    assert np.array_equal(white != 0, matrix != 0)
    assert cosine(white[150], matrix[150]) > 0.99


@pytest.mark.parametrize("kind", KINDS)
def test_unusual_values_keep_their_norm(kind):
    matrix = draw(kind, 20_000).reshape(200, 100)
    found, expected = (np.linalg.norm(values.astype(float)) for values in (whitened(matrix), matrix))
    assert found == pytest.approx(expected, rel=1e-3, abs=0)


def test_an_opposing_momentum_leaves_the_plain_mean():
    matrix = spiked(200, 100)
    assert np.array_equal(whitened(matrix, -whitened(matrix)), 0.5 * matrix)


def version_of(matrix, features=FEATURES):
    sync = SyncSettings()
    record = merge_record_of(1, sync, features).changed(merge_rule=WHITENED, learning_rate=1.0, momentum=0.5)
    return make_version(
        FragmentState(np.zeros(matrix.size, np.float32)), [matrix.ravel()], record, sync, slices_of(matrix)
    )


def test_only_a_run_with_the_feature_uses_the_rule():
    matrix = spiked(512, 512)
    without = tuple(feature for feature in FEATURES if feature != WIDE_WHITENING)
    new, stored = (version_of(matrix, features).state.momentum.reshape(512, 512) for features in (FEATURES, without))
    assert cosine(new, whitened(matrix)) > 0.9999
    assert cosine(stored, whitened(matrix, has_wide_rule=False)) > 0.9999 > 0.99 > cosine(new, stored)


@pytest.mark.parametrize("value", [np.inf, np.nan])
def test_a_non_finite_delta_fails_the_step(value):
    matrix = spiked(200, 100)
    matrix[199, 99] = value
    with pytest.raises(NonFiniteError):
        version_of(matrix)


@pytest.mark.parametrize("level_max", [wide.BLOCK_LEVEL_MAX, wide.CORRECTION_LEVEL_MAX])
def test_the_largest_possible_sum_is_exact(level_max):
    left = exact_products.left_factor(np.ones((2, wide.BLOCK_ROWS), np.float32), level_max)
    right = exact_products.right_factor(np.abs(noise(wide.BLOCK_ROWS, 8)).astype(float), level_max)
    assert 2**23 < (left.integers.astype(int) @ right.integers.astype(int)).max() <= 2**24
    assert wide.BLOCK_ROWS * wide.BLOCK_LEVEL_MAX**2 <= 2**24


def digest_of_results():
    results = []
    for rows, columns in ((1100, 130), (70, 2100), (1200, 1100)):
        numbers = (np.arange(2 * rows * columns, dtype=np.int64) ** 2 * 7919 % 200_003 - 100_001).astype(np.float32)
        first, second = numbers.reshape(2, rows, columns)
        uneven = first / np.arange(1, columns + 1, dtype=np.float32) + first[:, :1] / 64
        results += [whitened(uneven, second - share * first).tobytes() for share in (0, 0.375)]
    assert len(set(results)) > len(results) / 2  # some are weakened
    return digest_of(b"".join(results))


@pytest.mark.long
def test_the_bits_are_fixed_on_any_processor_and_number_of_threads(monkeypatch, pytestconfig):
    assert digest_of_results() == GOLDEN
    monkeypatch.setattr(whitening, "TASK_VALUES", 1 << 40)
    assert digest_of_results() == GOLDEN
    found = np.show_config(mode="dicts")["SIMD Extensions"].get("found", [])
    old = {"OPENBLAS_CORETYPE": "Nehalem", "NPY_DISABLE_CPU_FEATURES": " ".join(found)}
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(pytestconfig.rootpath)]))
    environment = os.environ | old | {"PYTHONPATH": path}
    assert subprocess.check_output([sys.executable, __file__], env=environment, text=True) == GOLDEN


if __name__ == "__main__":
    sys.stdout.write(digest_of_results())


@pytest.mark.long
def test_concurrent_merges_on_many_threads_give_the_same_bits_and_restore_blas(monkeypatch):
    matrix = spiked(4100, 260)
    monkeypatch.setattr(parallel, "available_cores", lambda: 1)
    alone = digest_of(whitened(matrix).tobytes())
    monkeypatch.setattr(parallel, "available_cores", lambda: 8)
    with threadpool_limits(2, "blas"), ThreadPoolExecutor(3) as pool:
        before = threadpool_info()
        assert {digest_of(found.tobytes()) for found in pool.map(whitened, [matrix] * 3)} == {alone}
        assert threadpool_info() == before
