"""Conversion between model tensors and flat vectors."""

import math

import pytest
import torch
from torch import nn

from isles.proto.errors import ManifestError
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import ApplyRule
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe


class Odd(nn.Module):
    """Tied, frozen, non-contiguous and scalar parameters, an empty one, and buffers."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(5, 3)
        self.head = nn.Linear(3, 5, bias=False)
        self.head.weight = self.embedding.weight
        self.frozen = nn.Parameter(torch.ones(2), requires_grad=False)
        self.turned = nn.Parameter(torch.arange(6.0).reshape(2, 3).t())
        self.scale = nn.Parameter(torch.tensor(2.0))
        self.empty = nn.Parameter(torch.empty(0))
        self.norm = nn.BatchNorm1d(3)


def make_flat(model: nn.Module, num_fragments: int = 2) -> tuple[FlatModel, Manifest]:
    tensors = describe(model, roles={"count": "buffer_maximum"})
    manifest = Manifest.build(tensors.specs, tensors.aliases, num_fragments)
    return FlatModel(tensors, manifest), manifest


def test_every_trainable_value_is_in_exactly_one_fragment() -> None:
    model = Odd()
    flat, manifest = make_flat(model)
    trainable = {id(one): one for one in model.parameters() if one.requires_grad}
    assert sum(flat.num_values[:2]) == sum(one.numel() for one in trainable.values())
    assert flat.num_values[2:] == (3 + 3 + 1,)
    assert manifest.aliases == {"head.weight": "embedding.weight"}
    roles = {spec.name: spec.role for spec in manifest.tensors}
    assert roles["frozen"] == "frozen"
    assert (roles["norm.running_mean"], roles["norm.num_batches_tracked"]) == ("buffer_average", "buffer_maximum")


def test_gathered_values_are_the_flattened_tensors_in_manifest_order() -> None:
    model = Odd()
    flat, manifest = make_flat(model)
    named = {**dict(model.named_parameters()), **dict(model.named_buffers())}
    for fragment in manifest.fragments:
        expected = torch.cat([named[name].detach().reshape(-1) for name in fragment.tensor_names])
        assert torch.equal(flat.gather(fragment.fragment_id), expected)


def test_scatter_round_trips_and_keeps_the_layout() -> None:
    model = Odd()
    flat, _ = make_flat(model)
    for fragment, count in enumerate(flat.num_values):
        values = torch.arange(count, dtype=torch.float32) + 100 * fragment
        flat.scatter(fragment, values)
        assert torch.equal(flat.gather(fragment), values)
        add(flat, fragment, values)
        assert torch.equal(flat.gather(fragment), 2 * values)
    assert model.turned.stride() == (1, 3)
    assert model.head.weight is model.embedding.weight
    assert torch.equal(model.frozen, torch.ones(2))


def test_gather_fills_a_given_buffer() -> None:
    flat, _ = make_flat(Odd())
    buffer = torch.empty(flat.num_values[0])
    assert flat.gather(0, buffer) is buffer


def add(flat: FlatModel, fragment: int, values: torch.Tensor) -> None:
    flat.subtract(fragment, -values)


LOW_PRECISION = [torch.bfloat16, torch.float16]
"""Dtypes with less precision than float32."""


@pytest.mark.parametrize("dtype", [*LOW_PRECISION, torch.float32, torch.float64])
def test_scatter_and_add_are_gathered_exactly(dtype: torch.dtype) -> None:
    model = nn.Linear(8, 8, bias=False).to(dtype)
    flat, _ = make_flat(model, 1)
    values, increment = torch.randn(64), 1e-3 * torch.randn(64)
    flat.scatter(0, values)
    assert torch.equal(flat.gather(0), values)
    add(flat, 0, increment)
    assert torch.equal(flat.gather(0), values + increment) or dtype == torch.float64
    assert torch.allclose(flat.gather(0), values + increment, rtol=0, atol=1e-7)
    assert torch.equal(model.weight.flatten(), (values + increment).to(dtype)) or dtype == torch.float64


@pytest.mark.long
@pytest.mark.parametrize("dtype", LOW_PRECISION)
def test_tiny_updates_accumulate_in_low_precision(dtype: torch.dtype) -> None:
    model = nn.Linear(4, 4, bias=False).to(dtype)
    flat, _ = make_flat(model, 1)
    flat.scatter(0, torch.ones(16))
    tiny = torch.full((16,), 2.0**-14)
    assert torch.equal((torch.ones(16, dtype=dtype) + tiny.to(dtype)).float(), torch.ones(16)), "the type loses it"
    for _ in range(2**14):
        add(flat, 0, tiny)
    assert torch.equal(flat.gather(0), torch.full((16,), 2.0))
    assert torch.equal(model.weight.detach().float(), torch.full((4, 4), 2.0))


@pytest.mark.parametrize("dtype", LOW_PRECISION)
def test_inner_steps_and_outer_updates_both_persist(dtype: torch.dtype) -> None:
    model = nn.Linear(4, 4, bias=False).to(dtype)
    flat, _ = make_flat(model, 1)
    flat.scatter(0, torch.ones(16) + 2.0**-13)
    with torch.no_grad():
        model.weight += 0.5
    assert torch.equal(flat.gather(0), torch.full((16,), 1.5 + 2.0**-13))
    add(flat, 0, torch.full((16,), -0.5))
    assert torch.equal(flat.gather(0), torch.ones(16) + 2.0**-13)


def test_a_value_beyond_the_dtype_range_is_kept() -> None:
    model = nn.Linear(1, 2, bias=False).to(torch.float16)
    flat, _ = make_flat(model, 1)
    flat.scatter(0, torch.tensor([1e6, -1e6]))
    assert model.weight.flatten().tolist() == [65504.0, -65504.0]
    assert flat.gather(0).tolist() == [1e6, -1e6]
    assert flat.is_finite(0)
    flat.scatter(0, torch.tensor([math.nan, 0.0]))
    assert not flat.is_finite(0)


class Counting(nn.Module):
    def __init__(self, dtype: torch.dtype = torch.int64) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))
        self.register_buffer("count", torch.tensor(0, dtype=dtype))

    count: torch.Tensor


def test_a_counter_is_rounded_and_the_fraction_is_not_lost() -> None:
    model = Counting()
    flat, _ = make_flat(model, 1)
    for _ in range(8):
        add(flat, 1, torch.tensor([0.25]))
    assert model.count == torch.tensor(2)
    add(flat, 1, torch.tensor([0.25]))
    assert (model.count.item(), flat.gather(1).tolist()) == (2, [2.25])


def test_a_large_counter_keeps_float32_precision() -> None:
    model, exact_max = Counting(), 2**24
    flat, _ = make_flat(model, 1)
    flat.scatter(1, torch.tensor([exact_max - 1.0]))
    add(flat, 1, torch.tensor([1.0]))
    assert model.count.item() == exact_max
    model.count += 1
    assert flat.gather(1).tolist() == [exact_max]
    add(flat, 1, torch.tensor([6.0]))
    assert model.count.item() == exact_max + 6
    flat.scatter(1, torch.tensor([1e30]))
    assert model.count.item() == 2**53


@pytest.mark.parametrize("dtype", [torch.uint8, torch.int8, torch.int16, torch.int32])
def test_a_counter_saturates_at_its_dtype_limit(dtype: torch.dtype) -> None:
    model = Counting(dtype)
    flat, _ = make_flat(model, 1)
    flat.scatter(1, torch.tensor([1e12]))
    assert model.count.item() == torch.iinfo(dtype).max or dtype == torch.int32
    assert model.count.item() > 0
    assert flat.gather(1).tolist() == [torch.tensor(1e12).item()]


def test_a_replaced_buffer_is_followed() -> None:
    model = Counting()
    flat, _ = make_flat(model, 1)
    model.count = torch.tensor(7)
    assert flat.gather(1).tolist() == [7.0]
    flat.scatter(1, torch.tensor([9.0]))
    assert model.count.item() == 9
    model.count = torch.tensor([1, 2])
    with pytest.raises(ManifestError, match=r"Buffer 'count' was torch.int64 of shape \(\) .* persistent=False"):
        flat.gather(1)


@pytest.mark.parametrize("dtype", [*LOW_PRECISION, torch.float32, torch.float64])
def test_a_fragment_is_restored_exactly(dtype: torch.dtype) -> None:
    first, second = (nn.Linear(4, 4, bias=False).to(dtype) for _ in range(2))
    flat, _ = make_flat(first, 1)
    flat.scatter(0, torch.randn(16))
    with torch.no_grad():
        first.weight += torch.randn(4, 4, dtype=torch.float64) / 64
    native, residuals = flat.rounded(0)
    assert bool(native) == (dtype != torch.float32)
    assert bool(residuals) == (dtype in LOW_PRECISION)
    other, _ = make_flat(second, 1)
    other.scatter(0, torch.randn(16))
    other.restore(0, flat.gather(0), native, residuals)
    assert torch.equal(first.weight, second.weight)
    for one in (flat, other):
        add(one, 0, torch.full((16,), 1e-4))
    assert torch.equal(first.weight, second.weight)
    assert torch.equal(flat.gather(0), other.gather(0))


@pytest.mark.parametrize("dtypes", [(torch.float32, torch.float32), (torch.bfloat16, torch.float64)])
def test_mixed_dtypes_are_gathered_into_one_buffer(dtypes: tuple[torch.dtype, ...]) -> None:
    model = nn.Sequential(*(nn.Linear(3, 3, bias=False).to(dtype) for dtype in dtypes))
    flat, _ = make_flat(model, 1)
    values = torch.randn(18)
    flat.scatter(0, values)
    buffer = torch.empty(18)
    assert flat.gather(0, buffer) is buffer
    assert torch.equal(buffer, values)


RULES: list[ApplyRule] = ["rebase", "overwrite", "blend", "hybrid"]


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("dtype", [*LOW_PRECISION, torch.float32, torch.float64])
def test_no_rule_loses_work_to_rounding(dtype: torch.dtype, rule: ApplyRule) -> None:
    generator = torch.Generator().manual_seed(3)
    model = nn.Linear(16, 16, bias=False).to(dtype)
    flat, _ = make_flat(model, 1)
    pending: PendingDelta[torch.Tensor] = PendingDelta(torch.randn(256, generator=generator), rule=rule)
    flat.scatter(0, pending.anchor)
    owed = torch.zeros(256, dtype=torch.float64)
    for turn in range(200):
        before = flat.gather(0).double()
        with torch.no_grad():
            model.weight += (torch.randn(16, 16, generator=generator) / 64).to(dtype)
        owed += before - flat.gather(0).double()  # the inner step, including its rounding
        decoded = pending.contribution(flat.gather(0)) * 0.75 if turn % 3 else None
        newer = pending.anchor + torch.randn(256, generator=generator) / 4096  # below the resolution of bfloat16
        pending.advance(turn + 1, newer, decoded)
        correction, is_own = pending.residual, decoded is not None
        theta = pending.follow(flat.gather(0), is_own=is_own)
        if pending.is_rebased(is_own=is_own):
            flat.subtract(0, correction)
        else:
            flat.scatter(0, theta)
        owed -= 0.0 if decoded is None else decoded.double()
        assert torch.allclose(pending.contribution(flat.gather(0)).double(), owed, rtol=0, atol=2e-5 * (turn + 1) / 10)


def test_a_float32_model_has_no_rounding_residual() -> None:
    model = nn.Linear(4, 4)
    flat, _ = make_flat(model)
    for fragment in (0, 1):
        flat.scatter(fragment, torch.ones(flat.num_values[fragment]))
        add(flat, fragment, torch.ones(flat.num_values[fragment]))
        assert flat.rounded(fragment) == ({}, {})


def test_a_fragment_with_nan_or_infinity_is_found() -> None:
    model = nn.Linear(2, 2)
    flat, _ = make_flat(model)
    assert flat.is_finite(0)
    assert flat.is_finite(1)
    with torch.no_grad():
        model.weight[0, 0] = float("nan")
        model.bias[0] = float("inf")
    assert not flat.is_finite(0)
    assert not flat.is_finite(1)


def test_updates_keep_gradients_and_record_no_graph() -> None:
    model = nn.Linear(2, 2)
    flat, _ = make_flat(model)
    model(torch.ones(1, 2)).sum().backward()
    add(flat, 0, torch.ones(flat.num_values[0]))
    assert model.weight.grad is not None
    assert model.weight.is_leaf
