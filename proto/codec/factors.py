"""The leading directions of a delta's matrices, which travel before its levels. All input is untrusted.

A few directions can hold most of a matrix, such as nine tenths of a token table. Rounded with the rest, they would set
the step size, and its noise would drown the directions that whitening enlarges. A worker therefore sends

    matrix = unit * left @ right + rest

The factors are small integers and the unit is a power of two, so every processor and BLAS gives the same product.

`frame` describes the section that holds them. Its content is the number of matrices in four bytes, an `_ENTRY` for
each, and then each one's left and right factor in int8.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from isles.proto.codec.chunks import Vector, spans
from isles.proto.codec.frame import Buffer, Encoded, inspect_for, pack_section, refusal, split_section, unpack_section

Integers = npt.NDArray[np.int8]

RANK_MAX: Final = 16
"""Limits the work of decoding, which is one product per value and rank."""
MATRIX_VALUES_MIN: Final = 4096
"""Limits the number of matrices. An entry would take over 3 % of a smaller one's bytes."""
EXPONENT_MIN: Final = -120
EXPONENT_MAX: Final = 64
"""The units are 2 to these powers. A product is then a normal number, and too small to make a finite sum overflow."""
PRODUCTS_AT_ONCE: Final = 1 << 18
"""Products this small start no BLAS threads, which would spin on the cores that train."""

_COUNT: Final = struct.Struct("<I")
_ENTRY: Final = struct.Struct("<QIIBb")
"""The matrix's first index in the vector, its rows and columns, the rank, and the unit's exponent."""


class Factors(NamedTuple):
    """The leading directions of the row-major matrix that begins at index `start` of a vector."""

    start: int
    left: Integers
    """[rows, rank]"""
    right: Integers
    """[rank, columns]"""
    exponent: int

    @property
    def stop(self) -> int:
        return self.start + len(self.left) * int(self.right.shape[1])

    def negated(self) -> Factors:
        """Return those of the negated matrix. A worker's own integers are never -128."""
        return self._replace(right=-self.right)

    def rows_within(self, first: int, last: int) -> Factors:
        """Return the rows that hold any of the indices first..last-1, which must overlap the matrix."""
        width = self.right.shape[1]
        top, bottom = max(0, (first - self.start) // width), -((self.start - last) // width)
        return self._replace(start=self.start + top * width, left=self.left[top:bottom])


def overlapping(all_factors: Iterable[Factors], first: int, last: int) -> Iterator[Factors]:
    """Yield the rows that hold any of the indices first..last-1."""
    return (one.rows_within(first, last) for one in all_factors if one.start < last and first < one.stop)


def add_products(all_factors: Iterable[Factors], first: int, out: Vector) -> Vector:
    """Add the products to `out`, which holds the vector from index `first` on."""
    for start, left, right, exponent in overlapping(all_factors, first, first + out.size):
        scaled, width = right * np.float32(2.0**exponent), right.shape[1]
        for top, bottom in spans(len(left), max(1, PRODUCTS_AT_ONCE // right.size)):
            product, at = (left[top:bottom].astype(np.float32) @ scaled).reshape(-1), start + top * width - first
            product += 0  # the sign of a zero depends on the order of a sum
            out[max(0, at) : at + product.size] += product[max(0, -at) : out.size - at]
    return out


def with_factors(rest: Encoded, all_factors: Iterable[Factors]) -> Encoded:
    """Build the payload of a vector from its factors, and the payload of the rest. Zero products are left out."""
    kept = sorted((one for one in all_factors if one.left.any() and one.right.any()), key=lambda one: one.start)
    if not kept:
        return rest
    entries = [_ENTRY.pack(one.start, len(one.left), *one.right.shape[::-1], one.exponent) for one in kept]
    integers = [factor.tobytes() for one in kept for factor in (one.left, one.right)]
    return Encoded(pack_section(b"".join([_COUNT.pack(len(kept)), *entries, *integers])) + rest.payload, is_zero=False)


def read_factors(payload: Buffer, num_values: int) -> tuple[Sequence[Factors], Buffer]:
    """Return a payload's factors in order, and the payload of the rest. Raises PayloadError."""
    section, rest = split_section(payload)
    if section is None:
        return (), payload
    inspect_for(payload, num_values)
    if split_section(rest)[0] is not None:
        raise refusal("it has two sections of factors")
    content = unpack_section(section, bytes_max=num_values // 2)
    try:
        return list(_parse(content, num_values)), rest
    except (struct.error, ValueError) as error:
        raise refusal(f"its factors are malformed ({error})") from error


def _parse(content: bytes, num_values: int) -> Iterator[Factors]:
    (count,) = _COUNT.unpack_from(content)
    offset, stop = _COUNT.size + count * _ENTRY.size, 0
    for start, rows, columns, rank, exponent in _ENTRY.iter_unpack(content[_COUNT.size : offset]):
        if not stop <= start <= num_values - rows * columns or rows * columns < MATRIX_VALUES_MIN:
            raise ValueError(f"no matrix of {rows} x {columns} values can begin at index {start}")
        if not 1 <= rank <= RANK_MAX or not EXPONENT_MIN <= exponent <= EXPONENT_MAX:
            raise ValueError(f"the rank {rank} or the exponent {exponent} is out of range")
        left = np.frombuffer(content, np.int8, rows * rank, offset).reshape(rows, rank)
        right = np.frombuffer(content, np.int8, rank * columns, offset + left.size).reshape(rank, columns)
        offset, stop = offset + left.size + right.size, start + rows * columns
        yield Factors(start, left, right, exponent)
    if offset != len(content):
        raise ValueError(f"they take {offset} of {len(content)} bytes")
