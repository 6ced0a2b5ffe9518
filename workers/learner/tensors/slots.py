"""Read and write the exact values of a model's tensors.

A low-precision or integer tensor cannot hold a version's values exactly, so it has a float32 rounding residual:

    exact = float32(live) + rounding_residual

Synchronisation reads and writes exact values, while the model computes with the rounded live tensor. No outer update is
therefore lost to rounding. Rounding within the inner optimizer is not compensated, as in any training in that dtype. A
float64 tensor needs no residual. Residuals are kept on the host.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

import torch
from torch import nn

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import ManifestError
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.tensors.copier import Copier, Group, batches
from isles.workers.learner.tensors.dtensors import is_dtensor, local
from isles.workers.learner.tensors.inspection import BufferSlot

EXACT_DTYPES: Final = frozenset({torch.float32, torch.float64})
"""Dtypes that represent every float32 value."""
COUNTER_MAX: Final = 1 << 53
"""Largest value written to an integer buffer: above any step count, and exact in every conversion."""
BATCH_BYTES: Final = 16 << 20
"""Float32 bytes written at a time. Temporary memory is a small multiple of this, however large a tensor is."""
TABLE_TOLERANCE: Final = 0.01
"""Above the differences between two computations of a table of sines in bfloat16."""


def fit(values: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Convert float32 `values` to `dtype`, rounding to nearest and saturating."""
    if dtype in EXACT_DTYPES or dtype.is_complex:
        return values.to(dtype)
    if dtype.is_floating_point:
        limit = torch.finfo(dtype).max
        return values.clamp(-limit, limit).to(dtype)
    limits = torch.iinfo(dtype)
    counts = values.to(HOST).double()  # move first: not every device supports float64
    return counts.round_().clamp_(max(limits.min, -COUNTER_MAX), min(limits.max, COUNTER_MAX)).to(dtype)


def as_words(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of a tensor's bytes in the shape that `buffer_bits` has in a vector."""
    return local(tensor).detach().unsqueeze(-1).view(_word_type(tensor.dtype))


def tensor_of(values: torch.Tensor, place: TensorSlice, dtype: torch.dtype) -> torch.Tensor:
    """Convert a tensor's part of a vector to the shape and `dtype` that the model has."""
    if place.role != "buffer_bits":
        return fit(values.view(place.shape), dtype)
    return fit(values, _word_type(dtype)).view(dtype).view(place.shape[:-1])


def values_of(tensor: torch.Tensor, place: TensorSlice) -> torch.Tensor:
    """Convert a model's tensor to its part of a vector."""
    return (as_words(tensor) if place.role == "buffer_bits" else tensor).flatten().float()


def _word_type(dtype: torch.dtype) -> torch.dtype:
    if dtype.itemsize > 1:
        return torch.int16
    return torch.int8 if dtype == torch.int8 else torch.uint8


def is_resized_table(tensor: torch.Tensor, first: torch.Tensor) -> bool:
    """Return whether `tensor` is `first` for another length, as a RoPE table or a causal mask: they start alike."""
    is_alike = (tensor.dtype, tensor.dim()) == (first.dtype, first.dim()) and tensor.shape != first.shape
    if not is_alike or not tensor.numel() or is_dtensor(tensor) or is_dtensor(first):
        return False
    corner = tuple(slice(min(sizes)) for sizes in zip(tensor.shape, first.shape, strict=True))
    new, old = tensor[corner].to(first.device), first[corner]
    if new.is_complex() or (new.is_floating_point() and new.element_size() > 1):
        return torch.allclose(new, old, TABLE_TOLERANCE, TABLE_TOLERANCE)
    return torch.equal(new, old)


@dataclass(slots=True)
class TensorSlot:
    """A tensor of the model, with its place in the vector of its fragment."""

    place: TensorSlice
    source: nn.Parameter | BufferSlot
    dtype: torch.dtype
    rounding_residual: torch.Tensor | None = None
    """Float32, on the host; None = zeros."""
    _fitting: torch.Tensor | None = field(default=None, init=False)
    """The last buffer that had the run's form. It stands in for a table that the model has resized."""

    def __post_init__(self) -> None:
        if isinstance(self.source, BufferSlot):
            _ = self.live

    @property
    def live(self) -> torch.Tensor:
        """The tensor that the model computes with, or its words. Raises ManifestError if its form has changed."""
        if not isinstance(self.source, BufferSlot):
            return self.source
        tensor = self.source.tensor
        shape = self.place.shape[:-1] if self.is_words else self.place.shape
        if (tensor.dtype, tensor.shape) == (self.dtype, shape):
            self._fitting = self.source.make_writable() if self.is_words else tensor
        elif self._fitting is None or not is_resized_table(tensor, self._fitting):
            raise ManifestError(
                f"Buffer {self.place.name!r} was {self.dtype} of shape {shape} and has become {tensor.dtype} of shape "
                f"{tuple(tensor.shape)}, so it cannot be merged. If the first forward pass does that, run one before "
                "the Learner starts, in a new run. If it is a cache, register it with persistent=False, or name it in "
                "local_tensors."
            )
        return as_words(self._fitting) if self.is_words else self._fitting

    @property
    def is_rounded(self) -> bool:
        """Whether the tensor needs a rounding residual."""
        return self.dtype not in EXACT_DTYPES or self.is_words

    @property
    def is_words(self) -> bool:
        return self.place.role == "buffer_bits"

    def residual(self) -> torch.Tensor:
        """Return the rounding residual, allocating it if needed."""
        if self.rounding_residual is None:  # adding -0.0 changes no bit, not even the sign of a zero
            self.rounding_residual = torch.full(self.live.shape, -0.0, dtype=torch.float32, device=HOST)
        return self.rounding_residual

    def view_in(self, vector: torch.Tensor, start: int = 0) -> torch.Tensor:
        """Return the tensor's part of `vector`, which holds its fragment from index `start` on."""
        return vector[self.place.start - start : self.place.stop - start].view(self.place.shape)

    def is_finite(self) -> bool:
        """Check the extremes, which include any NaN. `isfinite` on all values needs temporaries of their size."""
        tensors = (one for one in (self.live, self.rounding_residual) if one is not None and one.is_floating_point())
        return all(bool(one.amin().isfinite() & one.amax().isfinite()) for one in tensors if one.numel())

    def restore(self, native: torch.Tensor, rounding_residual: torch.Tensor | None) -> None:
        """Set the live values and their rounding residual bit for bit."""
        self.live.copy_(native)
        self.rounding_residual = None if rounding_residual is None else rounding_residual.to(HOST, copy=True)


Parts = Sequence[tuple[TensorSlot, torch.Tensor]]
"""Slots, each with a float32 tensor of its shape."""


def read_exact(parts: Parts, copier: Copier) -> None:
    """Copy the slots' exact values into host tensors."""
    copier.copy((out, slot.live) for slot, out in parts)
    add_residuals(parts)


def add_residuals(parts: Iterable[tuple[TensorSlot, torch.Tensor]]) -> None:
    """Turn host copies of the live values into exact values."""
    for slot, out in parts:
        if slot.rounding_residual is not None:
            out.add_(slot.rounding_residual)


def write_exact(parts: Parts, copier: Copier) -> None:
    """Set the slots' exact values from tensors on any device, where they are also rounded."""
    copier.copy((slot.live, values) for slot, values in parts if not slot.is_rounded)
    for batch in batches((_operands(*part) for part in parts if part[0].is_rounded), BATCH_BYTES):
        pairs = []
        for values, live, residual in batch:
            rounded = fit(values, live.dtype).to(values.device)
            pairs += [(live, rounded), (residual, values - rounded)]
        copier.copy(pairs)


def subtract_exact(parts: Parts, copier: Copier) -> None:
    """Subtract corrections on any device from the slots' exact values."""
    for batch in batches((_operands(*part) for part in parts), BATCH_BYTES):
        _subtract_batch(batch, copier)


def subtract_rounded(
    live: torch.Tensor, residual: torch.Tensor, correction: torch.Tensor, *, may_overwrite: bool
) -> None:
    """Subtract `correction` from `live + residual` in place, on one device.

    With `may_overwrite`, the correction serves as scratch space, so a GPU allocates nothing.
    """
    exact = residual.add_(live).sub_(correction)
    if may_overwrite and live.is_floating_point():
        limit = torch.finfo(live.dtype).max
        live.copy_(torch.clamp(exact, -limit, limit, out=correction))
    else:
        live.copy_(fit(exact, live.dtype))
    exact.sub_(live)


def _operands(slot: TensorSlot, values: torch.Tensor) -> Group:
    live = slot.live.detach()
    return (values, live, slot.residual()) if slot.is_rounded else (values, live)


def _subtract_batch(batch: list[Group], copier: Copier) -> None:
    devices = [group[1].device for group in batch for _ in group]
    moved = iter(copier.moved([one for group in batch for one in group], devices))
    changed = []
    for group in batch:
        correction, live, *residual = (next(moved) for _ in group)
        if residual:
            subtract_rounded(live, residual[0], correction, may_overwrite=correction is not group[0])
            changed.append((group[2], residual[0]))
        else:
            live.sub_(correction)
    copier.copy(changed)
