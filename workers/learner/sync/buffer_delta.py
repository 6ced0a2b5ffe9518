"""The pending delta of the merged buffers. They are small and irregular, so the host computes it on every device."""

from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from isles.proto.codec.buffer_changes import marked
from isles.proto.codec.frame import Buffer
from isles.proto.codec.torch_codec import decode
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import TensorSlice
from isles.workers.learner.devices.host_memory import HostMemory
from isles.workers.learner.sync.changing_buffers import ChangingBuffers
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.fragment_lock import FragmentLock
from isles.workers.learner.tensors.flat import FlatModel


@dataclass(frozen=True, slots=True)
class TakenBuffers:
    """A contribution of buffers that is not encoded yet."""

    take: SubmitDelta
    codec: str
    delta: PendingDelta[Tensor]
    theta: Tensor
    """A copy of the live values, [num_values] float32 on the host."""
    is_ready: bool = True


class BufferDelta:
    """See `Deltas` for the methods and their threads. `absolute` are the tensors that are always sent as values."""

    def __init__(
        self,
        flat: FlatModel,
        fragment: int,
        delta: PendingDelta[Tensor],
        lock: FragmentLock,
        absolute: Sequence[TensorSlice],
    ) -> None:
        self._flat, self._fragment, self._delta, self._lock = flat, fragment, delta, lock
        delta.rule = "rebase"  # changes that other rules defer would go stale
        self._changing: ChangingBuffers | None = None
        if absolute or marked(flat.places(fragment)):
            self._changing = ChangingBuffers(flat, fragment, absolute, delta.version)
            delta.absolute = self._changing.mask

    def restore(self, residual: Tensor | None, own: ContributionId | None) -> None:
        self._delta.residual, self._delta.open = residual, own

    def newest(self) -> tuple[int, Tensor]:
        with self._lock:
            return self._delta.version, self._delta.anchor

    def advance(
        self, version: int, values: Tensor, merged: ContributionId | None, payload: bytes | None, _: Sequence[Buffer]
    ) -> None:
        with self._lock:
            delta = self._delta
            if version <= delta.version:
                return
            if payload is None or merged != delta.open:
                delta.advance(version, values)
            elif self._changing is None:
                delta.advance(version, values, decode(payload, num_values=len(values)))
            else:
                delta.set_anchor(version, values, self._changing.residual_on(delta, values, payload), is_own=True)

    def observe_step(self) -> None:
        if self._changing is not None:
            self._changing.observe_step()

    def take(self, instruction: SubmitDelta, codec: str) -> TakenBuffers:
        with self._lock:
            self._delta.open = instruction.id
            if self._changing is not None:
                self._changing.begin_contribution(self._delta)
            delta = self._delta.snapshot()
        return TakenBuffers(instruction, codec, delta, self._flat.gather(self._fragment))

    def follow(self, *, is_own: bool) -> object:
        with self._lock:
            delta, correction = self._delta, self._delta.residual
            if self._changing is not None:
                self._changing.follow(delta)
            elif correction is not None:
                delta.residual = None
                self._flat.subtract(self._fragment, correction)
        return correction

    def reset(self) -> None:
        with self._lock:
            self._flat.scatter(self._fragment, self._delta.reset())
            if self._changing is not None:
                self._changing.reset(self._delta.version)

    def snapshot(self, _: HostMemory) -> PendingDelta[Tensor]:
        with self._lock:
            return self._delta.snapshot()
