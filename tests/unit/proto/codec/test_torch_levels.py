"""The step codecs for tensors, against the numpy reference. `tests/gpu/test_levels.py` runs these on a GPU."""

import numpy as np
import pytest
import torch

from isles.proto.codec import dispatch, numpy_codec
from isles.proto.codec.registry import packed_codec
from isles.proto.codec.torch_levels import Blocks, compress, decompress, dequantise, quantise
from isles.proto.errors import NonFiniteError, RangeError
from isles.proto.rules.automatic import CODECS


@pytest.fixture
def device():
    return "cpu"


def vector(kind, size=5000):
    values = np.random.default_rng(size).standard_normal(size).astype(np.float32)
    match kind:
        case "outliers":
            values[::97] *= 300
        case "flat":
            values = np.sign(values)
        case "zero blocks":
            values[900:3000] = 0
        case "too small beside the rest":
            values[960:1920] *= 1e-12
        case float():
            values *= np.float32(kind)
    return values


def encode(name, values, device):
    codec = packed_codec(name)
    blocks = quantise(codec, torch.tensor(values, device=device))
    return compress(codec, len(values), Blocks(*(one.cpu() for one in blocks)))


def decoded(payload, size):
    return numpy_codec.decode(payload, num_values=size).view(np.uint32)


@pytest.mark.parametrize("name", CODECS)
def test_levels_and_values_have_the_bits_of_the_reference(name, device):
    kinds = ["normal", "outliers", "flat", "zero blocks", "too small beside the rest", 0.0, 1e-30, 1e-40, 1e30]
    for values in [*map(vector, kinds), vector("normal", 1), vector("normal", 1920)]:
        found, expected, size = encode(name, values, device), numpy_codec.encode_with_stats(name, values), len(values)
        np.testing.assert_array_equal(decoded(found.payload, size), decoded(expected.payload, size))
        assert found.is_zero == expected.is_zero
        scales, packed = (
            torch.tensor(one, device=device) for one in decompress(packed_codec(name), found.payload, size)
        )
        restored = dequantise(packed_codec(name), scales, packed)[:size].cpu().numpy()
        np.testing.assert_array_equal(restored.view(np.uint32), decoded(expected.payload, size))


@pytest.mark.parametrize(("value", "error"), [(np.nan, NonFiniteError), (-np.inf, NonFiniteError), (3e38, RangeError)])
def test_a_value_that_cannot_be_encoded_is_refused_on_the_host(value, error, device):
    values = vector("normal")
    values[4321] = value
    with pytest.raises(error):
        encode("step1.5", values, device)


@pytest.mark.long
def test_large_vectors_on_the_host_use_the_kernels(monkeypatch):
    monkeypatch.setattr(dispatch, "LARGE_VALUES", 1)
    test_levels_and_values_have_the_bits_of_the_reference("step1.5", "cpu")
