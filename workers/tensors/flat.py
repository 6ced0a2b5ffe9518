"""Convert between a model's tensors and flat float32 vectors, one per fragment.

A low-precision or integer tensor cannot hold a version's values exactly, so it has a float32 rounding residual:

    exact = float32(live) + rounding_residual

Synchronisation reads and writes exact values, while the model computes with the rounded live tensor. No outer update is
therefore lost to rounding. Rounding within the inner optimizer is not compensated, as in any training in that dtype. A
float64 tensor needs no residual.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import torch
from torch import nn

from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import ManifestError
from isles.proto.manifest import Manifest, TensorSlice
from isles.workers.tensors.inspection import BufferSlot, ModelTensors, allows_threads

EXACT_DTYPES: Final = frozenset({torch.float32, torch.float64})
"""Dtypes that represent every float32 value."""
COUNTER_MAX: Final = 1 << 53
"""Largest value written to an integer buffer: above any step count, and exact in every conversion."""


BUCKET_VALUES: Final = 1 << 21
"""Target bucket size: 8 MiB, which takes one transfer and a few kernels on an accelerator."""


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


@dataclass(slots=True)
class TensorSlot:
    """A tensor of the model, with its place in the vector of its fragment."""

    place: TensorSlice
    source: nn.Parameter | BufferSlot
    dtype: torch.dtype
    rounding_residual: torch.Tensor | None = None
    """Float32, on the tensor's device; None = zeros."""

    @property
    def live(self) -> torch.Tensor:
        """The tensor that the model computes with. Raises ManifestError if its shape or dtype has changed."""
        if not isinstance(self.source, BufferSlot):
            return self.source
        tensor = self.source.tensor
        if (tensor.dtype, tensor.shape) != (self.dtype, self.place.shape):
            raise ManifestError(
                f"Buffer {self.place.name!r} was {self.dtype} of shape {self.place.shape} and has become "
                f"{tensor.dtype} of shape {tuple(tensor.shape)}, so it cannot be merged. Register it with "
                "persistent=False."
            )
        return tensor

    def read(self, out: torch.Tensor) -> None:
        """Copy the exact values into `out`, float32 of any shape and on any device."""
        live = self.live
        out = out.view(live.shape)
        out.copy_(live)
        if self.rounding_residual is not None:
            out.add_(self.rounding_residual.to(out.device))

    def write(self, values: torch.Tensor) -> None:
        """Set the exact values from `values`, float32 on any device."""
        live = self.live
        values = values.to(live.device)
        live.copy_(fit(values, live.dtype))
        if self.dtype not in EXACT_DTYPES:
            self.rounding_residual = torch.sub(values, live, out=self.rounding_residual)

    def subtract(self, correction: torch.Tensor) -> None:
        """Subtract `correction`, float32 on any device, from the exact values."""
        live = self.live
        correction = correction.to(live.device)
        if self.dtype in EXACT_DTYPES:
            live.sub_(correction)
        else:
            values = torch.empty(live.shape, dtype=torch.float32, device=live.device)
            self.read(values)
            self.write(values.sub_(correction))

    def is_finite(self) -> bool:
        return all(bool(torch.isfinite(one).all()) for one in (self.live, self.rounding_residual) if one is not None)

    def restore(self, native: torch.Tensor, rounding_residual: torch.Tensor | None) -> None:
        """Set the live values and their rounding residual bit for bit."""
        live = self.live
        live.copy_(native)
        self.rounding_residual = None if rounding_residual is None else rounding_residual.to(live.device, copy=True)


class Bucket(NamedTuple):
    """Consecutive tensors of a fragment."""

    fragment: int
    slots: slice
    """Their range among the fragment's tensors."""
    values: slice
    """Their range in the fragment's vector."""


class FlatViews(NamedTuple):
    """A fragment's vector, and its views by tensor."""

    values: torch.Tensor
    """[num_values] float32 on the host."""
    parts: tuple[torch.Tensor, ...]
    """In manifest order, each in the shape of its tensor."""


class FlatModel:
    """The fragments of a model as flat float32 vectors on the host, in the manifest's order.

    Reads and writes happen under no_grad and in place: the optimizer keeps its parameters. One thread at a time.
    """

    def __init__(self, tensors: ModelTensors, manifest: Manifest) -> None:
        self._arrange(manifest)
        sources: dict[str, nn.Parameter | BufferSlot] = {**tensors.parameters, **tensors.buffers}
        types = {spec.name: getattr(torch, spec.dtype) for spec in manifest.tensors}
        self._slots = tuple(
            tuple(TensorSlot(one, sources[one.name], types[one.name]) for one in places) for places in self._places
        )
        self.device = self._slots[0][0].live.device

    def _arrange(self, manifest: Manifest) -> None:
        self.num_values = tuple(fragment.num_values for fragment in manifest.fragments)
        self.fragments = manifest.fragments
        self._places = tuple(manifest.slices(fragment.fragment_id) for fragment in manifest.fragments)

    def initial_reader(self, restored: Container[int]) -> Callable[[int], torch.Tensor | None] | None:
        """Return a function with which another thread can read the fragments that were not `restored`, if any."""
        return self.gather if allows_threads(self.device) else None

    def parameters(self, fragment: int) -> tuple[nn.Parameter, ...]:
        """Return a fragment's parameters in manifest order; empty for the buffer fragment."""
        return tuple(slot.source for slot in self._slots[fragment] if isinstance(slot.source, nn.Parameter))

    def buckets(self, fragment: int) -> list[Bucket]:
        """Split a fragment, at tensor boundaries, into buckets of about BUCKET_VALUES."""
        found, begin = [], 0
        places, size = self._places[fragment], self._bucket_values(fragment)
        for number, place in enumerate(places):
            start = places[begin].start
            if place.stop - start >= size or number == len(places) - 1:
                found.append(Bucket(fragment, slice(begin, number + 1), slice(start, place.stop)))
                begin = number + 1
        return found

    def _bucket_values(self, fragment: int) -> int:
        return BUCKET_VALUES

    def gather(self, fragment: int, out: torch.Tensor | None = None) -> torch.Tensor:
        """Return the exact values of a fragment, [num_values] float32 on the host, in `out` if it is given."""
        if self.device == HOST:
            return self.gather_bucket(self._whole(fragment), out)
        return self._gather_in_buckets(fragment, out)

    def _gather_in_buckets(self, fragment: int, out: torch.Tensor | None) -> torch.Tensor:
        if out is None:
            out = torch.empty(self.num_values[fragment], dtype=torch.float32, device=HOST)
        for bucket in self.buckets(fragment):  # bounds the temporary device memory
            self.gather_bucket(bucket, out[bucket.values])
        return out

    @torch.no_grad()
    def gather_bucket(self, bucket: Bucket, out: torch.Tensor | None = None) -> torch.Tensor:
        """Return the exact values of a bucket, float32 on the host, in `out` if it is given."""
        start = bucket.values.start
        if out is None:
            out = torch.empty(bucket.values.stop - start, dtype=torch.float32, device=HOST)
        slots = self._slots[bucket.fragment][bucket.slots]
        if all(slot.dtype == torch.float32 for slot in slots):
            flat = [slot.live.detach().reshape(-1) for slot in slots]
            if all(one.is_cpu for one in flat):
                return torch.cat(flat, out=out)
            return out.copy_(torch.cat([one.to(self.device) for one in flat]))
        whole = out if self.device == HOST else torch.empty(out.shape, dtype=torch.float32, device=self.device)
        for slot in slots:
            slot.read(whole[slot.place.start - start : slot.place.stop - start])
        return out if whole is out else out.copy_(whole)

    def views(self, fragment: int, vector: torch.Tensor) -> FlatViews:
        """Split the start of `vector`, float32 on the host, into the fragment's tensor shapes. Thread-safe."""
        values, places = vector[: self.num_values[fragment]], self._places[fragment]
        split = torch.split(values, [place.stop - place.start for place in places])
        return FlatViews(values, tuple(part.view(place.shape) for part, place in zip(split, places, strict=True)))

    def held(self, fragment: int) -> list[torch.Tensor] | None:
        """Return a fragment's live tensors for another thread to read, or None if a plain read is not enough.

        They keep their storage even if a parameter's data is reassigned meanwhile.
        """
        native_params = self._exact_on_host(fragment)
        return None if native_params is None else [live.detach() for live in native_params]

    def scatter(self, fragment: int, values: torch.Tensor) -> None:
        """Set a fragment's exact values from `values`, [num_values] float32."""
        for bucket in self.buckets(fragment):
            self.scatter_bucket(bucket, values[bucket.values])

    @torch.no_grad()
    def scatter_bucket(self, bucket: Bucket, values: torch.Tensor) -> None:
        """Set a bucket's exact values from float32 `values`."""
        for slot, part in self._parts(bucket, values):
            slot.write(part)

    @torch.no_grad()
    def subtract(self, fragment: int, correction: FlatViews) -> None:
        """Subtract `correction` from a fragment's exact values, in one allocation-free pass where possible."""
        if (native_params := self._exact_on_host(fragment)) is not None:
            torch._foreach_sub_(native_params, correction.parts)
            return
        for bucket in self.buckets(fragment):
            for slot, part in self._parts(bucket, correction.values[bucket.values]):
                slot.subtract(part)

    @torch.no_grad()
    def is_finite(self, fragment: int) -> bool:
        return all(slot.is_finite() for slot in self._slots[fragment])

    @torch.no_grad()
    def rounded(self, fragment: int) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
        """Return a fragment's non-float32 live tensors and its rounding residuals.

        Both are host copies by name, in their own shapes. With the gathered vector they restore it bit for bit.
        """
        slots = [slot for slot in self._slots[fragment] if slot.dtype != torch.float32]
        native_params = {slot.place.name: _copied(slot.live) for slot in slots}
        return native_params, {
            slot.place.name: _copied(slot.rounding_residual) for slot in slots if slot.rounding_residual is not None
        }

    @torch.no_grad()
    def restore(
        self,
        fragment: int,
        values: torch.Tensor,
        native_params: Mapping[str, torch.Tensor],
        residuals: Mapping[str, torch.Tensor],
    ) -> None:
        """Restore a fragment from the results of `gather` and `rounded`. Other fragments' names are ignored."""
        self.scatter(fragment, values)
        for slot in self._slots[fragment]:
            if slot.dtype != torch.float32 and slot.place.name in native_params:
                slot.restore(native_params[slot.place.name], residuals.get(slot.place.name))

    def _exact_on_host(self, fragment: int) -> list[torch.Tensor] | None:
        """Return a fragment's live tensors, or None unless all are on the host and have an exact dtype."""
        native_params = []
        for slot in self._slots[fragment]:
            live = slot.live
            if not (live.is_cpu and slot.dtype in EXACT_DTYPES):
                return None
            native_params.append(live)
        return native_params

    def _whole(self, fragment: int) -> Bucket:
        return Bucket(fragment, slice(0, len(self._slots[fragment])), slice(0, self.num_values[fragment]))

    def _parts(self, bucket: Bucket, values: torch.Tensor) -> Iterable[tuple[TensorSlot, torch.Tensor]]:
        moved, start = values.to(self.device), bucket.values.start
        for slot in self._slots[bucket.fragment][bucket.slots]:
            yield slot, moved[slot.place.start - start : slot.place.stop - start].view(slot.place.shape)


@torch.no_grad()
def copy_parts(out: FlatViews, native_params: list[torch.Tensor]) -> None:
    """Copy live tensors into a vector in one torch call, which releases the GIL."""
    torch._foreach_copy_(out.parts, native_params)


def _copied(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to(HOST, copy=True).contiguous()
