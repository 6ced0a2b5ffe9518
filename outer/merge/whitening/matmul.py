"""Matrix products for compiled kernels, which cannot call numpy's BLAS. Importing this module compiles them.

Use them only for products that are exact in any order, since they fuse multiplication and addition where the processor
can. Nothing here then affects a result, so kernels in other files may call them.
"""

from collections.abc import Callable
from itertools import product
from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
from llvmlite import ir
from numba import types
from numba.core import cgutils, codegen
from numba.extending import intrinsic

from isles.proto.codec.compilation import kernel

type _Array = npt.NDArray[Any]

_ROWS: Final = 6
_VECTORS: Final = 2
"""The part of the product that is summed in registers. It takes 12 of the 16 that AVX2 has."""
_VECTOR_BYTES: Final = 64 if "+avx512f" in cast("Any", codegen).get_host_cpu_features() else 32
_BUILD: Final[Any] = cgutils


def _define_multiply_panel(_typing: Any, left: Any, panel: Any, out: Any, _row: Any, _column: Any) -> Any:
    """Define the product of _ROWS rows of `left`, from `row` on, and a panel. It goes to `out`, from `column` on."""
    kinds = left, panel, out

    def emit(context: Any, builder: Any, _signature: Any, arguments: Any) -> None:
        *values, row, column = arguments
        arrays = [context.make_array(kind)(context, builder, one) for kind, one in zip(kinds, values, strict=True)]
        bits, index = out.dtype.bitwidth, _BUILD.intp_t
        size = 8 * _VECTOR_BYTES // bits
        vector = ir.VectorType(context.get_value_type(out.dtype), size)
        function = ir.FunctionType(vector, [vector] * 3)
        multiply_add = _BUILD.get_or_insert_function(builder.module, function, f"llvm.fmuladd.v{size}f{bits}")
        everywhere = ir.Constant(ir.VectorType(_BUILD.int32_t, size), None)

        def address(number: int, *place: Any) -> Any:
            return _BUILD.get_item_pointer(context, builder, kinds[number], arrays[number], place)

        places = list(product(range(_ROWS), range(0, _VECTORS * size, size)))
        sums = {place: _BUILD.alloca_once_value(builder, ir.Constant(vector, None)) for place in places}
        with _BUILD.for_range(builder, builder.extract_value(arrays[1].shape, 0)) as loop:
            for (down, across), total in sums.items():
                value = builder.load(address(0, builder.add(row, index(down)), loop.index))
                spread = builder.insert_element(ir.Constant(vector, None), value, index(0))
                source = builder.bitcast(address(1, loop.index, index(across)), vector.as_pointer())
                factors = builder.shuffle_vector(spread, spread, everywhere), builder.load(source, align=bits // 8)
                builder.store(builder.call(multiply_add, [*factors, builder.load(total)]), total)
        for (down, across), total in sums.items():
            target = address(2, builder.add(row, index(down)), builder.add(column, index(across)))
            builder.store(builder.load(total), builder.bitcast(target, vector.as_pointer()), align=bits // 8)

    return types.void(*kinds, types.intp, types.intp), emit


_multiply_panel: Final[Any] = intrinsic(_define_multiply_panel)


def _compile(kind: Any) -> Callable[[_Array, _Array, _Array, bool], _Array]:
    width, view = 8 * _VECTORS * _VECTOR_BYTES // kind.bitwidth, types.Array(kind, 2, "A")

    @kernel(view, view, types.Array(kind, 2, "C"), types.boolean)
    def multiply(left: _Array, right: _Array, out: _Array, is_symmetric: bool) -> _Array:
        """Set `out` to left @ right, and return it. A symmetric product takes less time."""
        height, length = out.shape
        if height < _ROWS or length < width:
            for row, column in np.ndindex(height, length):
                out[row, column] = 0
                for term in range(len(right)):
                    out[row, column] += left[row, term] * right[term, column]
            return out
        panel = np.empty((len(right), width), out.dtype)
        for start in range(0, length, width):
            column = min(start, length - width)  # the last panel overlaps the one before, as do the last rows
            for term in range(len(right)):
                for i in range(width):
                    panel[term, i] = right[term, np.uint64(column + i)]
            for row in range(0, column + width if is_symmetric else height, _ROWS):
                _multiply_panel(left, panel, out, min(row, height - _ROWS), column)
        for row in range(height if is_symmetric else 0):
            for column in range(row):
                out[row, column] = out[column, row]
        return out

    return multiply


multiply32: Final = _compile(types.float32)
multiply64: Final = _compile(types.float64)
