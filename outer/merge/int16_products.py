"""The products of `exact_products`, multiplied as int16. Importing this module compiles its kernels.

One AVX2 instruction, `vpmaddwd`, multiplies 16 pairs of int16 and adds neighbours into int32, where float32 gets 8
products. The loop is portable LLVM IR, because numba widens integers to 64 bits and would not find that instruction.

No sum can overflow or be rounded. `exact_products` scales its factors so that the magnitudes of a result's terms add up
to at most 2^24. Any partial sum, in any order, is therefore an integer that both int32 and float32 hold. Left factors
are at most 1,023. A right factor's value may exceed int16. It is then split into two parts of the same sign, which
keeps that bound, and the rare excess is multiplied apart.
"""

from __future__ import annotations

from typing import Any, Final, Literal

import numpy as np
import numpy.typing as npt
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from isles.proto.codec.chunks import Vector
from isles.proto.codec.compilation import kernel

Shorts = npt.NDArray[np.int16]
Panels = npt.NDArray[np.int32]
"""An [n, k] matrix as [n / PANEL, k / 2, PANEL] pairs of neighbouring terms."""

PANEL: Final = 16
ROWS: Final = 4
"""ROWS x PANEL sums take half of the vector registers. Matrices are padded with zeros to multiples of PANEL."""
DEPTH: Final = 128
"""Pairs per pass, so that a panel of each factor stays in the first-level cache."""
LEVEL_MAX: Final = 32767

_IR_HELPERS: Final[Any] = cgutils
_TUPLE: Final[Any] = types.UniTuple
_PANELS: Final = types.Array(types.int32, 3, "C")
_INDICES: Final = types.Array(types.intp, 1, "A")


class Multiplier:
    """Multiplies left factors by one right factor."""

    def __init__(self, right: Vector) -> None:
        clipped = right.clip(-LEVEL_MAX, LEVEL_MAX)
        self._panels = np.ascontiguousarray(_panels(_padded(clipped.T)))
        terms, columns = np.nonzero(clipped != right)
        self._excess = terms, columns, right[terms, columns] - clipped[terms, columns]

    def __call__(self, left: npt.NDArray[Any], order: Literal["C", "F"]) -> Vector:
        """Return the product in this memory order, padded."""
        shorts = _padded(left)
        if order == "C":
            result = _product(_panels(shorts), self._panels)
        else:
            result = _product(self._panels, np.ascontiguousarray(_panels(shorts))).T
        _add_excess(shorts, *self._excess, result)
        return result


def upper_gram(integers: npt.NDArray[Any]) -> Vector:
    """Return X'X, padded. Only its upper triangle is complete."""
    panels = np.ascontiguousarray(_panels(_padded(integers.T)))
    return _product(panels, panels, is_symmetric=True)


def _padded(matrix: npt.NDArray[Any]) -> Shorts:
    order: Literal["C", "F"] = "C" if matrix.strides[1] == matrix.itemsize else "F"
    shorts = np.zeros([size + -size % PANEL for size in matrix.shape], np.int16, order)
    shorts[: matrix.shape[0], : matrix.shape[1]] = matrix
    return shorts


def _panels(shorts: Shorts) -> Panels:
    num_pairs = shorts.shape[1] // 2
    if shorts.flags.c_contiguous:
        return shorts.view(np.int32).reshape(-1, PANEL, num_pairs).transpose(0, 2, 1)
    panels = np.empty((len(shorts) // PANEL, num_pairs, PANEL), np.int32)
    _interleave(shorts.T, panels.view(np.int64))
    return panels


def _product(left: Panels, right: Panels, *, is_symmetric: bool = False) -> Vector:
    if left.shape[1] != right.shape[1]:
        raise ValueError(f"factors of {left.shape[1]} and {right.shape[1]} pairs cannot be multiplied")
    out = np.zeros((PANEL * len(left), PANEL * len(right)), np.float32)
    _multiply(left, right, is_symmetric, out)
    return out


def _define_add_rows(_typing: Any, _arguments: Any) -> Any:
    """Add ROWS rows of pairs, times one panel, to `out`. The arguments are addresses, and steps in bytes."""

    def emit(_context: Any, builder: Any, _signature: Any, arguments: Any) -> None:
        left, row_step, pair_step, right, num_pairs, out, out_step = (
            builder.extract_value(arguments[0], index) for index in range(7)
        )
        word, size = ir.IntType(32), ir.IntType(64)
        words, floats = ir.VectorType(word, PANEL), ir.VectorType(ir.FloatType(), PANEL)
        zeros, even, odd = (words(list(one)) for one in ([0] * PANEL, range(0, 2 * PANEL, 2), range(1, 2 * PANEL, 2)))

        def at(kind: Any, base: Any, index: Any, step: Any) -> Any:
            return builder.inttoptr(builder.add(base, builder.mul(index, step)), kind.as_pointer())

        def widened(pairs: Any) -> Any:
            shorts = builder.bitcast(pairs, ir.VectorType(ir.IntType(16), 2 * PANEL))
            return builder.sext(shorts, ir.VectorType(word, 2 * PANEL))

        sums = [_IR_HELPERS.alloca_once_value(builder, zeros) for _ in range(ROWS)]
        starts = [builder.add(left, builder.mul(size(row), row_step)) for row in range(ROWS)]
        with _IR_HELPERS.for_range(builder, num_pairs) as loop:
            panel = widened(builder.load(at(words, right, loop.index, size(4 * PANEL)), align=4))
            for total, start in zip(sums, starts, strict=True):
                pair = builder.insert_element(zeros, builder.load(at(word, start, loop.index, pair_step)), word(0))
                terms = builder.mul(widened(builder.shuffle_vector(pair, pair, zeros)), panel)
                both = builder.add(*(builder.shuffle_vector(terms, terms, lanes) for lanes in (even, odd)))
                builder.store(builder.add(builder.load(total), both), total)
        for row, total in enumerate(sums):
            place, found = at(floats, out, size(row), out_step), builder.sitofp(builder.load(total), floats)
            builder.store(builder.fadd(builder.load(place, align=4), found), place, align=4)

    return types.void(_TUPLE(types.int64, 7)), emit


_add_rows: Final[Any] = intrinsic(_define_add_rows)


@kernel(types.Array(types.int32, 3, "A"), _PANELS, types.boolean, types.Array(types.float32, 2, "C"))
def _multiply(left: Panels, right: Panels, is_symmetric: bool, out: Vector) -> None:
    panel_step, pair_step, row_step = left.strides
    for first in range(0, right.shape[1], DEPTH):
        depth = min(DEPTH, right.shape[1] - first)
        for down in range(len(left)):
            for across in range(down if is_symmetric else 0, len(right)):
                panel = np.int64(right.ctypes.data) + across * right.strides[0] + first * right.strides[1]
                for row in range(0, PANEL, ROWS):
                    rows = np.int64(left.ctypes.data) + down * panel_step + first * pair_step + row * row_step
                    sums = np.int64(out.ctypes.data) + (down * PANEL + row) * out.strides[0] + across * 4 * PANEL
                    _add_rows((rows, row_step, pair_step, panel, depth, sums, out.strides[0]))


@kernel(types.Array(types.int16, 2, "C"), types.Array(types.int64, 3, "C"))
def _interleave(terms: Shorts, out: npt.NDArray[np.int64]) -> None:
    """Write the transpose of `terms` [k, n] as panels, which are copied two pairs at a time."""
    both = np.empty(2 * terms.shape[1], np.int16)
    words = both.view(np.int64)
    for pair in range(out.shape[1]):
        upper, lower = terms[2 * pair], terms[2 * pair + 1]
        for i in range(upper.size):
            both[2 * i], both[2 * i + 1] = upper[i], lower[i]
        for panel in range(len(out)):
            for i in range(PANEL // 2):
                out[panel, pair, i] = words[np.uintp(PANEL // 2 * panel + i)]


@kernel(
    types.Array(types.int16, 2, "A"),
    _INDICES,
    _INDICES,
    types.Array(types.float32, 1, "C"),
    types.Array(types.float32, 2, "A"),
)
def _add_excess(
    left: Shorts, terms: npt.NDArray[np.intp], columns: npt.NDArray[np.intp], values: Vector, out: Vector
) -> None:
    for first in range(0, len(left), PANEL):  # a few rows at a time suits both memory orders
        for number in range(values.size):
            term, column, value = terms[number], columns[number], values[number]
            for row in range(first, first + PANEL):
                out[row, column] += left[row, term] * value
