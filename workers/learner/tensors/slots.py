"""Read and write the exact values of a model's tensors.

A low-precision or integer tensor cannot hold a version's values exactly, so it has a float32 rounding residual:

    exact = float32(live) + rounding_residual

Synchronisation reads and writes exact values, while the model computes with the rounded live tensor. No outer update is
therefore lost to rounding. Rounding within the inner optimizer is not compensated, as in any training in that dtype. A
float64 tensor needs no residual. Residuals begin on the host, and `sync.part_deltas` may move them.

All arithmetic runs on the live tensor's device, in the order of its current stream.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import torch
from torch import nn

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import ManifestError
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.devices.pinned import fetch, store
from isles.workers.learner.tensors.dtensors import is_dtensor, local
from isles.workers.learner.tensors.inspection import BufferSlot

EXACT_DTYPES: Final = frozenset({torch.float32, torch.float64})
"""Dtypes that represent every float32 value."""
COUNTER_MAX: Final = 1 << 53
"""Largest value written to an integer buffer: above any step count, and exact in every conversion."""
BATCH_VALUES: Final = 1 << 22
"""Values converted at a time. Temporary memory is a small multiple of this, however large a tensor is."""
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


def rows_of(place: TensorSlice, whole: torch.Tensor) -> torch.Tensor:
    """Return the view of a stripe in its tensor, or the tensor itself if it has no stripes."""
    return whole if place.stripe is None else whole.detach()[place.stripe.rows]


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
    """A tensor of the model or a stripe of one, with its place in the vector of its fragment."""

    place: TensorSlice
    source: nn.Parameter | BufferSlot
    dtype: torch.dtype
    first_row: int = 0
    """The row of the whole tensor at which this process's part begins."""
    rounding_residual: torch.Tensor | None = None
    """Float32; None = zeros. If it is in pinned memory, the host may read it only after a wait for the device."""
    _fitting: torch.Tensor | None = field(default=None, init=False)
    """The last buffer that had the run's form. It stands in for a table that the model has resized."""

    def __post_init__(self) -> None:
        if isinstance(self.source, BufferSlot):
            _ = self.live

    @property
    def live(self) -> torch.Tensor:
        """The tensor that the model computes with, or its words. Raises ManifestError if its form has changed."""
        if not isinstance(self.source, BufferSlot):
            if (stripe := self.place.stripe) is None:
                return self.source
            return local(self.source).detach()[(stripe.first - self.first_row) % stripe.step :: stripe.step]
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

    def tensors(self, *, is_writing: bool) -> tuple[torch.Tensor, ...]:
        """Return the live values, and their rounding residual if there is one or a write needs one."""
        residual = self.residual() if is_writing and self.is_rounded else self.rounding_residual
        return (self.live.detach(),) if residual is None else (self.live.detach(), residual)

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
Operands = tuple[torch.Tensor, ...]
"""Float32 values on any device, live values and perhaps their rounding residual, all of one shape."""


def operands(parts: Parts, *, is_writing: bool) -> list[Operands]:
    """Return the operands for the whole of each slot."""
    return [(values, *slot.tensors(is_writing=is_writing)) for slot, values in parts]


def read_exact(groups: Sequence[Operands]) -> None:
    """Copy the exact values into the float32 tensors."""
    if _are_plain(groups):
        torch.foreach.copy_(*zip(*groups, strict=True))
        return
    for out, live, *residual in _bounded(groups):
        if out.device == live.device or (not residual and live.dtype == torch.float32):
            exact = out.copy_(live)
        else:
            exact = live.to(torch.float32, copy=True)
        if residual:
            exact.add_(fetch(residual[0], live.device))
        if exact is not out:
            out.copy_(exact)


def write_exact(groups: Iterable[Operands]) -> None:
    """Set the exact values."""
    for values, live, *residual in _bounded(groups):
        if residual:
            exact = fetch(values, live.device)
            live.copy_(fit(exact, live.dtype))
            store(residual[0], exact - live)
        else:
            live.copy_(values)


def subtract_exact(groups: Sequence[Operands]) -> None:
    """Subtract corrections from the exact values."""
    if _are_plain(groups):
        corrections, lives = zip(*groups, strict=True)
        torch.foreach.sub_(lives, corrections)
        return
    for values, live, *residual in _bounded(groups):
        correction = fetch(values, live.device)
        if residual:
            exact = fetch(residual[0], live.device).add_(live).sub_(correction)
            live.copy_(fit(exact, live.dtype))
            store(residual[0], exact.sub_(live))
        else:
            live.sub_(correction)


def _are_plain(groups: Sequence[Operands]) -> bool:
    """Return whether one call can handle all tensors, without temporary memory."""
    return bool(groups) and all(live.dtype in EXACT_DTYPES and live.device == one.device for one, live, *_ in groups)


def _bounded(groups: Iterable[Operands]) -> Iterator[Operands]:
    """Cut each group's tensors, of any strides, into matching views of at most BATCH_VALUES."""
    for group in groups:
        if (num_values := group[0].numel()) > BATCH_VALUES:
            num_rows = len(group[0])
            step = BATCH_VALUES // (num_values // num_rows)
            cuts = [slice(row, row + step) if step else row for row in range(0, num_rows, step or 1)]
            yield from _bounded(tuple(one[rows] for one in group) for rows in cuts)
        elif num_values:
            yield group
