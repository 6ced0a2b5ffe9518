"""Convert between a model's tensors and flat float32 vectors, one per fragment. See `slots` for exact values."""

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Final, NamedTuple

import torch
from torch import nn

from isles.proto.codec.torch_codec import HOST
from isles.proto.rules.sizing import FRAGMENT_VALUES
from isles.proto.run.manifest import Manifest, TensorSlice
from isles.workers.learner.devices.host_memory import NEW_MEMORY, HostMemory
from isles.workers.learner.tensors.inspection import BufferSlot, ModelTensors, allows_threads
from isles.workers.learner.tensors.slots import Parts, TensorSlot, operands, read_exact, subtract_exact, write_exact
from isles.workers.learner.tensors.swap import WeightSwap

BUCKET_VALUES: Final = 1 << 21
"""Target bucket size: 8 MiB, which bounds temporary memory and is worth a round trip."""


class Bucket(NamedTuple):
    """Consecutive tensors of a fragment."""

    fragment: int
    slots: slice
    """Their range among the fragment's tensors."""
    values: slice
    """Their range in the fragment's vector."""


class FlatModel:
    """The fragments of a model as flat float32 vectors on the host, in the manifest's order.

    Reads and writes happen under no_grad and in place: the optimizer keeps its parameters. One thread at a time,
    except where a method says otherwise.
    """

    withheld: frozenset[str] = frozenset()
    """See `ModelTensors.withheld`."""

    def __init__(self, tensors: ModelTensors, manifest: Manifest) -> None:
        self._arrange(manifest)
        self.swap, self.withheld = WeightSwap(), tensors.withheld
        sources: dict[str, nn.Parameter | BufferSlot] = {**tensors.parameters, **tensors.buffers}
        self._slots = tuple(
            tuple(TensorSlot(one, sources[one.tensor_name], self.dtypes[one.tensor_name]) for one in places)
            for places in self._places
        )
        self.device = self._slots[0][0].live.device

    def _arrange(self, manifest: Manifest) -> None:
        self.num_values = tuple(fragment.num_values for fragment in manifest.fragments)
        self.wait_factor = max(1.0, max(self.num_values) / FRAGMENT_VALUES)
        """Scales time limits for work on a fragment: without stripes, it may be many times the target."""
        self.manifest, self.fragments = manifest, manifest.fragments
        self.dtypes: dict[str, torch.dtype] = {spec.name: getattr(torch, spec.dtype) for spec in manifest.tensors}
        self._places: tuple[Sequence[TensorSlice], ...] = tuple(
            manifest.slices(fragment.fragment_id) for fragment in manifest.fragments
        )

    def initial_reader(self, restored: Container[int]) -> Callable[[int], torch.Tensor | None] | None:
        """Return a function with which another thread can read the fragments that were not `restored`, if any."""
        return self.gather if allows_threads(self.device) else None

    def parameters(self, fragment: int) -> tuple[nn.Parameter, ...]:
        """Return a fragment's parameters, striped ones whole, in manifest order; empty for the buffer fragment."""
        return tuple(slot.source for slot in self._slots[fragment] if isinstance(slot.source, nn.Parameter))

    def slots(self) -> dict[str, TensorSlot]:
        """Return the slots of all parameters by the names of their places."""
        return {
            slot.place.name: slot for slots in self._slots[: self.manifest.num_parameter_fragments] for slot in slots
        }

    def places(self, fragment: int) -> Sequence[TensorSlice]:
        """Return the positions of a fragment's tensors. Thread-safe."""
        return self._places[fragment]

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
        return self.gather_bucket(self._whole(fragment), out)

    @torch.no_grad()
    def gather_bucket(self, bucket: Bucket, out: torch.Tensor | None = None) -> torch.Tensor:
        """Return the exact values of a bucket, float32 on the host, in `out` if it is given."""
        start = bucket.values.start
        if out is None:
            out = torch.empty(bucket.values.stop - start, dtype=torch.float32, device=HOST)
        slots = self._slots[bucket.fragment][bucket.slots]
        is_plain = all(slot.dtype == torch.float32 and not slot.is_words and slot.live.is_cpu for slot in slots)
        if is_plain and not any(slot.place.stripe for slot in slots):  # `reshape` would copy a stripe once more
            return torch.cat([slot.live.detach().reshape(-1) for slot in slots], out=out)
        is_small = len(out) <= 2 * BUCKET_VALUES  # each copy to the host waits for the device, so make only one
        joined = torch.empty_like(out, device=self.device) if is_small and out.device != self.device else out
        read_exact(operands(self._parts(bucket, joined), is_writing=False))
        return out if joined is out else out.copy_(joined)

    def views(self, fragment: int, vector: torch.Tensor) -> list[torch.Tensor]:
        """Split the start of `vector`, float32 on the host, into the fragment's tensor shapes. Thread-safe."""
        values, places = vector[: self.num_values[fragment]], self._places[fragment]
        split = torch.split(values, [place.stop - place.start for place in places])
        return [part.view(place.shape) for part, place in zip(split, places, strict=True)]

    def scatter(self, fragment: int, values: torch.Tensor) -> None:
        """Set a fragment's exact values from `values`, [num_values] float32."""
        for bucket in self.buckets(fragment):
            self.scatter_bucket(bucket, values[bucket.values])

    @torch.no_grad()
    def scatter_bucket(self, bucket: Bucket, values: torch.Tensor) -> None:
        """Set a bucket's exact values from float32 `values`."""
        write_exact(operands(self._parts(bucket, values), is_writing=True))

    def swap_in(self, fragment: int, values: torch.Tensor) -> None:
        """Make the model compute with `values`, [num_values] float32, until `swap.restore`."""
        self.swap.put(self._parts(self._whole(fragment), values))

    @torch.no_grad()
    def subtract(self, fragment: int, correction: torch.Tensor) -> None:
        """Subtract `correction`, [num_values] float32, from a fragment's exact values."""
        subtract_exact(operands(self._parts(self._whole(fragment), correction), is_writing=True))

    @torch.no_grad()
    def is_finite(self, fragment: int) -> bool:
        return all(slot.is_finite() for slot in self._slots[fragment])

    @torch.no_grad()
    def rounded(
        self, fragment: int, memory: HostMemory = NEW_MEMORY
    ) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
        """Return a fragment's non-float32 live tensors and its rounding residuals.

        Both are host copies by the names of their places. With the gathered vector they restore it bit for bit.
        """
        slots = [slot for slot in self._slots[fragment] if slot.dtype != torch.float32 and not slot.is_words]
        native_params = {one.place.name: memory.empty(one.place.shape, one.dtype).copy_(one.live) for one in slots}
        residuals = {one.place.name: one.rounding_residual for one in slots if one.rounding_residual is not None}
        return native_params, {name: memory.empty(one.shape, one.dtype).copy_(one) for name, one in residuals.items()}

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

    def _whole(self, fragment: int) -> Bucket:
        return Bucket(fragment, slice(0, len(self._slots[fragment])), slice(0, self.num_values[fragment]))

    def _parts(self, bucket: Bucket, values: torch.Tensor) -> Parts:
        return [(one, one.view_in(values, bucket.values.start)) for one in self._slots[bucket.fragment][bucket.slots]]
