"""The compiled backend gives the versions, norms and errors of the numpy backend."""

from types import SimpleNamespace

import numpy as np
import pytest

from isles.outer.merge.backends import open_backend
from isles.outer.merge.nesterov import FragmentState
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.outer.merge.vector_pool import VectorPool
from isles.proto.codec import Encoded, encode, parallel
from isles.proto.rules.automatic import WHITENED
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from tests.support.kernels import (
    FEATURES,
    KINDS,
    compiled,
    draw,
    matrix_slices,
    merge_record_of,
    merged,
    slices_of,
    with_random_factors,
)

pytestmark = pytest.mark.long

SLICES = slices_of(7, 2000, 1, 66_000, 960)
SIZE = SLICES[-1].stop
SYNC = SyncSettings()
STATE = FragmentState(*(draw("gaussian", SIZE, 100 + part) for part in range(3)))
CONTRIBUTION = SimpleNamespace(id=ContributionId("l00", 0, "ab" * 8, 1))


def payloads_of(count, kind="gaussian", codec="step1.5", size=SIZE):
    return [encode(codec, draw(kind, size, seed)) for seed in range(count)]


def merged_alike(payloads, sync=SYNC, state=STATE, slices=SLICES, features=FEATURES, has_sketches=False):
    """Compare screening, a live merge, a merge without cached levels, and a recovery."""
    reference = NumpyBackend(slices, sync, has_sketches=has_sketches)
    screenings = [reference.screen(CONTRIBUTION, payload) for payload in payloads]
    expected = merged(reference, sync, state, payloads, features)
    with compiled():
        backend = open_backend(slices, sync, has_sketches=has_sketches)
        assert type(backend) is not NumpyBackend
        found = [backend.screen(CONTRIBUTION, payload) for payload in payloads]
        assert [one._replace(decoded=None) for one in found] == screenings
        cached = [one.decoded or payload for one, payload in zip(found, payloads, strict=True)]
        assert merged(backend, sync, state, cached, features) == expected
        assert merged(backend, sync, state, payloads, features) == expected
        if isinstance(expected, tuple):
            assert merged(backend, sync, state, payloads, features, update=expected[0]) == expected
    return expected


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("rule", ["mean", "rda"])
def test_every_kind_of_delta(kind, rule):
    for state in (STATE, FragmentState(draw("zeros", SIZE))):
        assert isinstance(merged_alike(payloads_of(3, kind), SyncSettings(merge_rule=rule), state), tuple)


@pytest.mark.parametrize("count", [1, 8, 9, 17])
def test_any_number_of_contributions(count):
    assert isinstance(merged_alike(payloads_of(count)), tuple)


@pytest.mark.parametrize("codec", ["step1", "step2", "int8", "fp32"])
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_other_settings_and_rounds_that_mix_codecs(codec, momentum):
    sync = SyncSettings(codec_up=codec, codec_down=codec, outer_momentum=momentum)
    merged_alike([*payloads_of(2), *payloads_of(2, "ties", codec), *payloads_of(1, "flat")], sync)


@pytest.mark.parametrize("rule", ["mean", "rda"])
def test_payloads_with_factors_beside_others(rule):
    payloads = [with_random_factors(Encoded(one, False), SIZE, seed) for seed, one in enumerate(payloads_of(2))]
    assert isinstance(merged_alike([*payloads, *payloads_of(1)], SyncSettings(merge_rule=rule)), tuple)


def test_directions_that_cancel_and_their_sketches():
    delta = draw("gaussian", SIZE)
    merged_alike([encode("step1.5", delta), encode("step1.5", -delta)], has_sketches=True)


def test_a_run_of_the_release_keeps_its_arithmetic():
    slices = slices_of(*[SIZE // 8] * 8)  # enough norms that the order of their sums shows
    assert merged_alike(payloads_of(9), slices=slices, features=()) != merged_alike(payloads_of(9), slices=slices)


@pytest.mark.parametrize("cores", [1, 5])
def test_tensors_that_span_several_tasks(cores, monkeypatch):
    monkeypatch.setattr(parallel, "available_cores", lambda: cores)
    slices = slices_of(3, 5000, 2 * parallel.TASK_VALUES + 11)
    size = slices[-1].stop
    merged_alike(payloads_of(2, size=size), state=FragmentState(*draw("ties", 3 * size).reshape(3, -1)), slices=slices)


def test_whitened_versions_in_reused_memory_have_the_same_bits():
    slices = matrix_slices((300, 70), (9,), (66, 200), (100, 8))
    size, results = slices[-1].stop, []
    record = merge_record_of(2, SYNC).changed(merge_rule=WHITENED, learning_rate=0.6, momentum=0.7)
    pool = VectorPool(lambda: 1 << 30)
    with compiled():
        for backend in (NumpyBackend(slices, SYNC), open_backend(slices, SYNC, pool=pool)):
            state = FragmentState(draw("gaussian", size))
            for kind in ("gaussian", "sparse", "outliers", "zeros"):
                merge = backend.start_merge(record, SYNC)
                merge.add(*payloads_of(2, kind, size=size))
                made = merge.finish(state)
                pool.give_back(state.parameters, state.momentum, state.remainder)
                state = made.state
                results.append((made.update, made.parameters_digest, made.optimizer_digest))
    assert results[:4] == results[4:]


def test_failures_have_the_same_reasons():
    assert merged_alike([*payloads_of(2), payloads_of(1)[0][:-1]]).index == 2
    assert "were expected" in merged_alike(payloads_of(1, size=SIZE - 1)).reason
    huge = payloads_of(2, "huge")
    assert "of the step is" in merged_alike(huge, SyncSettings(outer_learning_rate=1e6))
    assert "represents at most" in merged_alike(huge, SyncSettings(outer_learning_rate=500))
    full = FragmentState(np.where(np.arange(SIZE) > 66_000, np.finfo(np.float32).max, np.float32(0)))
    assert "of the parameters is" in merged_alike(huge, state=full)


def test_a_screened_payload_is_not_decompressed_again(monkeypatch):
    payloads = payloads_of(2)
    expected, peaks = merged_alike(payloads), NumpyBackend(SLICES, SYNC).start_peaks()
    peaks.add(*payloads)
    with compiled():
        backend = open_backend(SLICES, SYNC)
        cached = [backend.screen(CONTRIBUTION, payload).decoded for payload in payloads]
        monkeypatch.delattr("zstandard.ZstdDecompressor")
        assert merged(backend, SYNC, STATE, cached) == expected
        peaks.add(*cached)
    assert peaks.found[:2] == peaks.found[2:]


def test_a_state_of_another_size_never_reaches_a_kernel():
    with compiled(), pytest.raises(ValueError, match="a state of"):
        merged(open_backend(SLICES, SYNC), SYNC, FragmentState(STATE.parameters, STATE.momentum[1:]), payloads_of(1))
