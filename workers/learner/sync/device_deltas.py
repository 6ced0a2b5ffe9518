"""A learner's pending deltas when their arithmetic runs elsewhere: on a GPU, or on several ranks.

The host still builds each version and checks its digest. It passes the payloads on to the processes that hold the
parameters, whose own anchors advance by the same additions (see `part_deltas`). Each contribution brings a checksum of
those anchors. Buffers are small and irregular, and stay with `DeltaBuffers`.
"""

import itertools
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import torch
from torch import Tensor

from isles.proto.codec.frame import Buffer
from isles.proto.errors import UnreachableError
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from isles.workers.learner.devices.host_memory import NEW_MEMORY, HostMemory
from isles.workers.learner.sync.decay import shares_of
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.delta_buffers import UPDATES_MAX, DeltaBuffers, Taken
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.parts import Parts, Quantised
from isles.workers.learner.tensors.flat import FlatModel

WARM_STEPS: Final = 2
"""Steps after which a GPU's peak memory includes the optimizer's state beside the activations."""


@dataclass(slots=True)
class _Arrival:
    """The newest version of a fragment, and the way to it from the anchor."""

    version: int
    values: Tensor
    received: list[int] = field(default_factory=list)
    """The numbers of all payloads that the parts have received for it."""
    updates: list[int] = field(default_factory=list)
    """The numbers of those payloads that are updates from the outer."""
    own: Buffer | None = None
    own_number: int | None = None
    """The own payload, if one of these versions contains it, and its number, if the parts have it."""
    is_chained: bool = True
    """Whether `updates` lead all the way. Otherwise the host computes the correction."""


class DeviceDeltas(DeltaBuffers):
    """Keeps the books on the host. A `PendingDelta` of parameters has the version that the parts hold."""

    def __init__(self, flat: FlatModel, sync: SyncSettings, parts: Parts) -> None:
        super().__init__(flat, sync)
        self.parts = parts
        self._num_fragments = flat.manifest.num_parameter_fragments
        self._numbers = itertools.count()
        self._arrivals: dict[int, _Arrival] = {}
        self._with_residual: set[int] = set()
        self._num_steps = self._num_submitted = 0
        self._is_closed = False

    def restore(
        self, fragment: int, anchor: Tensor, residual: Tensor | None, *, version: int, own: ContributionId | None
    ) -> None:
        if fragment >= self._num_fragments:
            super().restore(fragment, anchor, residual, version=version, own=own)
        else:
            self.open(fragment, anchor, version=version, own=own)
            self._load(fragment, anchor, residual)

    def close(self) -> None:
        self._is_closed = True
        self.parts.own.close()

    # ------------------------------------------------------------------------------------------------- the codec thread

    def advance(
        self,
        fragment: int,
        version: int,
        values: Tensor,
        merged: ContributionId | None,
        payload: bytes | None,
        updates: Sequence[Buffer] = (),
    ) -> None:
        if fragment >= self._num_fragments or fragment not in self._deltas:
            super().advance(fragment, version, values, merged, payload)
            return
        with self._locks[fragment]:
            delta, waiting = self._deltas[fragment], self._arrivals.get(fragment)
            newest = (waiting or delta).version
            own = payload if merged == delta.open and not (waiting and waiting.own is not None) else None
            fits = not waiting or (waiting.is_chained and len(waiting.updates) + len(updates) <= UPDATES_MAX)
        if version <= newest:
            return
        payloads = [*updates, *([] if own is None else [own])]
        is_chained = fits and version - len(updates) == newest and not self._is_closed
        numbers = self._pass_on(fragment, payloads) if is_chained else []  # slow, so without the lock
        with self._locks[fragment]:
            arrival = self._arrivals.setdefault(fragment, _Arrival(version, values))
            arrival.version, arrival.values = version, values
            arrival.is_chained &= bool(numbers)
            arrival.received += numbers
            arrival.updates += numbers[: len(updates)]
            if own is not None and merged == delta.open:  # unless a reset has come between
                arrival.own, arrival.own_number = own, numbers[-1] if numbers else None

    def _pass_on(self, fragment: int, payloads: Sequence[Buffer]) -> list[int]:
        numbers = [next(self._numbers) for _ in payloads]
        with suppress(UnreachableError):  # a rank is gone, which the next call of the training thread reports
            for number, payload in zip(numbers, payloads, strict=True):
                self.parts.receive(fragment, number, payload)
            return numbers
        return []

    # ---------------------------------------------------------------------------------------------- the training thread

    def observe_step(self) -> None:
        self._num_steps += 1
        super().observe_step()

    def take(self, instruction: SubmitDelta, codec: str) -> Taken | Quantised:
        if (fragment := instruction.fragment) >= self._num_fragments:
            return super().take(instruction, codec)
        if self._num_steps >= WARM_STEPS:
            if not self._num_submitted % self._num_fragments:
                self.parts.place()
            self._num_submitted += 1
        with self._locks[fragment]:
            delta = self._deltas[fragment]
            delta.open = instruction.id
        number, num_tensors = next(self._numbers), len(self._flat.fragments[fragment].tensor_names)
        self.parts.submit(fragment, number, codec, shares_of(instruction.decay, num_tensors))
        return Quantised(instruction, codec, self.parts, number, delta.anchor, num_tensors)

    def follow(self, fragment: int, *, is_own: bool) -> object:
        if fragment >= self._num_fragments:
            return super().follow(fragment, is_own=is_own)
        delta = self._deltas[fragment]
        before, arrival = delta.anchor, self._take_arrival(fragment)
        if arrival is not None and not arrival.is_chained:
            old = PendingDelta(before, self._residual(fragment))
            self._load(fragment, arrival.values, self._residual_on(old, arrival.values, arrival.own, is_read=True))
        updates, own = (arrival.updates, arrival.own_number) if arrival and arrival.is_chained else ([], None)
        self.parts.follow(fragment, updates, own, is_own=is_own)
        has_residual = not delta.is_rebased(is_own=is_own) and delta.accounting != "published"
        (self._with_residual.add if has_residual else self._with_residual.discard)(fragment)
        return None if arrival is None else before

    def reset(self, fragment: int) -> None:
        if fragment < self._num_fragments:
            self._take_arrival(fragment, is_reset=True)
            if not self._is_closed:
                self._load(fragment, self._deltas[fragment].anchor, None)
        super().reset(fragment)

    def snapshots(self, memory: HostMemory = NEW_MEMORY) -> dict[int, PendingDelta[Tensor]]:
        found = super().snapshots()
        for fragment in self._with_residual:
            found[fragment].residual = self._residual(fragment, memory)
        return found

    def _newest(self, fragment: int) -> tuple[int, Tensor]:
        arrival = self._arrivals.get(fragment)
        return super()._newest(fragment) if arrival is None else (arrival.version, arrival.values)

    def _take_arrival(self, fragment: int, *, is_reset: bool = False) -> _Arrival | None:
        """Make the newest version the anchor in the books, and free the payloads that the parts will not follow."""
        with self._locks[fragment]:
            delta, arrival = self._deltas[fragment], self._arrivals.pop(fragment, None)
            if is_reset or (arrival and arrival.own is not None):
                delta.open = None
            if arrival is None:
                return None
            delta.version, delta.anchor = arrival.version, arrival.values
        followed = [*arrival.updates, arrival.own_number] if arrival.is_chained and not is_reset else []
        if unused := [number for number in arrival.received if number not in followed]:
            self.parts.drop(fragment, unused)
        return arrival

    def _load(self, fragment: int, anchor: Tensor, residual: Tensor | None) -> None:
        self.parts.load(fragment, anchor, residual)
        (self._with_residual.discard if residual is None else self._with_residual.add)(fragment)

    def _residual(self, fragment: int, memory: HostMemory = NEW_MEMORY) -> Tensor | None:
        if fragment not in self._with_residual:
            return None
        out = memory.empty([self._flat.num_values[fragment]], torch.float32)
        self.parts.read_residual(fragment, out)
        return out
