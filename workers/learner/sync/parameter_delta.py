"""The host's record of a pending delta of parameters, whose arithmetic runs where they are: see `part_deltas`.

The host builds each version and checks its digest. It passes the payloads on to the processes that hold the parameters,
whose own anchors advance by the same additions. Each contribution brings a checksum of those anchors.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import torch
from torch import Tensor

from isles.proto.codec.frame import Buffer
from isles.proto.codec.torch_codec import add_decoded
from isles.proto.errors import UnreachableError
from isles.proto.run.ids import ContributionId
from isles.workers.learner.devices.host_memory import NEW_MEMORY, HostMemory
from isles.workers.learner.sync.decay import shares_of
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.fragment_lock import FragmentLock
from isles.workers.learner.sync.parts import Parts, Quantised
from isles.workers.learner.tensors.flat import FlatModel

UPDATES_MAX: Final = 4
"""Most updates that the parts add at once. After more, they load the version itself."""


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


class ParameterDelta:
    """See `Deltas` for the methods and their threads.

    `delta` has the version that the `parts` hold, but not their residual. `numbers` name what is passed to them.
    """

    def __init__(
        self,
        flat: FlatModel,
        fragment: int,
        delta: PendingDelta[Tensor],
        lock: FragmentLock,
        parts: Parts,
        numbers: Iterator[int],
    ) -> None:
        self._flat, self._fragment, self._delta, self._lock = flat, fragment, delta, lock
        self._parts, self._numbers = parts, numbers
        self._arrival: _Arrival | None = None
        self._has_residual = False

    def restore(self, residual: Tensor | None, own: ContributionId | None) -> None:
        self._delta.open = own
        self._load(residual)

    def newest(self) -> tuple[int, Tensor]:
        with self._lock:
            arrival = self._arrival
            return (self._delta.version, self._delta.anchor) if arrival is None else (arrival.version, arrival.values)

    def advance(
        self,
        version: int,
        values: Tensor,
        merged: ContributionId | None,
        payload: bytes | None,
        updates: Sequence[Buffer],
    ) -> None:
        with self._lock:
            delta, waiting = self._delta, self._arrival
            newest = (waiting or delta).version
            own = payload if merged == delta.open and not (waiting and waiting.own is not None) else None
            fits = not waiting or (waiting.is_chained and len(waiting.updates) + len(updates) <= UPDATES_MAX)
        if version <= newest:
            return
        payloads = [*updates, *([] if own is None else [own])]
        is_chained = fits and version - len(updates) == newest and not self._parts.own.is_closed
        numbers = self._pass_on(payloads) if is_chained else []  # slow, so without the lock
        with self._lock:
            arrival = self._arrival = self._arrival or _Arrival(version, values)
            arrival.version, arrival.values = version, values
            arrival.is_chained &= bool(numbers)
            arrival.received += numbers
            arrival.updates += numbers[: len(updates)]
            if own is not None and merged == delta.open:  # unless a reset has come between
                arrival.own, arrival.own_number = own, numbers[-1] if numbers else None

    def _pass_on(self, payloads: Sequence[Buffer]) -> list[int]:
        numbers = [next(self._numbers) for _ in payloads]
        with suppress(UnreachableError):  # a rank is gone, which the next call of the training thread reports
            for number, payload in zip(numbers, payloads, strict=True):
                self._parts.receive(self._fragment, number, payload)
            return numbers
        return []

    def take(self, instruction: SubmitDelta, codec: str) -> Quantised:
        with self._lock:
            self._delta.open = instruction.id
        number, num_tensors = next(self._numbers), len(self._flat.places(self._fragment))
        self._parts.submit(self._fragment, number, codec, shares_of(instruction.decay, num_tensors))
        return Quantised(instruction, codec, self._parts, number, self._delta.anchor, num_tensors)

    def follow(self, *, is_own: bool) -> object:
        delta = self._delta
        before, arrival = delta.anchor, self._take_arrival()
        if arrival is not None and not arrival.is_chained:
            residual = PendingDelta(before, self._residual()).residual_on(arrival.values, None)
            if arrival.own is not None:
                add_decoded(arrival.own, residual, sign=-1)
            self._load(residual)
        updates, own = (arrival.updates, arrival.own_number) if arrival and arrival.is_chained else ([], None)
        self._parts.follow(self._fragment, updates, own, is_own=is_own)
        self._has_residual = not delta.is_rebased(is_own=is_own) and delta.accounting != "published"
        return None if arrival is None else before

    def reset(self) -> None:
        self._take_arrival(is_reset=True)
        if not self._parts.own.is_closed:
            self._load(None)
        self._flat.scatter(self._fragment, self._delta.anchor)

    def snapshot(self, memory: HostMemory) -> PendingDelta[Tensor]:
        found = self._delta.snapshot()
        found.residual = self._residual(memory)
        return found

    def _take_arrival(self, *, is_reset: bool = False) -> _Arrival | None:
        """Make the newest version the anchor, and free the payloads that the parts will not follow."""
        with self._lock:
            delta, arrival, self._arrival = self._delta, self._arrival, None
            if is_reset or (arrival and arrival.own is not None):
                delta.open = None
            if arrival is None:
                return None
            delta.version, delta.anchor = arrival.version, arrival.values
        followed = [*arrival.updates, arrival.own_number] if arrival.is_chained and not is_reset else []
        if unused := [number for number in arrival.received if number not in followed]:
            self._parts.drop(self._fragment, unused)
        return arrival

    def _load(self, residual: Tensor | None) -> None:
        self._parts.load(self._fragment, self._delta.anchor, residual)
        self._has_residual = residual is not None

    def _residual(self, memory: HostMemory = NEW_MEMORY) -> Tensor | None:
        if not self._has_residual:
            return None
        out = memory.empty([self._flat.num_values[self._fragment]], torch.float32)
        self._parts.read_residual(self._fragment, out)
        return out
