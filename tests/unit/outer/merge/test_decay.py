"""The outer takes the reported weight decay out of its step, and applies it once."""

import numpy as np
import pytest

from isles.outer.merge.backends import open_backend
from isles.outer.merge.decay import Contained, remove_decay
from isles.outer.merge.nesterov import FragmentState, make_version
from isles.outer.merge.numpy_backend import NumpyBackend
from isles.proto.codec import encode
from isles.proto.rules.automatic import WHITENED
from isles.proto.run.decay import pack_decay
from isles.proto.run.record import SyncSettings
from tests.support.kernels import compiled, draw, matrix_slices, merge_record_of

SLICES = matrix_slices((48, 32), (64,), (40, 40))
SIZE = SLICES[-1].stop
EXACT = SyncSettings(codec_down="fp32")
PARAMETERS = 100 * draw("gaussian", SIZE, 100)
SHARES = [1 / 256, 0, 1 / 128]
DECAYED = PARAMETERS * np.repeat(np.float32(SHARES), [one.stop - one.start for one in SLICES])


def record_of(reports, rule=WHITENED, sync=EXACT, factors=None, **fields):
    record = merge_record_of(len(reports), sync)
    inputs = zip(record.ingredients, reports, factors or [{"weight": 1.0, "clip": 1.0}] * len(reports), strict=True)
    inputs = tuple(one.changed(decay=pack_decay(shares), **own) for one, shares, own in inputs)
    return record.changed(
        ingredients=inputs, merge_rule=rule, learning_rate=0.6, momentum=0.7, **{"fraction": 1.0} | fields
    )


def change_of(deltas, record, sync=EXACT):
    return make_version(FragmentState(PARAMETERS), deltas, record, sync, SLICES).state.parameters - PARAMETERS


def distance(first, second):
    return np.linalg.norm(first - second)


@pytest.mark.parametrize("rule", [WHITENED, "rda"])
@pytest.mark.parametrize("fraction", [1.0, 0.25])
@pytest.mark.parametrize("fields", [{}, {"is_by_sites": True}])
def test_weights_without_a_gradient_lose_their_share_once_and_leave_no_momentum(rule, fraction, fields):
    record = record_of([SHARES] * 4, rule, fraction=fraction, **fields)
    state = make_version(FragmentState(PARAMETERS), [DECAYED] * 4, record, EXACT, SLICES).state
    assert distance(state.parameters - PARAMETERS, -fraction * DECAYED) < 1e-3 * np.linalg.norm(DECAYED)
    assert np.linalg.norm(state.momentum) < 1e-3 * np.linalg.norm(DECAYED)


@pytest.mark.parametrize("sync", [EXACT, SyncSettings(codec_down="fp32", bounded_influence=True)])
def test_the_rest_of_the_step_is_about_that_of_deltas_without_decay(sync):
    work = [5 * draw("gaussian", SIZE, seed) for seed in range(4)]
    deltas = [one + DECAYED for one in work]
    wanted = change_of(work, record_of([()] * 4, sync=sync), sync) - DECAYED
    apart, mixed = (change_of(deltas, record_of([shares] * 4, sync=sync), sync) for shares in (SHARES, ()))
    assert distance(apart, wanted) < 0.15 * distance(mixed, wanted)


def test_weights_clips_and_scales_apply_to_the_decay_as_to_the_delta():
    factors = [{"weight": 3.0, "clip": 0.5}, {"weight": 1.0, "clip": 1.0, "scale": 1.5}]
    change = change_of([DECAYED] * 2, record_of([SHARES] * 2, factors=factors))
    assert distance(change, -(0.75 * 0.5 + 0.25 * 1.5) * DECAYED) < 1e-3 * np.linalg.norm(DECAYED)


def test_a_row_keeps_the_few_zeros_of_a_coarse_codec_and_still_gives_up_all_its_decay():
    shape, generator = (4, 4096), np.random.default_rng(1)
    parameters = generator.standard_normal(shape, np.float32)
    before = generator.standard_normal(shape, np.float32) * (generator.random(shape) < [[0.9], [0.7], [0.2], [0]])
    slight = {(0, before.size): Contained(0.1, is_slight=True)}
    after = remove_decay(before.flatten(), parameters.ravel(), slight, matrix_slices(shape))
    after = after.reshape(shape)
    assert np.array_equal(after[:2] == 0, before[:2] == 0)
    assert ((before - after) * parameters).sum(1) / (parameters**2).sum(1) == pytest.approx([0.1] * 4, rel=0.2)


@pytest.mark.parametrize(("share", "keeps_zeros"), [(1e-5, True), (1e-2, False)])
def test_only_a_slight_decay_leaves_the_zeros_out_of_the_step(share, keeps_zeros):
    delta = draw("gaussian", SIZE) * (np.arange(SIZE) % 5 > 0)
    record = record_of([[share] * 3] * 2)
    momentum = make_version(FragmentState(PARAMETERS), [delta] * 2, record, EXACT, SLICES).state.momentum
    assert (np.mean(momentum[delta == 0] == 0) > 0.9) == keeps_zeros


def test_a_learner_without_a_report_is_merged_whole():
    change = change_of([DECAYED] * 2, record_of([SHARES, ()], "rda"))
    assert distance(change, -(0.5 + 0.5 * 0.6 * 1.7) * DECAYED) < 1e-3 * np.linalg.norm(DECAYED)


@pytest.mark.parametrize("rule", [WHITENED, "rda"])
@pytest.mark.parametrize("count", [1, 2, 8])
def test_a_false_report_moves_the_model_less_than_a_false_delta_of_the_usual_norm(rule, count):
    deltas = [draw("gaussian", SIZE, seed) for seed in range(count)]
    honest = change_of(deltas, record_of([()] * count, rule))
    false_report = change_of(deltas, record_of([[1, 1, 1], *[()] * (count - 1)], rule))
    false_delta = change_of([-deltas[0], *deltas[1:]], record_of([()] * count, rule))
    assert 0 < distance(false_report, honest) < distance(false_delta, honest)


def test_directions_that_cancel_and_tensors_of_zeros_stay_small():
    change = change_of([DECAYED, -DECAYED], record_of([[1, 1, 1]] * 2))
    assert np.linalg.norm(change) < 3 * np.linalg.norm(DECAYED)
    zeros = np.zeros(SIZE, np.float32)
    assert not make_version(FragmentState(zeros), [zeros], record_of([SHARES]), EXACT, SLICES).state.parameters.any()


def test_the_bits_of_a_stored_version_never_change():
    whole = np.arange(5 * SIZE, dtype=np.int64) ** 2 * 7919 % 200_003 - 100_001
    parameters, *deltas = (whole / 2**20).astype(np.float32).reshape(5, SIZE)
    deltas = [delta * (abs(deltas[0]) > 0.03) for delta in deltas]
    sync, reports = SyncSettings(), [SHARES, [1, 0.5, 0], (), SHARES]
    record = record_of(reports, sync=sync, fraction=0.7)
    version = make_version(FragmentState(4 * parameters), deltas, record, sync, SLICES)
    assert (version.parameters_digest[:16], version.optimizer_digest[:16]) == ("e5d35959879b78c5", "0163e6e0031b55d0")


@pytest.mark.long
@pytest.mark.parametrize("rule", [WHITENED, "rda"])
@pytest.mark.parametrize("count", [2, 9])
def test_both_backends_and_a_recovery_give_the_same_bits(rule, count):
    slices, sync = matrix_slices((600, 520), (64,), (40, 40)), SyncSettings()
    size = slices[-1].stop
    state = FragmentState(*(draw("gaussian", size, 100 + part) for part in range(3)))
    payloads = [encode("step1.5", draw("gaussian", size, seed) / 4) for seed in range(count)]

    def merged(backend, reports, update=None):
        merge = backend.start_merge(record_of(reports, rule, sync, fraction=0.7), sync)
        merge.add(*payloads)
        version = merge.finish(state, update)
        return version.update, version.parameters_digest, version.optimizer_digest

    reports = [[0.0001 * number, 0, 0.9] for number in range(count)]
    expected = merged(NumpyBackend(slices, sync), reports)
    assert expected != merged(NumpyBackend(slices, sync), [()] * count)
    with compiled():
        backend = open_backend(slices, sync)
        assert type(backend) is not NumpyBackend
        assert merged(backend, reports) == merged(backend, reports, expected[0]) == expected
