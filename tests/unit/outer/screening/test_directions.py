"""Tests for sketch accuracy and the detection of opposed deltas."""

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.outer.screening.directions import PEERS_MIN, SKETCH_VALUES, find_opposed
from isles.outer.screening.sketch import CHUNK_VALUES, sketch

Vector = npt.NDArray[np.float32]

LIMIT = 0.25
ROWS_AT_ONCE = CHUNK_VALUES // SKETCH_VALUES
LONG = 3 * ROWS_AT_ONCE * SKETCH_VALUES + 77
SIZES = [1, 40, SKETCH_VALUES, SKETCH_VALUES + 1, ROWS_AT_ONCE * SKETCH_VALUES, LONG]


def noise(seed: int, size: int) -> Vector:
    return np.random.default_rng(seed).standard_normal(size).astype(np.float32)


def cosine(first: bytes, second: bytes) -> float:
    return float(np.dot(np.frombuffer(first, "<f4").astype(float), np.frombuffer(second, "<f4").astype(float)))


def learners(num: int, size: int, agreement: float) -> dict[str, Vector]:
    """Draw deltas whose pairwise cosine is about `agreement`."""
    common = noise(0, size)
    return {
        f"h{number}": np.float32(agreement**0.5) * common + np.float32((1 - agreement) ** 0.5) * noise(number + 1, size)
        for number in range(num)
    }


def opposed(deltas: dict[str, Vector], limit: float = LIMIT) -> set[str]:
    return set(find_opposed({name: sketch(delta) for name, delta in deltas.items()}, limit))


@pytest.mark.parametrize("size", SIZES)
def test_a_sketch_is_short_and_preserves_angles(size: int) -> None:
    one, other = noise(1, size), noise(2, size)
    sketches = [sketch(vector) for vector in (one, other, -one, one * np.float32(1e-30), one + other)]
    assert all(len(found) == 4 * min(size, SKETCH_VALUES) for found in sketches)
    assert cosine(sketches[0], sketches[2]) == pytest.approx(-1, abs=1e-5)
    assert cosine(sketches[0], sketches[3]) == pytest.approx(1, abs=1e-5)
    exact = float(one @ (one + other) / np.linalg.norm(one) / np.linalg.norm(one + other))
    assert cosine(sketches[0], sketches[4]) == pytest.approx(exact, abs=4 / SKETCH_VALUES**0.5)


@pytest.mark.parametrize("period", [8, 64, 509, 512, 768, 4096])
def test_a_sketch_preserves_angles_of_periodic_values(period: int) -> None:
    rows = -(-LONG // period)
    one, other = (np.tile(noise(seed, period), rows)[:LONG] * noise(seed + 10, LONG) for seed in (1, 2))
    assert abs(cosine(sketch(one), sketch(other))) < 6 / SKETCH_VALUES**0.5


def test_a_zero_vector_has_an_empty_sketch() -> None:
    assert sketch(np.zeros(LONG, np.float32)) == sketch(np.zeros(3, np.float32)) == b""
    assert sketch(np.full(LONG, 3e38, np.float32) * np.float32(-1)) in (b"", sketch(np.full(LONG, -3e38, np.float32)))


@pytest.mark.long
@given(st.integers(PEERS_MIN, 9), st.floats(0.0, 1.0), st.integers(0, 8))
def test_slightly_correlated_deltas_are_not_opposed(num: int, agreement: float, seed: int) -> None:
    deltas = {name: delta * np.float32(seed + 1) for name, delta in learners(num, 5000, agreement).items()}
    assert opposed(deltas) == set()


@pytest.mark.parametrize("agreement", [0.1, 0.3, 0.9])
@pytest.mark.parametrize("num", [3, 4, 7])
def test_an_opposed_delta_is_detected_at_any_norm(num: int, agreement: float) -> None:
    deltas = learners(num + 1, LONG, agreement)
    deltas["h0"] = deltas["h0"] * np.float32(-1e6)
    expected = {"h0"} if num * agreement > 1 or agreement >= 0.3 else set()
    assert opposed(deltas) >= expected
    assert opposed(deltas) <= {"h0"}


def test_noise_is_not_opposition() -> None:
    deltas = learners(7, LONG, 0.3) | {"random": noise(99, LONG)}
    assert opposed(deltas) == set()


@pytest.mark.parametrize("num", range(PEERS_MIN))
def test_too_few_peers_give_no_detection(num: int) -> None:
    deltas = learners(num, LONG, 0.9)
    if deltas:
        deltas["h0"] = -deltas["h0"]
    assert opposed(deltas) == set()


@given(st.lists(st.integers(0, 10**6), min_size=PEERS_MIN, max_size=12, unique=True), st.integers(1, 60))
def test_chance_in_small_fragments_is_not_opposition(seeds: list[int], size: int) -> None:
    deltas = {str(seed): noise(seed, size) for seed in seeds}
    assert len(opposed(deltas)) <= 1


def test_a_limit_of_one_disables_the_check() -> None:
    deltas = learners(7, LONG, 0.9)
    deltas["h0"] = -deltas["h0"]
    assert opposed(deltas, limit=1.0) == set()
