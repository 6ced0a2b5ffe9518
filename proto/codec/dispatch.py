"""The codecs' entry points. Large vectors go to the compiled kernels and others to numpy, with equal results.

The kernels encode only the step codecs with packed levels, which are those below S = 1.6.
"""

import io
import warnings
from functools import cache
from typing import Final, Literal

import numpy as np

from isles.proto.codec import numpy_codec
from isles.proto.codec.chunks import Vector
from isles.proto.codec.frame import Buffer, Encoded, bound_bytes, inspect_for
from isles.proto.codec.parallel import run_spans
from isles.proto.codec.registry import packed_codec
lazy from isles.proto.codec import compiled_codec
lazy from isles.proto.codec.compiled_codec import accumulate, quantise, read_levels

LARGE_VALUES: Final = 1 << 21
"""Size from which the kernels repay loading numba, about a second and 100 MB, within a few rounds of 16 fragments."""


def uses_kernels(num_values: int) -> bool:
    """Return whether vectors of this size use the kernels. The first such call compiles or loads them."""
    return num_values >= LARGE_VALUES and _load_kernels()


@cache
def _load_kernels() -> bool:
    try:
        import isles.proto.codec.kernels  # noqa: F401, PLC0415
    except Exception as error:  # noqa: BLE001 # numba is missing or incompatible, or executable memory is forbidden
        warnings.warn(
            f"Cannot load the compiled kernels ({error}). Using numpy, which gives the same results but is several "
            "times slower. Check that numba is installed, enabled and supports this version of numpy.",
            RuntimeWarning,
            stacklevel=1,
        )
        return False
    return True


def encode(name: str, values: Vector, *, is_fixed_order: bool = True) -> bytes:
    """Encode `values` ([n] float32, n >= 1) deterministically with codec `name`.

    Without `is_fixed_order`, step codecs use the processor-dependent sums of runs that lack `fixed-order-sums`.

    Raises NonFiniteError for NaN or infinity, RangeError for a value too large for the codec, ConfigError for an
    unknown codec, and TypeError or ValueError if `values` is not a float32 vector.
    """
    return encode_with_stats(name, values, is_fixed_order=is_fixed_order).payload


def encode_with_stats(name: str, values: Vector, *, is_fixed_order: bool = True) -> Encoded:
    """Encode like `encode`, and also report whether the payload decodes to all zeros."""
    codec, vector = packed_codec(name), numpy_codec.checked_input(values)
    if codec and is_fixed_order and uses_kernels(vector.size):
        return quantise(codec, vector).compress()
    return numpy_codec.encode_with_stats(name, vector, is_fixed_order=is_fixed_order)


def encode_state(values: Vector) -> bytes:
    """Encode a fragment's parameters as `fp32`. Raises like `encode`.

    A large vector is compressed in pieces, which gives the content of `encode` in other bytes. Updates must use
    `encode`, because replay compares their bytes.
    """
    if values.size < LARGE_VALUES:
        return numpy_codec.encode("fp32", values)
    payload = io.BytesIO()  # uses half the memory of joining a list
    payload.writelines(numpy_codec.stream_fp32(values))
    return payload.getvalue()


def encode_state_view(values: Vector, out: Vector | None = None) -> bytes | memoryview:
    """Encode like `encode_state`, into huge pages. Providing small ones takes the kernel as long as zstd needs.

    If given, `out` provides the memory, at least `bound_bytes` of it.
    """
    if values.size < LARGE_VALUES:
        return encode_state(values)
    memory = np.empty(bound_bytes("fp32", values.size), np.uint8) if out is None else out.view(np.uint8)
    payload, size = memory.data, 0
    for piece in numpy_codec.stream_fp32(values):
        payload[size : size + len(piece)] = piece
        size += len(piece)
    return payload[:size].toreadonly()


def decode(payload: Buffer, *, num_values: int, out: Vector | None = None, allow_nonfinite: bool = False) -> Vector:
    """Decode an untrusted payload into `out` or a new array ([num_values] float32).

    NaN and infinity, which only fp32 and bf16 can carry, are rejected unless `allow_nonfinite` is set. Raises
    PayloadError for an invalid payload, leaving `out` undefined, and ValueError if `out` is not a contiguous float32
    vector of `num_values` values.
    """
    if uses_kernels(num_values):
        inspect_for(payload, num_values)  # before allocating
        out = numpy_codec.checked_output(out, num_values)
        return compiled_codec.decode(payload, out, allow_nonfinite=allow_nonfinite)
    return numpy_codec.decode(payload, num_values=num_values, out=out, allow_nonfinite=allow_nonfinite)


def add_decoded(payload: Buffer, out: Vector, *, sign: Literal[1, -1] = 1) -> None:
    """Add a payload's values to `out`, or subtract them. Raises like `decode`, but leaves `out` unchanged.

    Packed step codecs need no temporary vector.
    """
    numpy_codec.checked_output(out, out.size)
    if uses_kernels(out.size) and (levels := read_levels(payload, out.size)):
        run_spans(lambda first, last: accumulate([levels], [sign], first, out[first:last], is_first=False), out.size)
        return
    combine = np.add if sign > 0 else np.subtract
    with np.errstate(over="ignore", invalid="ignore"):
        for start, part in numpy_codec.decode_parts(payload, num_values=out.size):
            target = out[start : start + part.size]
            combine(target, part, out=target)
