"""Find and apply the `factors` of a matrix on the device that holds it. Nothing here waits for that device."""

import math
from typing import Final, NamedTuple

import torch
from torch import Tensor

from isles.proto.codec.factors import EXPONENT_MAX, EXPONENT_MIN, MATRIX_VALUES_MIN, RANK_MAX, Factors

VALUES_PER_INTEGER: Final = 16
"""Values of a matrix for each integer of its factors. These then take about 0.2 bits per value."""
BITS_PER_INTEGER: Final = 3.5
WORTH: Final = 7.0
"""A direction repays its bits above this multiple of the rest's variance, per integer. Noise reaches at most 2."""
LEVEL: Final = 4.0
"""Root mean square of the first direction's integers in the longer factor. The shorter one can afford more."""
LEVEL_MAX: Final = 24.0


class DeviceFactors(NamedTuple):
    """`Factors` as int8 tensors, with the exponent in one of shape [1]."""

    left: Tensor
    right: Tensor
    exponent: Tensor

    def on_host(self, start: int) -> Factors:
        return Factors(start, self.left.numpy(), self.right.numpy(), int(self.exponent))

    def bits(self) -> Tensor:
        """Estimate their compressed size."""
        return self.right.any(1).sum() * (BITS_PER_INTEGER * (len(self.left) + self.right.shape[1]))

    def product(self) -> Tensor:
        """Return the matrix that they stand for. It is exact even where torch multiplies in TF32 or bfloat16."""
        with torch.autocast(self.left.device.type, enabled=False):
            return self.left.float() @ self._scaled_right()

    def subtract_from(self, matrix: Tensor) -> None:
        """Subtract the product in place, without a temporary. The rounding may depend on the device."""
        matrix.addmm_(self.left.float(), self._scaled_right(), alpha=-1)

    def _scaled_right(self) -> Tensor:
        return self.right * self.exponent.to(torch.int32).add_(127).bitwise_left_shift_(23).view(torch.float32)


def choose_rank(rows: int, columns: int) -> int:
    """Return how many directions of such a matrix are sent apart, which is 0 for a small or thin one."""
    if rows * columns < MATRIX_VALUES_MIN:
        return 0
    return min(RANK_MAX, round(rows * columns / (rows + columns) / VALUES_PER_INTEGER))


def find_factors(matrix: Tensor, is_wanted: Tensor) -> DeviceFactors:
    """Find a float32 matrix's leading directions by one subspace iteration from a few of its rows.

    Both factors get the square root of each singular value, so a weak direction takes few bits, and one that would not
    repay them is zero. A row or column of zeros stays zero. The factors are zero unless the scalar `is_wanted` is true,
    and the matrix is finite and moderate.
    """
    (rows, columns), rank = matrix.shape, choose_rank(*matrix.shape)
    with torch.autocast(matrix.device.type, enabled=False):
        noise = torch.arange(columns * rank, dtype=torch.float32, device=matrix.device).square_().sin_()
        sample = _bounded(matrix[:: rows // rank][:rank].T).add_(noise.view(-1, rank), alpha=0.01)  # they may be zero
        right = torch.linalg.qr(matrix.T @ _bounded(matrix @ sample)).Q
        left = matrix @ right
    peak = left.abs().amax()
    lengths = torch.linalg.vector_norm(left.div_(peak), dim=0)
    longest, squares = lengths.amax(), lengths.square()
    rest = torch.linalg.vector_norm(matrix).div_(peak).square_() - squares.sum()
    is_worth = squares > rest * (WORTH * (rows + columns) / (rows * columns))

    left_norm, right_norm = (_integer_norm(size, max(rows, columns)) for size in (rows, columns))
    wanted = (peak * longest / (left_norm * right_norm)).log2()
    exponent = wanted.round()
    is_valid = is_wanted & (exponent >= EXPONENT_MIN) & (exponent <= EXPONENT_MAX)
    shares = (lengths / longest * (wanted - exponent).exp2()).sqrt() * (is_worth & is_valid)
    left, right = left.mul_(shares / lengths * left_norm), right * (shares * right_norm)
    return DeviceFactors(_integers(left), _integers(right.T), _integers((exponent * is_valid).reshape(1)))


def _integer_norm(size: int, longer_size: int) -> float:
    return math.sqrt(size) * min(LEVEL_MAX, LEVEL * math.sqrt(longer_size / size))


def _bounded(thin: Tensor) -> Tensor:
    """Scale to a peak of 1, so that the next product neither overflows nor vanishes."""
    return thin.div(thin.abs().amax().clamp_min(torch.finfo(torch.float32).tiny))


def _integers(values: Tensor) -> Tensor:
    return values.nan_to_num_(0.0, 0.0, 0.0).round_().clamp_(-127, 127).to(torch.int8).contiguous()
