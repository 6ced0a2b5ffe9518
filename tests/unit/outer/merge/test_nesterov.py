"""Tests for the outer step, against a float64 reference and PyTorch."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.outer.merge.nesterov import (
    FragmentState,
    NewVersion,
    finish_version,
    make_version,
    optimizer_digest,
    parameters_digest,
)
from isles.outer.merge.rules import CHUNK_VALUES
from isles.proto.codec import decode
from isles.proto.errors import NonFiniteError, RangeError
from isles.proto.messages import MergeInput, MergeRecord
from isles.proto.run.features import HALF_RESIDUAL
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import TensorSlice
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.digests import digest_of

Vector = npt.NDArray[np.float32]
EXACT = SyncSettings(codec_up="fp32", codec_down="fp32", merge_rule="mean", outer_learning_rate=0.7, outer_momentum=0.9)


def record_of(weights: Sequence[float], fraction: float = 1.0, sync: SyncSettings = EXACT) -> MergeRecord:
    inputs = tuple(
        MergeInput(
            id=ContributionId(f"l{index:02}", 0, "ab" * 8, 1),
            digest="0" * 64,
            base_version=0,
            tokens=1,
            steps=1,
            weight=weight,
        )
        for index, weight in enumerate(weights)
    )
    rule, digest = sync.merge_rule, sync.digest
    return MergeRecord(ingredients=inputs, fraction=fraction, merge_rule=rule, settings_digest=digest)


def random_vector(seed: int, num_values: int = 1000, scale: float = 1.0) -> Vector:
    return (np.random.default_rng(seed).standard_normal(num_values) * scale).astype(np.float32)


def slices_of(num_values: int) -> tuple[TensorSlice, ...]:
    return (TensorSlice("only", 0, num_values, (num_values,)),)


def next_version(state: FragmentState, deltas: Sequence[Vector], record: MergeRecord, sync: SyncSettings) -> NewVersion:
    return make_version(state, deltas, record, sync, slices_of(state.parameters.size))


def reference(state: FragmentState, deltas: list[Vector], record: MergeRecord, sync: SyncSettings) -> tuple[Any, Any]:
    """Compute parameters plus downlink residual, and the momentum, in float64 from the formulas."""
    wide = [delta.astype(np.float64) for delta in deltas]
    weights = [merge_input.weight for merge_input in record.ingredients]
    weights = weights if sum(weights) > 0 else [1.0] * len(weights)
    f, mu = record.fraction, sync.outer_momentum
    lr = sync.outer_learning_rate if record.learning_rate is None else record.learning_rate
    merged = sum(w * i.clip * d for w, i, d in zip(weights, record.ingredients, wide, strict=True)) / sum(weights)
    zeros = np.zeros(state.parameters.size)
    old = zeros if state.momentum is None else state.momentum.astype(np.float64)
    left = zeros if state.remainder is None else state.remainder.astype(np.float64)
    momentum = mu**f * old + f * merged
    step = lr * f * (merged + mu * momentum)
    return state.parameters.astype(np.float64) + left - step, momentum


def assert_like_reference(new: NewVersion, wanted: tuple[Any, Any], *, tolerance: float) -> None:
    assert new.state.remainder is not None
    assert new.state.momentum is not None
    exact = new.state.parameters.astype(np.float64) + new.state.remainder.astype(np.float64)
    np.testing.assert_allclose(exact, wanted[0], rtol=0, atol=tolerance)
    np.testing.assert_allclose(new.state.momentum, wanted[1], rtol=0, atol=tolerance)


# ---------------------------------------------------------------------------------------------------------- outer step


@given(
    seed=st.integers(0, 2**32),
    weights=st.lists(st.just(0.0) | st.floats(1e-3, 1e12), min_size=1, max_size=5),
    fraction=st.floats(0.01, 1.0),
    momentum=st.sampled_from([0.0, 0.5, 0.9, 0.99]),
    rate=st.none() | st.floats(0, 1),
)
def test_a_version_matches_the_reference(
    seed: int, weights: list[float], fraction: float, momentum: float, rate: float | None
) -> None:
    sync = EXACT.model_copy(update={"outer_momentum": momentum})
    record = record_of(weights, fraction, sync).model_copy(update={"learning_rate": rate})
    deltas = [random_vector(seed + index, 50) for index in range(len(weights))]
    state = FragmentState(
        random_vector(seed + 10, 50), random_vector(seed + 11, 50), random_vector(seed + 12, 50, 1e-3)
    )
    new = next_version(state, deltas, record, sync)
    wanted = reference(state, deltas, record, sync)
    assert new.state.remainder is not None
    exact = new.state.parameters.astype(np.float64) + new.state.remainder
    np.testing.assert_allclose(exact, wanted[0], rtol=0, atol=1e-5)
    if momentum:
        np.testing.assert_allclose(new.state.momentum, wanted[1], rtol=0, atol=1e-5)
    else:
        assert new.state.momentum is None


@pytest.mark.parametrize("codec_down", ["fp32", "bf16", "int8", "int4"])
def test_quantisation_error_stays_in_the_residual(codec_down: str) -> None:
    sync = EXACT.model_copy(update={"codec_down": codec_down})
    state, wanted_state = FragmentState(random_vector(1)), FragmentState(random_vector(1))
    for turn in range(5):
        deltas = [random_vector(100 + turn, scale=1e-2), random_vector(200 + turn, scale=1e-2)]
        record = record_of([1.0, 2.0], 0.5, sync)
        wanted = reference(wanted_state, deltas, record, sync)
        new = next_version(state, deltas, record, sync)
        assert_like_reference(new, wanted, tolerance=1e-6)
        state, wanted_state = new.state, FragmentState(wanted[0], wanted[1])


def test_adding_the_update_reproduces_the_parameters_exactly() -> None:
    sync = EXACT.model_copy(update={"codec_down": "int4"})
    state = FragmentState(random_vector(1))
    new = next_version(state, [random_vector(2, scale=1e-2)], record_of([1.0], sync=sync), sync)
    learners = state.parameters + decode(new.update, num_values=1000)
    assert learners.tobytes() == new.state.parameters.tobytes()
    assert new.parameters_digest == digest_of(learners.astype("<f4").tobytes())


@pytest.mark.long
def test_steps_too_small_for_the_parameters_precision_are_not_lost() -> None:
    sync = EXACT.model_copy(update={"outer_learning_rate": 1.0, "outer_momentum": 0.0})
    state = FragmentState(np.full(4, 1.0, np.float32))
    delta = np.full(4, 1e-9, np.float32)
    for _ in range(1000):
        state = next_version(state, [delta], record_of([1.0], sync=sync), sync).state
    assert state.remainder is not None
    np.testing.assert_allclose(1.0 - state.parameters.astype(np.float64) - state.remainder, 1e-6, rtol=1e-3)


@pytest.mark.slow  # loads torch
def test_a_full_step_matches_torch_nesterov() -> None:
    torch = pytest.importorskip("torch")
    parameter = torch.nn.Parameter(torch.from_numpy(random_vector(1)))
    optimizer = torch.optim.SGD([parameter], lr=0.7, momentum=0.9, nesterov=True)
    state = FragmentState(random_vector(1))
    for turn in range(6):
        delta = random_vector(50 + turn, scale=0.1)
        parameter.grad = torch.from_numpy(delta)
        optimizer.step()
        state = next_version(state, [delta], record_of([1.0]), EXACT).state
    np.testing.assert_allclose(state.parameters, parameter.detach().numpy(), rtol=0, atol=1e-5)


def test_full_and_partial_rounds_move_the_model_alike() -> None:
    delta = random_vector(3, scale=0.1)
    whole = parts = FragmentState(random_vector(1))
    for _ in range(20):
        whole = next_version(whole, [delta], record_of([1.0]), EXACT).state
        for _ in range(8):
            parts = next_version(parts, [delta], record_of([1.0], 1 / 8), EXACT).state
    moved_whole = np.linalg.norm(whole.parameters - random_vector(1))
    moved_parts = np.linalg.norm(parts.parameters - random_vector(1))
    assert 0.9 < moved_parts / moved_whole < 1.1


def test_the_recorded_rate_overrides_the_setting() -> None:
    state, delta = FragmentState(random_vector(1)), random_vector(2)
    halved = record_of([1.0]).model_copy(update={"learning_rate": EXACT.outer_learning_rate / 2})
    whole, half = next_version(state, [delta], record_of([1.0]), EXACT), next_version(state, [delta], halved, EXACT)
    moved = (half.state.parameters - state.parameters, whole.state.parameters - state.parameters)
    np.testing.assert_allclose(moved[0], moved[1] / 2, rtol=1e-3, atol=1e-6)


def test_buffers_are_merged_exactly_without_momentum() -> None:
    sync = SyncSettings()
    slices = (TensorSlice("mean", 0, 4, (4,), "buffer_average"), TensorSlice("count", 4, 5, (), "buffer_maximum"))
    state = FragmentState(np.array([1.0, 2.0, 3.0, 4.0, 100.0], np.float32))
    deltas = [np.array([-1.0, 0.0, 1.0, 2.0, -7.0], np.float32), np.array([-3.0, 0.0, 3.0, 2.0, -9.0], np.float32)]
    record = record_of([1.0, 1.0], sync=sync).model_copy(update={"learning_rate": 1.0})
    new = make_version(state, deltas, record, sync, slices)
    assert new.state.parameters.tolist() == [3.0, 2.0, 1.0, 2.0, 109.0]
    assert new.state.momentum is None
    assert decode(new.update, num_values=5).tolist() == [2.0, 0.0, -2.0, -2.0, 9.0]


def test_the_chunk_size_does_not_affect_a_version(monkeypatch: pytest.MonkeyPatch) -> None:
    sync = EXACT.model_copy(update={"codec_down": "int4"})
    state = FragmentState(random_vector(1), random_vector(2), random_vector(3, scale=1e-3))
    before = [vector.tobytes() for vector in vars(state).values()]
    deltas = [random_vector(4, scale=0.01), random_vector(5, scale=0.01)]
    whole = next_version(state, deltas, record_of([1.0, 2.0], 0.5, sync), sync)
    for name in ("merge.rules", "merge.nesterov"):
        monkeypatch.setattr(f"isles.outer.{name}.CHUNK_VALUES", 17)
    pieces = next_version(state, deltas, record_of([1.0, 2.0], 0.5, sync), sync)
    assert pieces.update == whole.update
    assert (pieces.parameters_digest, pieces.optimizer_digest) == (whole.parameters_digest, whole.optimizer_digest)
    assert [vector.tobytes() for vector in vars(state).values()] == before


@pytest.mark.parametrize("num_buffers", [1, 2, 3])
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_reused_buffers_give_the_same_version(num_buffers: int, momentum: float) -> None:
    sync = EXACT.model_copy(update={"codec_down": "int4", "outer_momentum": momentum})
    state = FragmentState(random_vector(1), random_vector(2) if momentum else None, random_vector(3, scale=1e-3))
    record, gradient, slices = record_of([1.0], 0.5, sync), random_vector(4, scale=0.01), slices_of(1000)
    fresh = finish_version(state, gradient.copy(), record, sync, slices)
    buffers = [np.full(1000, np.nan, np.float32) for _ in range(num_buffers)]
    reused = finish_version(state, gradient.copy(), record, sync, slices, buffers)
    assert reused.update == fresh.update
    assert (reused.parameters_digest, reused.optimizer_digest) == (fresh.parameters_digest, fresh.optimizer_digest)
    made = [vector for vector in vars(reused.state).values() if vector is not None]
    used = [buffer for buffer in buffers if any(np.shares_memory(buffer, vector) for vector in made)]
    assert len(used) == min(num_buffers, 2 if momentum else 1) or not momentum
    assert all(not np.shares_memory(one, other) for one in made for other in made if one is not other)


# --------------------------------------------------------------------------------------------------------------- errors


@pytest.mark.parametrize("value", [3e38, -3e38])
def test_a_step_that_is_not_finite_makes_no_version(value: float) -> None:
    state = FragmentState(np.zeros(4, np.float32), np.full(4, value, np.float32))
    with pytest.raises(NonFiniteError, match="not finite"):
        next_version(state, [np.full(4, value, np.float32)], record_of([1.0]), EXACT)


@pytest.mark.parametrize(
    ("corrupted", "what"),
    [("delta", "merged delta"), ("momentum", "momentum"), ("remainder", "step"), ("parameters", "parameters")],
)
def test_a_non_finite_step_names_the_vector_and_index(corrupted: str, what: str) -> None:
    place = CHUNK_VALUES + 2
    vectors = {
        name: np.zeros(CHUNK_VALUES + 3, np.float32) for name in ("delta", "momentum", "remainder", "parameters")
    }
    vectors[corrupted][place] = np.inf
    delta = vectors.pop("delta")
    with pytest.raises(NonFiniteError, match=f"value {place} of the {what} is (inf|nan)"):
        next_version(FragmentState(**vectors), [delta], record_of([1.0]), EXACT)


def test_an_update_beyond_its_codec_makes_no_version() -> None:
    sync = EXACT.model_copy(update={"codec_down": "int4", "outer_momentum": 0.0})
    with pytest.raises(RangeError):
        next_version(
            FragmentState(np.zeros(4, np.float32)), [np.full(4, 3e38, np.float32)], record_of([1.0], sync=sync), sync
        )


# ------------------------------------------------------------------------------------------------------------- digests


def test_the_optimizer_digest_covers_momentum_and_residual() -> None:
    parameters, momentum, remainder = random_vector(1), random_vector(2), random_vector(3)
    both = optimizer_digest(FragmentState(parameters, momentum, remainder))
    assert both == digest_of(momentum.astype("<f4").tobytes() + remainder.astype("<f4").tobytes())
    assert optimizer_digest(FragmentState(parameters)) == digest_of(b"")


@pytest.mark.parametrize("merge_rule", ["mean", "rda"])
def test_the_order_of_contributions_changes_the_digest(merge_rule: str) -> None:
    sync = SyncSettings(codec_up="int4", codec_down="int4", merge_rule=merge_rule)
    state = FragmentState(random_vector(1), random_vector(2, scale=0.1), random_vector(3, scale=1e-3))
    deltas = [random_vector(10 + index, scale=0.01) for index in range(3)]
    record = record_of([5.0, 7.0, 11.0], 0.6, sync)
    made, again, other = (next_version(state, order, record, sync) for order in (deltas, deltas, deltas[::-1]))
    assert made.parameters_digest == again.parameters_digest == parameters_digest(made.state.parameters)
    assert made.parameters_digest != other.parameters_digest


@pytest.mark.parametrize(
    ("rule", "fraction", "is_new", "share"),
    [
        ("whitened", 1.0, True, 0.5),
        ("whitened", 0.25, True, 0.875),
        ("whitened", 1.0, False, 1),
        ("rda", 1.0, True, 1),
        ("mean", 1.0, True, 1),
    ],
)
def test_only_a_whitened_version_of_a_new_run_drops_half_of_the_residual(rule, fraction, is_new, share):
    zeros, residual = np.zeros(1000, np.float32), random_vector(0)
    record = record_of([1], fraction).changed(merge_rule=rule, features=(HALF_RESIDUAL,) * is_new)
    state = next_version(FragmentState(zeros, None, residual), [zeros.copy()], record, EXACT).state
    assert np.array_equal(state.parameters, share * random_vector(0))
    assert not state.remainder.any()
    assert np.array_equal(residual, random_vector(0))  # a failed commit reuses the old state
