"""Find and apply the `factors` of matrices on the device that holds them. Nothing here waits for that device.

An operation costs a GPU's host about the same whatever its size. So matrices of one shape form a stack, which takes
one operation for each product. The thin factors of several stacks are padded to one size, and share the rest.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.linalg import vector_norm

from isles.proto.codec.factors import EXPONENT_MAX, EXPONENT_MIN, MATRIX_VALUES_MIN, RANK_MAX, Factors

VALUES_PER_INTEGER: Final = 16
"""Values of a matrix for each integer of its factors. These then take about 0.2 bits per value."""
LONE_DIRECTION_VALUES_MIN: Final = 1 << 20
"""A smaller matrix that would get one direction, as LoRA's do, gets none. It would not repay its operations."""
BITS_PER_INTEGER: Final = 3.5
WORTH: Final = 7.0
"""A direction repays its bits above this multiple of the rest's variance, per integer. Noise reaches at most 2."""
LEVEL: Final = 4.0
"""Root mean square of the first direction's integers in the longer factor. The shorter one can afford more."""
LEVEL_MAX: Final = 24.0
RIDGE: Final = 1e-13
"""Keeps a Gram matrix positive definite in float64. It is about the square of the rounding error in float32."""

StackShape = tuple[int, int, int]
"""The number of matrices, and their rows and columns."""


def choose_rank(rows: int, columns: int) -> int:
    """Return how many directions of such a matrix are sent apart, which is 0 for a small or thin one."""
    rank = min(RANK_MAX, round(rows * columns / (rows + columns) / VALUES_PER_INTEGER))
    return rank if rows * columns >= (MATRIX_VALUES_MIN if rank > 1 else LONE_DIRECTION_VALUES_MIN) else 0


class Padding(NamedTuple):
    """The common size of the factors of several stacks."""

    num_matrices: int
    rank: int
    rows: int
    columns: int

    @classmethod
    def of(cls, shapes: Sequence[StackShape]) -> Padding:
        counts, rows, columns = zip(*shapes, strict=True)
        return cls(sum(counts), max(map(choose_rank, rows, columns, strict=True)), max(rows), max(columns))

    @property
    def shape(self) -> tuple[int, int, int]:
        """That of `DeviceFactors.integers`."""
        return self.num_matrices, self.rank, self.rows + self.columns


class DeviceFactors(NamedTuple):
    """The `Factors` of several matrices, as int8 tensors."""

    integers: Tensor
    """For each matrix and direction: the padded left factor, and then the padded right one."""
    exponents: Tensor

    def on_host(self, shapes: Sequence[StackShape], starts: Sequence[int]) -> Iterator[Factors]:
        """Yield each matrix's own, given where it begins in its fragment."""
        sizes = (size for count, *size in shapes for _ in range(count))
        lefts, rights = (one.numpy() for one in self.integers.tensor_split([Padding.of(shapes).rows], 2))
        for start, (rows, columns), left, right, exponent in zip(
            starts, sizes, lefts, rights, self.exponents.tolist(), strict=True
        ):
            rank = choose_rank(rows, columns)
            yield Factors(start, left[:rank, :rows].T, right[:rank, :columns], exponent)


def by_stack(padded: Tensor, shapes: Sequence[Sequence[int]], axis: int) -> Iterator[Tensor]:
    """Yield each stack's part of a tensor whose last dimension is padded from the rows (`axis` 1) or columns (2)."""
    first = 0
    for shape in shapes:
        yield padded[first : first + shape[0], ..., : shape[axis]]
        first += shape[0]


class FactorSearch:
    """Takes the leading directions out of float32 stacks of these shapes."""

    def __init__(self, shapes: Sequence[StackShape], device: torch.device) -> None:
        self._shapes, self._padding = shapes, Padding.of(shapes)
        self._noise = _noise(self._padding.rank, self._padding.columns, device)
        constants = [_constants(rows, columns) for count, rows, columns in shapes for _ in range(count)]
        table = torch.tensor(constants, dtype=torch.float64, device=device).T.unsqueeze(2)
        self._left_norm, self._right_norm, self._norms, self._worth, self._bits, ranks = table
        self._is_within_rank = torch.arange(self._padding.rank, device=device) < ranks

    def separate(self, stacks: Sequence[Tensor], is_wanted: Tensor) -> tuple[DeviceFactors, Tensor]:
        """Subtract each matrix's factors from it. Return them, and an estimate of their compressed bits.

        Both factors get the square root of each singular value, so a weak direction takes few bits, and one that would
        not repay them is zero. A row or column of zeros stays zero. A matrix's factors are zero unless its entry of
        `is_wanted` is true, and it is finite and moderate.
        """
        both = stacks[0].new_zeros(self._padding.shape)
        left, right = both.tensor_split([self._padding.rows], 2)
        with torch.autocast(both.device.type, enabled=False):
            self._iterate(stacks, left, right)
            lengths = vector_norm(left, dim=2, dtype=torch.float64).mul_(self._is_within_rank)
            exponents, units, is_kept = self._choose(stacks, lengths, is_wanted)
            shares = (lengths / (units * self._norms)).sqrt_().mul_(is_kept)
            left *= (shares / lengths).mul_(self._left_norm).unsqueeze(2).float()
            right *= shares.mul_(self._right_norm).unsqueeze(2).float()
            integers = both.nan_to_num_(0.0, 0.0, 0.0).round_().clamp_(-127, 127).to(torch.int8)
            bits = (self._bits * right.any(2)).sum()
            right *= units.unsqueeze(2).float()
            for stack, lefts, rights in zip(stacks, self._rows(left), self._columns(right), strict=True):
                stack.baddbmm_(lefts.mT, rights, alpha=-1)  # its rounding may depend on the device
        return DeviceFactors(integers, exponents.view(-1).to(torch.int8)), bits

    def _iterate(self, stacks: Sequence[Tensor], left: Tensor, right: Tensor) -> None:
        """Take one subspace iteration from a few rows of each matrix. `right` becomes orthonormal."""
        lefts, rights = list(self._rows(left)), list(self._columns(right))
        for (_, height, width), stack, out in zip(self._shapes, stacks, rights, strict=True):
            rank = choose_rank(height, width)
            out[:, :rank].copy_(stack[:, :: height // rank][:, :rank])
        start = torch.addcdiv(self._noise, right, _sums(right).clamp_min_(torch.finfo(torch.float32).tiny))
        for stack, rows, out in zip(stacks, self._columns(start), lefts, strict=True):
            out.baddbmm_(rows, stack.mT, beta=0)
        left /= _sums(left)  # so that the next product neither overflows nor vanishes
        for stack, columns, out in zip(stacks, lefts, rights, strict=True):
            out.baddbmm_(columns, stack, beta=0)
        right.copy_(_orthonormal(right.double()))
        for stack, rows, out in zip(stacks, rights, lefts, strict=True):
            out.baddbmm_(rows, stack.mT, beta=0)

    def _choose(self, stacks: Sequence[Tensor], lengths: Tensor, is_wanted: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return each matrix's exponent and unit, and which of its directions are sent."""
        totals = torch.cat([vector_norm(stack, dim=(1, 2)) for stack in stacks]).double().unsqueeze(1)
        squares = lengths.square()
        rest = totals.square_().sub_(squares.sum(1, keepdim=True))
        wanted = lengths.amax(1, keepdim=True).div_(self._norms).log2_().round_()
        exponents = wanted.nan_to_num().clamp_(EXPONENT_MIN, EXPONENT_MAX)
        is_valid = (exponents == wanted).logical_and_(is_wanted.unsqueeze(1))
        return exponents, exponents.exp2(), (squares > rest.mul_(self._worth)).logical_and_(is_valid)

    def _rows(self, padded: Tensor) -> Iterator[Tensor]:
        return by_stack(padded, self._shapes, 1)

    def _columns(self, padded: Tensor) -> Iterator[Tensor]:
        return by_stack(padded, self._shapes, 2)


def _constants(rows: int, columns: int) -> tuple[float, ...]:
    """Return the norms of a first direction's integers, their product, a direction's least share and bits, the rank."""
    left, right = (
        math.sqrt(size) * min(LEVEL_MAX, LEVEL * math.sqrt(max(rows, columns) / size)) for size in (rows, columns)
    )
    length = rows + columns
    worth = WORTH * length / (rows * columns)
    return left, right, left * right, worth, BITS_PER_INTEGER * length, choose_rank(rows, columns)


@cache
@torch.inference_mode(mode=False)
def _noise(rank: int, columns: int, device: torch.device) -> Tensor:
    """Return what is added to the first rows, which may be zero: a twentieth of their mean magnitude."""
    values = torch.arange(columns * rank, dtype=torch.float32, device="cpu").square_().sin_()
    return values.mul_(0.05 / len(values)).view(columns, rank).T.contiguous().to(device)


def _sums(thin: Tensor) -> Tensor:
    """Return each matrix's sum of magnitudes. Squares could overflow or vanish."""
    sums: Tensor = vector_norm(thin, 1, dim=(1, 2), keepdim=True)
    return sums


def _orthonormal(rows: Tensor) -> Tensor:
    """Orthonormalise each matrix's rows in order. `torch.linalg.qr` would launch kernels for each matrix."""
    gram = rows @ rows.mT
    gram.diagonal(dim1=1, dim2=2).mul_(1 + RIDGE)
    found: Tensor = torch.linalg.solve_triangular(torch.linalg.cholesky_ex(gram).L, rows, upper=False)
    return found
