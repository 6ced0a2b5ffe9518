"""The format of factors, their error, and what is refused. `tests/gpu/test_levels.py` runs some on a GPU."""

import struct

import numpy as np
import pytest
import torch

from isles.proto.codec import add_decoded, decode, encode, encode_with_stats, inspect, numpy_codec
from isles.proto.codec.factors import Factors, with_factors
from isles.proto.codec.frame import pack_section
from isles.proto.codec.torch_factors import DeviceFactors, FactorSearch, choose_rank
from isles.proto.codec.torch_products import Placement, Products
from isles.proto.errors import PayloadError
from support.kernels import compiled, draw, with_random_factors

SIZE = 9000
ZEROS = encode("step1.5", np.zeros(SIZE, np.float32))


@pytest.fixture
def device():
    return "cpu"


def table(rows=1024, columns=64):
    """One direction holds nine tenths of it."""
    source = torch.Generator().manual_seed(0)
    left, right, rest = (torch.randn(shape, generator=source) for shape in [(rows, 1), (1, columns), (rows, columns)])
    return 3 * left * right + rest


def factors_of(matrix, device, is_wanted=True):
    """Return its factors, and their product as the device computes it."""
    shapes, rest = [(1, *matrix.shape)], matrix.to(device, copy=True)[None]
    found, _ = FactorSearch(shapes, rest.device).separate([rest], torch.tensor([is_wanted], device=device))
    (factors,) = DeviceFactors(*(one.cpu() for one in found)).on_host(shapes, [0])
    products, negated = Products([Placement(factors, 0, slice(None))]), torch.zeros(matrix.numel(), device=device)
    products.pack(integers := torch.empty(products.num_integers, dtype=torch.int8))
    products.subtract_from(negated, integers.to(device))
    product = -negated.view(matrix.shape).cpu()
    torch.testing.assert_close(rest[0].cpu(), matrix - product, rtol=1e-6, atol=0, equal_nan=True)
    return factors, product


def section(*entries, integers=None):
    """Build one by hand, from (start, rows, columns, rank, exponent)."""
    size = sum(rank * (rows + columns) for _, rows, columns, rank, _ in entries)
    table = b"".join(struct.pack("<QIIBb", *entry) for entry in entries)
    return pack_section(struct.pack("<I", len(entries)) + table + (b"\x02" * size if integers is None else integers))


def test_the_stored_layout_never_changes():
    left, right = np.arange(-64, 64, dtype=np.int8).reshape(64, 2), np.arange(-70, 70, dtype=np.int8).reshape(2, 70)
    payload = section((5, 64, 70, 2, -3), integers=left.tobytes() + right.tobytes()) + ZEROS
    expected = np.zeros(SIZE)
    expected[5 : 5 + 64 * 70] = (left.astype(int) @ right.astype(int)).flatten() / 8
    np.testing.assert_array_equal(decode(payload, num_values=SIZE), expected)
    assert inspect(payload).codec == "step1.5"
    built = with_factors(encode_with_stats("step1.5", np.zeros(SIZE, np.float32)), [Factors(5, left, right, -3)])
    assert (built.payload, built.is_zero) == (payload, False)


@pytest.mark.parametrize("scale", [1e-25, 1.0, 1e15])
@pytest.mark.parametrize("shape", [(1024, 64), (64, 1024)], ids=str)
def test_the_factors_take_a_dominant_direction_at_any_scale(shape, scale, device):
    matrix = table(*shape)
    factors, product = factors_of(matrix * scale, device)
    assert (matrix - product / scale).square().mean() < 1.15  # of 10, and the rest has 1
    zeros = encode_with_stats("step1.5", np.zeros(matrix.numel(), np.float32))
    payload = with_factors(zeros, [factors]).payload
    np.testing.assert_array_equal(decode(payload, num_values=matrix.numel()), product.flatten())
    assert 8 * len(payload) / matrix.numel() < 0.25


@pytest.mark.parametrize("rank", [1, 2])
def test_a_matrix_with_fewer_directions_than_its_factors_is_taken_whole(rank, device):
    matrix = table(300, 200)[:, :rank] @ table(300, 200)[:rank]
    assert (matrix - factors_of(matrix, device)[1]).norm() < 0.2 * matrix.norm()


def test_rows_and_columns_of_zeros_stay_zero(device):
    matrix = table()
    matrix[::4], matrix[:, :3] = 0, 0  # the search starts from rows of zeros
    _, product = factors_of(matrix, device)
    assert not product[matrix == 0].any()
    assert (matrix - product).norm() < 0.5 * matrix.norm()


@pytest.mark.parametrize("scale", [0.0, 1e-42, 1e37, np.inf, np.nan])
def test_a_matrix_that_is_extreme_or_unwanted_is_left_to_the_levels(scale, device):
    assert not factors_of(table() * scale, device)[1].any()
    assert not factors_of(table(), device, is_wanted=False)[1].any()


def test_autocast_does_not_round_the_product(device):
    with torch.autocast(device, torch.bfloat16):
        (_, left, right, exponent), product = factors_of(table(), device)
    assert torch.equal(product, torch.from_numpy(left @ (right * 2.0**exponent)).float())


def test_small_and_thin_matrices_get_none():
    shapes = [(63, 64), (4096, 8), (5000, 1), (16, 14_336), (100_000, 16), (64, 64), (4096, 64), (50_304, 768)]
    assert [choose_rank(*shape) for shape in shapes] == [0, 0, 0, 0, 1, 2, 4, 16]


@pytest.mark.long
@pytest.mark.parametrize("name", ["step1.5", "step0.7"])
def test_the_kernels_give_the_bits_of_the_reference(name):
    size = 300_000
    payload = with_random_factors(encode_with_stats(name, draw("gaussian", size)), size)
    expected, base = numpy_codec.decode(payload, num_values=size), draw("gaussian", size, 1)
    subtracted = base.copy()
    add_decoded(payload, subtracted, sign=-1)
    assert subtracted.tobytes() == (base - expected).tobytes()
    with compiled():
        assert decode(payload, num_values=size).tobytes() == expected.tobytes()
        add_decoded(payload, base, sign=-1)
    assert base.tobytes() == subtracted.tobytes()


VALID = section((0, 64, 64, 1, 0))
INVALID = {
    "beyond the vector": section((SIZE - 4095, 64, 64, 1, 0)) + ZEROS,
    "overlapping": section((0, 64, 64, 1, 0), (4095, 64, 64, 1, 0)) + ZEROS,
    "tiny": section((0, 8, 8, 1, 0)) + ZEROS,
    "no rank": section((0, 64, 64, 0, 0)) + ZEROS,
    "high rank": section((0, 64, 64, 17, 0)) + ZEROS,
    "large unit": section((0, 64, 64, 1, 65)) + ZEROS,
    "small unit": section((0, 64, 64, 1, -121)) + ZEROS,
    "few integers": section((0, 64, 64, 1, 0), integers=bytes(127)) + ZEROS,
    "many integers": section((0, 64, 64, 1, 0), integers=bytes(129)) + ZEROS,
    "larger than the levels": section((0, 1, SIZE, 1, 0)) + ZEROS,
    "false count": pack_section(b"\xff" * 4) + ZEROS,
    "empty": pack_section(b"") + ZEROS,
    "twice": VALID + VALID + ZEROS,
    "no levels": VALID,
    "another codec": VALID + encode("fp32", np.zeros(SIZE, np.float32)),
    "damaged": VALID[:-1] + bytes([VALID[-1] ^ 1]) + ZEROS,
    "no frame": b"ISLF" + bytes(4) + ZEROS,
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_factors_are_refused(name):
    assert decode(VALID + ZEROS, num_values=SIZE).sum() == 4 * 64 * 64
    with pytest.raises(PayloadError):
        decode(INVALID[name], num_values=SIZE)
