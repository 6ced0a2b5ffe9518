"""Step codec levels and scales, including non-Gaussian input."""

import math
import struct
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.proto import codec
from isles.proto.codec.frame import unpack
from isles.proto.codec.registry import RUN_LEVELS, STEP_BLOCK_VALUES, StepCodec, codec_named, step_codec
from isles.proto.codec.rle import RunWriter, read_runs
from isles.proto.codec.scales import read_step_scales

Vector = npt.NDArray[np.float32]

PACKED = (50, 75, 100, 119, 120, 150, 159)
SPARSE = (160, 200, 225, 250)
HUNDREDTHS = (*PACKED, *SPARSE)
RATE_OVER_ENTROPY_MAX = 1.04
SIZES = [1, 2, 959, 960, 961, 64 * STEP_BLOCK_VALUES, 70_000]


def gaussian(size: int, seed: int = 0, scale: float = 1e-3) -> Vector:
    return (np.random.default_rng(seed).standard_normal(size) * scale).astype(np.float32)


class Decoded(NamedTuple):
    """Decoded values, and the scale of each block of their payload."""

    values: Vector
    scales: Vector


def decoded(name: str, values: Vector) -> Decoded:
    payload = codec.encode(name, values)
    one = codec_named(name)
    assert isinstance(one, StepCodec)
    scales = read_step_scales(one, *unpack(payload, num_values=values.size))
    return Decoded(codec.decode(payload, num_values=values.size), scales)


def levels_of(one: Decoded) -> npt.NDArray[np.int64]:
    units = np.where(one.scales > 0, one.scales, np.inf)
    return np.rint(one.values / np.repeat(units, STEP_BLOCK_VALUES)[: one.values.size]).astype(np.int64)


def entropy_bits(levels: npt.NDArray[np.int64]) -> float:
    relative_energies = np.unique(levels, return_counts=True)[1] / levels.size
    return float(-(relative_energies * np.log2(relative_energies)).sum())


@pytest.mark.parametrize("hundredths", HUNDREDTHS)
def test_gaussian_payloads_are_close_to_their_entropy(hundredths: int) -> None:
    values = gaussian(1 << 20)
    payload = codec.encode(step_codec(hundredths).name, values)
    levels = levels_of(decoded(step_codec(hundredths).name, values))
    assert len(payload) * 8 / values.size <= RATE_OVER_ENTROPY_MAX * entropy_bits(levels)


@pytest.mark.parametrize("hundredths", PACKED)
def test_the_step_is_a_multiple_of_the_block_deviation(hundredths: int) -> None:
    values = gaussian(8 * STEP_BLOCK_VALUES) * np.repeat(np.logspace(0, 7, 8, dtype=np.float32), STEP_BLOCK_VALUES)
    scales = decoded(step_codec(hundredths).name, values).scales
    deviations = np.sqrt(np.square(values.reshape(8, -1), dtype=np.float64).mean(axis=1))
    assert scales == pytest.approx(deviations * hundredths / 100, rel=1 / 31)


@pytest.mark.parametrize("hundredths", PACKED)
def test_a_value_gets_its_level_by_the_rule(hundredths: int) -> None:
    one = step_codec(hundredths)
    values = gaussian(50_000)
    found = decoded(one.name, values)
    ratios = values / np.repeat(found.scales, STEP_BLOCK_VALUES)[: values.size].astype(np.float64)
    wanted = np.sign(ratios) * np.minimum(np.trunc(np.abs(ratios) + one.lift), one.level_max)
    is_near = np.abs(np.abs(ratios) + one.lift - np.rint(np.abs(ratios) + one.lift)) < 1e-5
    assert (levels_of(found) == wanted)[~is_near].all()
    assert is_near.mean() < 0.001


DISTRIBUTIONS: dict[str, Callable[[np.random.Generator, int], npt.NDArray[np.float64]]] = {
    "Gaussian": lambda random, size: random.standard_normal(size),
    "flat": lambda random, size: random.uniform(-1, 1, size),
    "a clipped residual": lambda random, size: np.clip(random.standard_normal(size), -0.9, 0.9),
}


@pytest.mark.parametrize("name", DISTRIBUTIONS)
@pytest.mark.parametrize("hundredths", SPARSE)
def test_a_sparse_codec_sends_a_fixed_fraction_of_any_distribution(hundredths: int, name: str) -> None:
    one = step_codec(hundredths)
    values = DISTRIBUTIONS[name](np.random.default_rng(5), 200 * STEP_BLOCK_VALUES).astype(np.float32)
    found = decoded(one.name, values).values
    is_sent = found != 0
    clipped = np.mean(np.abs(values) == np.abs(values).max())
    assert is_sent.mean() == pytest.approx(max(one.nonzero_fraction, clipped), rel=0.15)
    assert np.abs(values[is_sent]).mean() > 1.3 * np.abs(values[~is_sent]).mean()
    assert np.square(values - found).sum() < np.square(values).sum()


@pytest.mark.parametrize("hundredths", SPARSE)
def test_a_sent_value_rounds_to_one_or_two_scales(hundredths: int) -> None:
    values = np.random.default_rng(6).standard_t(3, 50_000).astype(np.float32)
    found = decoded(step_codec(hundredths).name, values)
    levels = levels_of(found)
    ratios = np.abs(values) / np.repeat(found.scales, STEP_BLOCK_VALUES)[: values.size]
    assert (np.sign(levels) == np.sign(values))[levels != 0].all()
    assert ratios[np.abs(levels) == 1].min() >= 0.5
    assert ratios[np.abs(levels) == 1].max() < 1.5 <= ratios[np.abs(levels) == 2].min()


def test_the_dead_zone_grows_with_the_step() -> None:
    lifts = [step_codec(hundredths).lift for hundredths in range(50, 251)]
    assert lifts == sorted(lifts, reverse=True)
    assert lifts[0] == pytest.approx(0.45)
    assert lifts[-1] == pytest.approx(0.25)


@pytest.mark.parametrize("hundredths", HUNDREDTHS)
def test_a_negligible_block_encodes_like_zeros(hundredths: int) -> None:
    name, values = step_codec(hundredths).name, gaussian(10 * STEP_BLOCK_VALUES, 4)
    tiny, zero = values.copy(), values.copy()
    tiny[3 * STEP_BLOCK_VALUES :] *= np.float32(1e-12)
    zero[3 * STEP_BLOCK_VALUES :] = 0
    assert codec.encode(name, tiny) == codec.encode(name, zero)


@pytest.mark.parametrize("hundredths", HUNDREDTHS)
@pytest.mark.parametrize("size", [1, 2, 100, 960, 3000])
def test_equal_magnitudes_are_all_sent(hundredths: int, size: int) -> None:
    values = np.where(np.arange(size) % 3 == 0, -0.5, 0.5).astype(np.float32)
    found = decoded(step_codec(hundredths).name, values).values
    assert np.abs(found - values).max() <= 0.5 * 0.5
    assert (np.sign(found) == np.sign(values)).all()


@pytest.mark.parametrize("hundredths", HUNDREDTHS)
@pytest.mark.parametrize("height", [30.0, 1e3, 1e6])
def test_an_outlier_is_at_least_half_sent_and_the_rest_follows(hundredths: int, height: float) -> None:
    name = step_codec(hundredths).name
    residual = gaussian(2 * STEP_BLOCK_VALUES, scale=1.0)
    residual[100] = height
    before = np.abs(residual)
    assert decoded(name, residual).values[100] >= height / 2.1
    for _ in range(40):
        residual = residual - decoded(name, residual).values
    assert np.abs(residual).max() < 0.05 * before.max()
    assert np.sqrt(np.mean(np.square(residual))) < 0.5


@pytest.mark.parametrize("hundredths", HUNDREDTHS)
def test_a_residual_without_new_work_converges_to_zero(hundredths: int) -> None:
    name = step_codec(hundredths).name
    residual = gaussian(1500, scale=1.0)
    first = float(np.linalg.norm(residual))
    for _ in range(60):
        residual = residual - decoded(name, residual).values
    assert float(np.linalg.norm(residual)) < 1e-3 * first


@pytest.mark.parametrize("magnitude", [1e-36, 1e-30, 1e-20, 1e-9, 1.0, 1e9, 1e25, 1e36])
@pytest.mark.parametrize("hundredths", [50, 150, 250])
def test_precision_does_not_depend_on_the_size_of_the_delta(hundredths: int, magnitude: float) -> None:
    unit = gaussian(3000, scale=1.0)
    values = (unit * magnitude).astype(np.float32)
    found = decoded(step_codec(hundredths).name, values).values.astype(np.float64) / magnitude
    expected = decoded(step_codec(hundredths).name, unit).values
    assert math.sqrt(np.mean((found - unit) ** 2)) == pytest.approx(
        math.sqrt(np.mean((expected - unit) ** 2)), rel=0.05
    )


@pytest.mark.parametrize("hundredths", [100, 150, 250])
def test_a_block_too_small_beside_another_is_sent_as_zeros(hundredths: int) -> None:
    values = gaussian(4 * STEP_BLOCK_VALUES, scale=1.0)
    values[STEP_BLOCK_VALUES : 2 * STEP_BLOCK_VALUES] *= np.float32(2.0**-40)
    found = decoded(step_codec(hundredths).name, values)
    assert (found.scales > 0).tolist() == [True, False, True, True]
    assert not found.values[STEP_BLOCK_VALUES : 2 * STEP_BLOCK_VALUES].any()


@pytest.mark.parametrize("size", [100, 300, STEP_BLOCK_VALUES + 300])
def test_padding_does_not_raise_the_sent_fraction(size: int) -> None:
    one = codec_named("step2")
    assert isinstance(one, StepCodec)
    relative_energies = [np.count_nonzero(decoded("step2", gaussian(size, seed)).values) / size for seed in range(200)]
    assert one.nonzero_fraction / 2 < np.mean(relative_energies) < one.nonzero_fraction * 1.25


def test_padding_does_not_shrink_the_last_step() -> None:
    values = gaussian(STEP_BLOCK_VALUES + 100, scale=1.0)
    scales = decoded("step1.5", values).scales
    assert scales[1] == pytest.approx(1.5 * np.sqrt(np.mean(np.square(values[STEP_BLOCK_VALUES:]))), rel=1 / 31)


def levels_in(chunk: npt.NDArray[np.int8]) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.uint8]]:
    places = np.flatnonzero(chunk)
    return places, np.array([RUN_LEVELS.index(level) for level in chunk[places]], np.uint8)


@given(
    chunks=st.lists(
        st.lists(st.sampled_from([0, 0, 0, 0, 0, 0, -2, -1, 1, 2]), min_size=1, max_size=300).map(
            lambda levels: np.array(levels, np.int8)
        ),
        min_size=1,
        max_size=5,
    ),
    zeros=st.integers(0, 400),
)
def test_run_length_coding_round_trips(chunks: list[npt.NDArray[np.int8]], zeros: int) -> None:
    chunks = [chunks[0], np.zeros(zeros + 1, np.int8), *chunks[1:]]
    writer = RunWriter()
    runs = np.concatenate([writer.write(*levels_in(chunk), chunk.size) for chunk in chunks])
    levels = np.concatenate(chunks)
    out = np.full(levels.size, 7, np.float32)
    read_runs(runs, np.ones(StepCodec(200).num_blocks(levels.size), np.float32), out=out)
    assert out.tolist() == levels.tolist()


def test_the_parameter_of_a_payload_is_a_hundred_times_the_step() -> None:
    payload = codec.encode("step1.25", gaussian(10))
    assert struct.unpack_from("<H", payload, 8) == (125,)
    assert codec.inspect(payload).codec == "step1.25"
