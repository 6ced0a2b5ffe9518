"""Whitening by names, as stored runs have it, equals its SVD definition and has the same bits everywhere."""

import math
import os
import subprocess
import sys

import numpy as np
import pytest

from isles.outer.merge.backends import open_backend
from isles.outer.merge.nesterov import FragmentState, make_version
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.merge.whitening import tiles as whitening
from isles.proto.codec import decode, encode
from isles.proto.errors import NonFiniteError
from isles.proto.rules.automatic import WHITENED
from isles.proto.run.features import AUTO_OUTER_STEP, FIXED_ORDER_SUMS
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.digests import digest_of
from tests.support.kernels import KINDS, compiled, draw, merge_record_of

GOLDEN = "6bba941be86b8efa8b9086a0ad0868050a548a9628946ec81d8ebd1b880fb2a4"
"""Stored versions depend on these bits. Never changed."""
SYNC = SyncSettings()


def whitened(values, name="w", role="parameter", momentum=None):
    flat = values.astype(np.float32).ravel()
    whitening.whiten(flat, [TensorSlice(name, 0, flat.size, values.shape, role)], momentum)
    return flat.reshape(values.shape)


def low_rank(rows, columns, rank):
    random = np.random.default_rng(0)
    signal = random.normal(size=(rows, rank)) @ random.normal(size=(rank, columns))
    return (signal + 0.01 * random.normal(size=signal.shape)).astype(np.float32)


def make_record(count):
    features = (FIXED_ORDER_SUMS, AUTO_OUTER_STEP)
    return merge_record_of(count, SYNC, features).changed(merge_rule=WHITENED, learning_rate=0.8, momentum=0.6)


@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
@pytest.mark.parametrize("size", [(256, 64, 64), (256, 64, 1), (64, 64, 3), (8, 700, 8), (3, 2, 2)])
def test_a_tile_equals_the_definition(size, scale):
    values = low_rank(*size)
    left, singular, right = np.linalg.svd(values.astype(float), full_matrices=False)
    equalised = singular / np.sqrt(singular**2 + 0.01 * np.mean(singular**2))
    expected = (left * equalised * np.linalg.norm(singular) / np.linalg.norm(equalised)) @ right
    assert np.linalg.norm(whitened(values * scale) / scale - expected) < 2e-3 * np.linalg.norm(expected)


def test_tiles_experts_and_filters_are_separate_matrices():
    values = low_rank(4100, 66, 5)
    assert np.array_equal(whitened(values)[2050:, 33:], whitened(values[2050:, 33:]))
    experts = values[:120].reshape(3, 40, 66)
    assert np.array_equal(whitened(experts)[1], whitened(experts[1]))
    assert np.array_equal(whitened(values[:8].reshape(8, 22, 3)).reshape(8, 66), whitened(values[:8]))


@pytest.mark.parametrize(
    ("shape", "name", "role"),
    [
        ((6, 8), "wte.weight", "embedding"),
        ((6, 8), "model.lm_head.weight", "parameter"),
        ((6, 8), "mlp.gate.weight", "parameter"),
        ((48,), "bias", "parameter"),
        ((1, 1, 48), "cls_token", "parameter"),
    ],
)
def test_other_tensors_are_unchanged(shape, name, role):
    values = low_rank(6, 8, 2).reshape(shape)
    assert np.array_equal(whitened(values, name, role), values)


def test_masked_weights_never_move():
    mask, slices = np.tril(np.ones((20, 20), np.float32)).ravel(), [TensorSlice("w", 0, 400, (20, 20))]
    state = FragmentState(np.ones(400, np.float32))
    for seed in range(20):
        state = make_version(state, [draw("gaussian", 400, seed) * mask], make_record(1), SYNC, slices).state
    assert (state.parameters[mask == 0] == 1).all()
    assert np.array_equal(state.momentum != 0, mask == 1)


def test_a_zero_from_quantisation_is_filled_in():
    values = np.tril(low_rank(20, 20, 4))
    assert whitened(values, momentum=np.ones(400, np.float32)).all()


def test_a_non_finite_delta_fails_the_step():
    delta = np.array([1, 2, math.inf, 4], np.float32)
    with pytest.raises(NonFiniteError):
        make_version(
            FragmentState(np.zeros(4, np.float32)), [delta], make_record(1), SYNC, [TensorSlice("w", 0, 4, (2, 2))]
        )


def test_the_step_uses_the_recorded_rate_and_momentum():
    values, sync = low_rank(6, 8, 2), SyncSettings(codec_down="fp32", merge_rule="mean", outer_momentum=0.0)
    state, slices = FragmentState(np.zeros(48, np.float32)), [TensorSlice("w", 0, 48, (6, 8))]
    made = make_version(state, [values.ravel()], make_record(1).changed(fraction=1.0), sync, slices)
    assert made.state.parameters == pytest.approx(-0.8 * 1.6 * whitened(values).ravel(), abs=1e-3)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_both_backends_have_the_same_bits(kind):
    slices = [TensorSlice("w", 0, 7000, (70, 100)), TensorSlice("b", 7000, 7070, (70,))]
    state = FragmentState(*(draw("gaussian", 7070, part) for part in range(3)))
    payloads = [encode("step1.5", draw(kind, 7070, seed)) for seed in range(3)]
    expected = make_version(state, [decode(one, num_values=7070) for one in payloads], make_record(3), SYNC, slices)
    with compiled():
        for backend in (NumpyBackend(slices, SYNC), open_backend(slices, SYNC)):
            merge = backend.start_merge(make_record(3), SYNC)
            merge.add(*payloads)
            made = merge.finish(state)
            assert (made.update, made.optimizer_digest) == (expected.update, expected.optimizer_digest)


def digest_of_results():
    noise = (np.arange(300 * 128, dtype=np.int64) ** 2 * 7919 % 200_003 - 100_001).reshape(300, 128)
    cases = (noise, np.outer(noise[:, 0], noise[1]), noise % 3 - 1, np.eye(64) * (np.arange(64) == 0))
    return digest_of(b"".join(whitened(values).tobytes() for values in cases))


@pytest.mark.long
def test_the_bits_are_fixed_on_any_processor_and_number_of_threads(monkeypatch, pytestconfig):
    assert digest_of_results() == GOLDEN
    monkeypatch.setattr(whitening, "TASK_VALUES", 0)
    assert digest_of_results() == GOLDEN
    found = np.show_config(mode="dicts")["SIMD Extensions"].get("found", [])
    old = {"OPENBLAS_CORETYPE": "Nehalem", "NPY_DISABLE_CPU_FEATURES": " ".join(found)}
    environment = os.environ | old | {"PYTHONPATH": str(pytestconfig.rootpath)}
    assert subprocess.check_output([sys.executable, __file__], env=environment, text=True) == GOLDEN


if __name__ == "__main__":
    sys.stdout.write(digest_of_results())
