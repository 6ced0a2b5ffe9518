"""Correct how bitsandbytes dequantises a 4-bit matrix on a CPU.

Each block of values has one scale, and blocks run on from one row into the next. The AVX-512 kernel of bitsandbytes
0.50 assumes that each row starts a block. It silently applies wrong scales if the width is not a multiple of the
block size. Read as a single row, the same matrix comes out right.
"""

from collections.abc import Callable
from functools import cache, partial
from itertools import product
from typing import Any

from isles.workers.learner import private_names


@cache
def correct_cpu_dequantisation() -> None:
    """Wrap the native kernels, which training, validation and merging all call. Import bitsandbytes first."""
    library = private_names.bitsandbytes_native
    for code, dtype in product(("nf4", "fp4"), ("fp32", "bf16", "fp16")):
        name = f"cdequantize_blockwise_cpu_{code}_{dtype}"
        setattr(library, name, partial(_dequantise, getattr(library, name)))


def _dequantise(kernel: Callable[..., object], *arguments: Any) -> None:
    """Call a kernel. Its last three arguments are C integers, which bitsandbytes makes anew for each call."""
    block_size, num_rows, num_columns = arguments[-3:]
    if num_columns.value % block_size.value:
        num_rows.value, num_columns.value = 1, num_rows.value * num_columns.value
    kernel(*arguments)
