"""The codecs for tensors. They run on the host, to which other tensors are copied. See also `torch_levels`."""

from typing import Final, Literal

import numpy as np
import torch

from isles.proto.codec import dispatch
from isles.proto.codec.chunks import Vector
from isles.proto.codec.frame import Buffer, Encoded

HOST: Final = torch.device("cpu")
"""Passed explicitly to every host allocation, because the program may have changed the default device."""

_EXACT_DTYPES: Final = frozenset({torch.float32, torch.float16, torch.bfloat16})
"""Types that convert to float32 without loss."""


def empty_vector(size: int, device: torch.device) -> torch.Tensor:
    """Return a float32 vector. The host's is in numpy's huge pages, which fill several times faster than torch's."""
    if device == HOST:
        return torch.from_numpy(np.empty(size, np.float32))
    return torch.empty(size, dtype=torch.float32, device=device)


def encode(name: str, values: torch.Tensor) -> bytes:
    """Encode `values` ([n], n >= 1; float32, float16 or bfloat16; any device). See `dispatch.encode`."""
    return encode_with_stats(name, values).payload


def encode_with_stats(name: str, values: torch.Tensor) -> Encoded:
    """Encode like `encode`, and also report whether the payload decodes to all zeros."""
    return dispatch.encode_with_stats(name, _on_host(values))


def encode_state(values: torch.Tensor) -> bytes:
    """Encode version 0 of a fragment. See `dispatch.encode_state`."""
    return dispatch.encode_state(_on_host(values))


def decode(
    payload: Buffer, *, num_values: int, out: torch.Tensor | None = None, allow_nonfinite: bool = False
) -> torch.Tensor:
    """Decode an untrusted payload into `out` (any device) or a new CPU tensor. See `dispatch.decode`."""
    if out is None:
        return torch.from_numpy(dispatch.decode(payload, num_values=num_values, allow_nonfinite=allow_nonfinite))
    if out.dtype != torch.float32 or out.shape != (num_values,) or not out.is_contiguous():
        raise ValueError(f"out must be a contiguous float32 vector of {num_values} values")
    if out.device == HOST:
        dispatch.decode(payload, num_values=num_values, out=out.detach().numpy(), allow_nonfinite=allow_nonfinite)
    else:
        out.detach().copy_(decode(payload, num_values=num_values, allow_nonfinite=allow_nonfinite))
    return out


def add_decoded(payload: Buffer, out: torch.Tensor, *, sign: Literal[1, -1] = 1) -> None:
    """Add a payload's values to the CPU tensor `out`, or subtract them. See `dispatch.add_decoded`."""
    dispatch.add_decoded(payload, out.numpy(), sign=sign)


def _on_host(values: torch.Tensor) -> Vector:
    if values.dtype not in _EXACT_DTYPES:
        raise TypeError(f"Values to encode must be float32, float16 or bfloat16, got {values.dtype}")
    return values.detach().to(HOST).to(torch.float32).numpy()
