"""One checkpoint's frozen weights join a run in any floating-point type, and other weights do not."""

from itertools import permutations

import pytest
import torch
from torch import nn

from isles import Budget, Learner
from isles.proto.errors import ManifestMismatchError
from isles.proto.run.manifest import Manifest
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.tensors.inspection import check_frozen, describe
from isles.workers.learner.tensors.sketches import CHUNK_VALUES, frozen_sketches, matched_specs

TYPES = (torch.float32, torch.bfloat16, torch.float16)
NOISE = torch.randn(CHUNK_VALUES + 5, generator=torch.Generator().manual_seed(0))
WEIGHTS = 0.02 * NOISE


def net(base):
    model = nn.Linear(2, 2)
    model.base = nn.Parameter(base, requires_grad=False)
    return model


def recorded(base):
    tensors = describe(net(base))
    manifest = Manifest.build(tensors.specs, {}, 1)
    return manifest, frozen_sketches(manifest, tensors.read_frozen)


def is_admitted(first, second):
    (manifest, sketches), own = recorded(first), describe(net(second))
    return not manifest.mismatch(matched_specs(own.specs, own.read_frozen, manifest, sketches), {})


@pytest.mark.long
@pytest.mark.parametrize("stored", TYPES)
@pytest.mark.parametrize(
    "values", [WEIGHTS, 1 + WEIGHTS[:99], 1e-6 * NOISE[:999], NOISE[0], NOISE[:0], torch.tensor([0.3, -torch.inf])]
)
def test_a_checkpoint_is_admitted_in_every_type(stored, values):
    for first, second in permutations([values.to(stored).to(dtype) for dtype in TYPES], 2):
        assert is_admitted(first, second)
        assert is_admitted(first.float(), second.float())


@pytest.mark.long
@pytest.mark.parametrize("stored", TYPES)
@pytest.mark.parametrize("other", [1.02 * WEIGHTS, WEIGHTS + 0.02 * WEIGHTS.flip(0), WEIGHTS.roll(1)])
def test_other_weights_are_refused_in_every_type(stored, other):
    for first, second in permutations(TYPES, 2):
        assert not is_admitted(WEIGHTS.to(stored).to(first), other.to(stored).to(second))


def test_what_no_rounding_explains_is_refused():
    (edited := WEIGHTS.bfloat16())[7] *= 1.02
    assert not is_admitted(WEIGHTS.bfloat16(), edited.half())
    large = torch.tensor([1e5, 1.0])
    assert not is_admitted(large, large.half())
    assert not is_admitted(large, torch.tensor([2e5, 1.0]))
    mask = torch.tensor([0, -torch.inf])
    assert not is_admitted(mask, mask.flip(0))


@pytest.mark.parametrize("values", [WEIGHTS, WEIGHTS[:9], 1e-6 * WEIGHTS[:999]])
def test_computed_weights_may_differ_in_their_last_bits(values):
    assert is_admitted(values, values.nextafter(values.roll(1)))
    assert not is_admitted(values, 1.00002 * values)


def test_the_lightest_fine_tune_is_refused():
    step = 1e-6 * NOISE.roll(1).sign()  # Adam's first
    assert not is_admitted(WEIGHTS, WEIGHTS + step)
    (one_row := WEIGHTS.clone())[:256] += 10 * step[:256]
    assert not is_admitted(WEIGHTS, one_row)


def test_the_stored_form_is_fixed():
    _, sketches = recorded((torch.arange(CHUNK_VALUES + 64) % 2 * 2 - 1).float())
    assert digest_of(sketches.encode())[:16] == "bbee030280650a8f"


def test_a_run_admits_other_types_and_names_the_remedy_for_the_rest(address):
    def join(model):
        optimizer = torch.optim.SGD([model.weight, model.bias])
        with Learner(model, optimizer, broker=address, budget=Budget(tokens=99), checkpoint_dir=None) as learner:
            return learner.record

    record = join(net(WEIGHTS.bfloat16()))
    manifest, _ = recorded(WEIGHTS.bfloat16())
    assert Manifest.from_text(record.manifest).tensors == manifest.tensors, "which released workers compare"
    half = net(WEIGHTS.half())
    assert join(half) == record
    check_frozen(half, manifest, record.frozen_sketches)
    with pytest.raises(ManifestMismatchError):
        check_frozen(half, manifest)  # a stored run
    for model, text in [
        (net(2 * WEIGHTS.half()), "'base' has different values.*the same model"),
        (net(WEIGHTS).half(), "'bias' has dtype float16.*Use float32 for it"),
        (net(WEIGHTS.byte()), "Quantise it alike"),
    ]:
        with pytest.raises(ManifestMismatchError, match=text):
            join(model)
