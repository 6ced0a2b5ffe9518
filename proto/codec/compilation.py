"""How kernels are compiled with numba. Importing this module loads numba: ask `dispatch.uses_kernels` first.

Without `fastmath`, LLVM neither reorders sums nor fuses multiplications with additions, so every processor gives the
same bits.

No compiler needs to be installed. Kernels are cached in the first writable folder of NUMBA_CACHE_DIR, the package's
`__pycache__` and the user's cache folder.

numba does not invalidate its cache when a callee in another file changes. So a kernel's callees share its file, and
nothing here may affect a result.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

import numba
from llvmlite import ir
from numba import types
from numba.extending import intrinsic

if cast("Any", numba.config).DISABLE_JIT:
    raise ImportError("NUMBA_DISABLE_JIT is set")


_jit: Final = partial(cast("Any", numba.njit), nogil=True, error_model="numpy", no_cfunc_wrapper=True)


def kernel[Function: Callable[..., Any]](*arguments: object) -> Callable[[Function], Function]:
    """Compile a function now, for these argument types only."""

    def build(function: Function) -> Function:
        try:
            return cast("Function", _jit([arguments], cache=True)(function))
        except Exception:  # noqa: BLE001 # no cache folder is writable, the disk is full or the cache is damaged
            return cast("Function", _jit([arguments])(function))

    return build


def inner[Function: Callable[..., Any]](function: Function) -> Function:
    """Compile a function as part of the kernels that call it."""
    return cast("Function", _jit(no_cpython_wrapper=True, forceinline=True)(function))


def shared[Function: Callable[..., Any]](function: Function) -> Function:
    """Compile like `inner`, but only once for a kernel that calls it from several places."""
    return cast("Function", _jit(no_cpython_wrapper=True)(function))


def _define_prefetch(_typing: Any, _address: Any) -> Any:
    def emit(_context: Any, builder: Any, _signature: Any, arguments: Any) -> None:
        word, pointer = ir.IntType(32), ir.IntType(8).as_pointer()
        kind = ir.FunctionType(ir.VoidType(), [pointer, word, word, word])
        function = builder.module.declare_intrinsic("llvm.prefetch.p0", fnty=kind)
        for_reading, into_l2, as_data = word(0), word(2), word(1)
        builder.call(function, [builder.inttoptr(arguments[0], pointer), for_reading, into_l2, as_data])

    return types.void(types.int64), emit


prefetch_line: Final[Any] = intrinsic(_define_prefetch)
