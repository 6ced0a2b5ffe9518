"""The leader's flat view of a model that is spread over ranks."""

from collections.abc import Callable, Container, Iterable
from typing import Final

import torch
from torch import nn

from isles.proto.codec.torch_codec import HOST
from isles.proto.run.manifest import Manifest
from isles.workers.learner.devices.host_memory import NEW_MEMORY, HostMemory
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.layout import Layout
from isles.workers.learner.distributed.rank_model import RankModel
from isles.workers.learner.tensors.flat import Bucket, FlatModel
from isles.workers.learner.tensors.slots import EXACT_DTYPES

BUCKETS_MIN: Final = 4
"""Splits a small fragment too, so that a rank's temporary tensors stay below the size of one."""
BUCKET_VALUES_MIN: Final = 1 << 16
"""Below this size, the round trip costs more than the memory."""


class GroupFlatModel(FlatModel):
    """Reads and writes bucket by bucket through all ranks. Use it on the training thread, in a collective call."""

    def __init__(self, calls: Calls, rank: RankModel, layout: Layout, manifest: Manifest) -> None:
        self._arrange(manifest)
        self._calls, self._rank, self._layout = calls, rank, layout
        self.device, self.swap = HOST, rank.swap
        self.initial: dict[int, torch.Tensor] = {}
        """Fragment -> its values before the join, until they have been compared with version 0."""
        calls.ask(rank.bind, manifest.to_text())

    def names(self, fragment: int) -> list[str]:
        return [place.name for place in self._places[fragment]]

    def parameters(self, fragment: int) -> tuple[nn.Parameter, ...]:
        """Return nothing: each rank looks after its own optimizer."""
        return ()

    def initial_reader(self, restored: Container[int]) -> Callable[[int], torch.Tensor | None]:
        """Gather now, since the communication thread cannot. The values become the anchors if they are version 0."""
        self.initial = {one: self.gather(one) for one in range(len(self.fragments)) if one not in restored}
        return lambda fragment: self.initial.pop(fragment, None)

    def gather(self, fragment: int, out: torch.Tensor | None = None) -> torch.Tensor:
        if out is None:
            out = torch.empty(self.num_values[fragment], dtype=torch.float32, device=HOST)
        for bucket in self.buckets(fragment):
            self.gather_bucket(bucket, out[bucket.values])
        return out

    def gather_bucket(self, bucket: Bucket, out: torch.Tensor | None = None) -> torch.Tensor:
        if out is None:
            out = torch.empty(bucket.values.stop - bucket.values.start, dtype=torch.float32, device=HOST)
        self._read("exact", "float32", self._wholes(bucket, out))
        return out

    def scatter_bucket(self, bucket: Bucket, values: torch.Tensor) -> None:
        self._write(bucket, values, is_correction=False)

    def swap_in(self, fragment: int, values: torch.Tensor) -> None:
        for bucket in self.buckets(fragment):
            wholes = self._wholes(bucket, values[bucket.values])
            self._calls.run(self._rank.swap_in, list(wholes), wholes=wholes)

    def subtract(self, fragment: int, correction: torch.Tensor) -> None:
        for bucket in self.buckets(fragment):
            self._write(bucket, correction[bucket.values], is_correction=True)

    def is_finite(self, fragment: int) -> bool:
        return all(self._calls.ask(self._rank.is_finite, self.names(fragment)))

    def rounded(
        self, fragment: int, memory: HostMemory = NEW_MEMORY
    ) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
        lives, residuals = {}, {}
        for place in self._places[fragment]:
            name, spec = place.name, self._layout.specs[place.tensor_name]
            if spec.role == "buffer_bits":  # the vector holds them exactly
                continue
            if (dtype := getattr(torch, spec.dtype)) != torch.float32:
                lives[name] = memory.empty(place.shape, dtype)
                self._read("live", spec.dtype, {name: lives[name]})
            if dtype not in EXACT_DTYPES:
                residuals[name] = memory.empty(place.shape, torch.float32)
                self._read("residual", "float32", {name: residuals[name]})
        return lives, residuals

    def _bucket_values(self, fragment: int) -> int:
        return min(super()._bucket_values(fragment), max(BUCKET_VALUES_MIN, self.num_values[fragment] // BUCKETS_MIN))

    def _wholes(self, bucket: Bucket, values: torch.Tensor) -> dict[str, torch.Tensor]:
        start, places = bucket.values.start, self._places[bucket.fragment][bucket.slots]
        return {one.name: values[one.start - start : one.stop - start].view(one.shape) for one in places}

    def _are_replicated(self, names: Iterable[str]) -> bool:
        return all(self._rank.places[name].tensor_name in self._layout.replicated for name in names)

    def _read(self, what: str, dtype: str, wholes: dict[str, torch.Tensor]) -> None:
        if self._are_replicated(wholes):
            for name, out in wholes.items():
                self._rank.read_part(what, name, out)
        else:
            self._calls.run(self._rank.read, what, list(wholes), dtype, wholes=wholes)

    def _write(self, bucket: Bucket, values: torch.Tensor, *, is_correction: bool) -> None:
        wholes = self._wholes(bucket, values)
        is_replicated = self._are_replicated(wholes)
        self._calls.run(self._rank.write, list(wholes), is_correction, is_replicated, values=values, wholes=wholes)
