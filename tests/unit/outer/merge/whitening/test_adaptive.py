"""Whitening follows the deltas alone, every tensor's step is stable, and the bits are the same everywhere."""

import os
import subprocess
import sys

import numpy as np
import pytest

from isles.outer.merge.backends import open_backend
from isles.outer.merge.nesterov import FragmentState, make_version, outer_gradient
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.merge.rules import start_merge
from isles.outer.merge.whitening.adaptive import Thresholds, whiten_adaptively
from isles.outer.merge.whitening.tiles import whiten
from isles.proto.codec import decode, encode, inspect
from isles.proto.errors import NonFiniteError
from isles.proto.rules.automatic import CODECS, WHITENED
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.digests import digest_of
from tests.support.kernels import KINDS, compiled, draw, merge_record_of

GOLDEN = "ec99a9289fc10160a05c15b26e89399ed6ec92e81babcbb5ac65cce4aa015171"
"""Stored versions depend on these bits. Never changed."""
SYNC = SyncSettings()
MATRIX = [TensorSlice("w", 0, 400, (20, 20))]
DELTA = (draw("gaussian", 400, 0).reshape(20, 20) / np.arange(1, 21, dtype=np.float32)).ravel()


def make_record(count, rule=WHITENED, rate=0.6, momentum=0.7):
    unequal = merge_record_of(count, SYNC)
    inputs = tuple(one.changed(weight=1.0, clip=1.0) for one in unequal.ingredients)
    return unequal.changed(ingredients=inputs, fraction=1.0, merge_rule=rule, learning_rate=rate, momentum=momentum)


def gradient_of(deltas, slices=MATRIX, buffer=None, **step):
    record = make_record(len(deltas), **step)
    merge = start_merge(record, slices, SYNC)
    merge.add(*deltas)
    return outer_gradient(merge.result(), merge.agreements, FragmentState(deltas[0], buffer), record, slices)


@pytest.mark.parametrize("rule", ["rda", WHITENED])
@pytest.mark.parametrize(("name", "role"), [("wte", "embedding"), ("lm_head.w", "parameter"), ("gate.w", "parameter")])
def test_names_and_module_classes_do_not_matter(name, role, rule):
    deltas = [DELTA, draw("gaussian", 400, 1)]
    renamed = gradient_of(deltas, [TensorSlice(name, 0, 400, (20, 20), role)], rule=rule)
    assert np.array_equal(renamed, gradient_of(deltas, rule=rule))


@pytest.mark.parametrize("scale", [1e-25, 1.0, 1e25])
@pytest.mark.parametrize(("correlation", "strength"), [(0.5, 1), (-0.1, 1), (-0.25, 0.5), (-0.4, 0), (-1, 0)])
def test_whitening_weakens_when_momentum_opposes_it(correlation, strength, scale):
    white = DELTA.copy()
    whiten(white, MATRIX)
    basis, triangle = np.linalg.qr(np.stack([DELTA, white, draw("gaussian", 400, 1)], axis=1).astype(float))
    momentum = (basis * np.sign(np.diag(triangle))) @ [3, correlation, np.sqrt(1 - correlation**2)]
    found = DELTA * np.float32(scale)
    whiten_adaptively(found, MATRIX, (momentum * scale).astype(np.float32), {0: 0.5})
    expected = strength * white + (1 - strength) * 0.5 * DELTA
    assert np.linalg.norm(found / scale - expected) < 1e-3 * np.linalg.norm(expected)


@pytest.mark.parametrize("adds_mean", [True, False])
@pytest.mark.parametrize(("alignment", "share"), [(-1, 0), (0.7, 0), (0.85, 0.25), (1, 0.5)])
def test_a_mean_that_persists_is_added_to_the_whitened_delta(alignment, share, adds_mean):
    white = DELTA.copy()
    whiten(white, MATRIX)
    basis, triangle = np.linalg.qr(np.stack([DELTA, white, draw("gaussian", 400, 1)], axis=1).astype(float))
    cosine = alignment * (white @ DELTA) / (DELTA @ DELTA)
    momentum = (basis * np.sign(np.diag(triangle))) @ [cosine, 0, np.sqrt(1 - cosine**2)]
    found = DELTA.copy()
    whiten_adaptively(found, MATRIX, momentum.astype(np.float32), {0: 0.6}, thresholds=Thresholds(0.7 * adds_mean))
    expected = white + adds_mean * share * 0.6 * DELTA
    assert np.linalg.norm(found - expected) < 1e-3 * np.linalg.norm(expected)


@pytest.mark.parametrize(("multiple", "strength"), [(0, 1), (0.9, 1), (2, 0.5)])
def test_whitening_that_turns_a_tile_too_far_is_weakened(multiple, strength):
    delta = DELTA + 5 * np.ones(400, np.float32)
    white = delta.copy()
    whiten(white, MATRIX)
    record = make_record(1).changed(cosine_min=multiple * float(white @ delta / (delta @ delta)))
    found = outer_gradient(delta.copy(), {0: 0.6}, FragmentState(delta, white), record, MATRIX)
    expected = strength * white + (1 - strength) * 0.6 * delta
    assert np.linalg.norm(found - expected) < 1e-3 * np.linalg.norm(expected)


def test_a_vector_gets_the_plain_mean():
    deltas = list(np.diag([1, 1, 1, 0]).astype(np.float32))
    assert gradient_of(deltas, [TensorSlice("bias", 0, 4, (4,))]) == pytest.approx(np.mean(deltas, axis=0))


@pytest.mark.parametrize(("rate", "momentum"), [(1.0, 0.05), (1.0, 0.5), (0.6, 0.7)])
def test_rda_scaling_is_capped_at_the_stability_limit(rate, momentum):
    deltas = list(np.eye(16, 400, dtype=np.float32))  # rda alone would lengthen their mean four times
    gain = rate * gradient_of(deltas, rule="rda", rate=rate, momentum=momentum)[0] * 16
    position_and_momentum = [[1 - gain * (1 + momentum), -gain * momentum**2], [1, momentum]]
    assert np.abs(np.linalg.eigvals(position_and_momentum)).max() == pytest.approx(1, abs=1e-5)
    assert gradient_of([DELTA] * 16, rule="rda", rate=rate, momentum=momentum) == pytest.approx(DELTA, rel=1e-5)


def test_a_weight_masked_later_stops_moving():
    mask = np.tril(np.ones((20, 20), np.float32)).ravel()
    assert np.array_equal(gradient_of([DELTA * mask], buffer=DELTA) != 0, mask == 1)


def test_a_non_finite_delta_fails_the_step():
    with pytest.raises(NonFiniteError):
        make_version(
            FragmentState(DELTA, DELTA), [np.append(DELTA[1:], np.float32("inf"))], make_record(1), SYNC, MATRIX
        )


@pytest.mark.long
@pytest.mark.parametrize("rule", ["rda", WHITENED])
@pytest.mark.parametrize("kind", KINDS)
def test_both_backends_have_the_same_bits_in_the_recorded_codec(kind, rule):
    slices = [TensorSlice("w", 0, 7000, (70, 100), "embedding"), TensorSlice("b", 7000, 7070, (70,))]
    state, record = FragmentState(*(draw("gaussian", 7070, 9 + part) for part in range(3))), make_record(6, rule)
    payloads = [encode(CODECS[seed], draw(kind, 7070, seed)) for seed in range(6)]
    record = record.changed(codec="step0.7")
    expected = make_version(state, [decode(one, num_values=7070) for one in payloads], record, SYNC, slices)
    assert inspect(expected.update).codec == "step0.7"
    with compiled():
        for backend in (NumpyBackend(slices, SYNC), open_backend(slices, SYNC)):
            merge = backend.start_merge(record, SYNC)
            merge.add(*payloads)
            made = merge.finish(state)
            assert (made.update, made.optimizer_digest) == (expected.update, expected.optimizer_digest)


def digest_of_results():
    noise = (np.arange(2 * 1100 * 128, dtype=np.int64) ** 2 * 7919 % 200_003 - 100_001).astype(np.float32)
    first, second = noise.reshape(2, -1)
    uneven, results = (first.reshape(1100, 128) / np.arange(1, 129, dtype=np.float32)).ravel(), []
    for share in (0, 0.125, 0.25, 0.375, 0.5, 1):  # from full strength to none
        results.append(uneven.copy())
        whiten_adaptively(results[-1], [TensorSlice("w", 0, first.size, (1100, 128))], second - share * first, {0: 0.6})
    assert 2 < len({one.tobytes() for one in results}) < len(results)
    return digest_of(np.stack(results).tobytes())


@pytest.mark.long
def test_the_bits_are_fixed_on_any_processor(pytestconfig):
    assert digest_of_results() == GOLDEN
    found = np.show_config(mode="dicts")["SIMD Extensions"].get("found", [])
    old = {"OPENBLAS_CORETYPE": "Nehalem", "NPY_DISABLE_CPU_FEATURES": " ".join(found)}
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(pytestconfig.rootpath)]))
    environment = os.environ | old | {"PYTHONPATH": path}
    assert subprocess.check_output([sys.executable, __file__], env=environment, text=True) == GOLDEN


if __name__ == "__main__":
    sys.stdout.write(digest_of_results())
