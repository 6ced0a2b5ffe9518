"""The processes that hold a learner's parameters, and a contribution that they are quantising."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from isles.proto.codec.frame import Buffer, Encoded
from isles.proto.codec.parallel import run_spans
from isles.proto.errors import PayloadError
from isles.proto.run.record import SyncSettings
from isles.workers.learner.devices import room
from isles.workers.learner.sync.decay import Decay
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.parcels import CHECKSUM_MASK, Assembly, Share
from isles.workers.learner.sync.part_deltas import PartDeltas, Tensors
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.windows import whole_parts


class Parts:
    """The processes that hold the parameters: here, this one alone. Each method runs that of `PartDeltas` on all."""

    def __init__(self, own: PartDeltas, flat: FlatModel) -> None:
        self.own = own
        self._flat = flat

    @classmethod
    def alone(
        cls, flat: FlatModel, sync: SyncSettings, device: torch.device, has_room: Callable[..., bool] = room.has_room
    ) -> Parts:
        """Create them for a model that this process holds whole. See `PartDeltas`."""
        slots = flat.slots()
        held = whole_parts(slot.place for slot in slots.values())
        return cls(PartDeltas(flat.manifest, sync, slots, held, device, has_room), flat)

    def receive(self, fragment: int, number: int, payload: Buffer) -> None:
        """For the codec thread."""
        self.own.receive(fragment, number, payload)

    @contextmanager
    def shares(self, fragment: int, number: int, codec_name: str) -> Iterator[list[Share]]:
        """Yield the shares of a contribution, once the own one is ready, and then free them. For the codec thread."""
        parcel = self.own.submitted(number)
        try:
            self.own.finish(number)
            yield [] if parcel is None else [Share(self.own.owned(fragment), parcel.memory)]
        finally:
            self.own.release(number)

    def submit(self, fragment: int, number: int, codec_name: str, shares: Sequence[float]) -> None:
        self.own.submit(fragment, number, codec_name, shares)

    def follow(self, fragment: int, updates: Sequence[int], own: int | None, *, is_own: bool) -> None:
        self.own.follow(fragment, updates, own, is_own)

    def drop(self, fragment: int, numbers: Sequence[int]) -> None:
        self.own.drop(fragment, numbers)

    def place(self) -> None:
        self.own.place()

    def load(self, fragment: int, anchor: Tensor, residual: Tensor | None) -> None:
        """Set the anchor and the residual from whole vectors on the host."""
        self.own.load(
            fragment, self._named(fragment, anchor), None if residual is None else self._named(fragment, residual)
        )

    def read_residual(self, fragment: int, out: Tensor) -> None:
        for name, view in self._named(fragment, out).items():
            self.own.read_residual(fragment, name, view)

    def _named(self, fragment: int, vector: Tensor) -> Tensors:
        names = [place.name for place in self._flat.places(fragment)]
        return dict(zip(names, self._flat.views(fragment, vector), strict=True))


@dataclass(frozen=True, slots=True)
class Quantised:
    """A contribution that the parts are quantising."""

    take: SubmitDelta
    codec: str
    parts: Parts
    number: int
    anchor: Tensor
    """The verified version that their anchors must equal."""
    num_tensors: int

    @property
    def is_ready(self) -> bool:
        return (parcel := self.parts.own.submitted(self.number)) is None or parcel.is_ready

    def encode(self) -> tuple[Encoded, Decay]:
        """Return the payload, and the decay that it bears out. Raises PayloadError if an anchor is wrong."""
        with self.parts.shares(self.take.fragment, self.number, self.codec) as shares:
            assembly = Assembly(self.codec, self.num_tensors, len(self.anchor), shares)
            if assembly.checksum != _checksum(self.anchor):
                raise PayloadError(
                    f"The copy of the global parameters of fragment {self.take.fragment} that this worker computes "
                    "with has changed by itself, and is loaded again. If this recurs, check the GPU and the memory."
                )
            pairs = zip(self.take.decay, assembly.has_still_part, strict=False)
            return assembly.encode(), tuple(0.0 if is_still else amount for amount, is_still in pairs)


def _checksum(values: Tensor) -> int:
    bits = values.numpy().view(np.uint32)
    return sum(run_spans(lambda first, last: int(bits[first:last].sum(dtype=np.uint32)), bits.size)) & CHECKSUM_MASK
