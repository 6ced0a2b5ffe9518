"""A learner's pending deltas, one for each fragment, which two threads use.

    codec thread                            training thread, between inner steps
    advance   pass a newer version on       take       begin a contribution
                                            follow     move the live parameters toward the newest version
                                            reset      discard unmerged work
                                            snapshots  read everything for a checkpoint

Every interleaving gives the same consistent delta (see `delta`).
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from torch import Tensor

from isles.proto.codec.frame import Buffer
from isles.proto.run.features import ABSOLUTE_BUFFERS
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSlice
from isles.proto.run.record import SyncSettings
from isles.workers.learner.devices.host_memory import NEW_MEMORY, HostMemory
from isles.workers.learner.sync.buffer_delta import BufferDelta, TakenBuffers
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.fragment_lock import FragmentLock
from isles.workers.learner.sync.parameter_delta import ParameterDelta
from isles.workers.learner.sync.parts import Parts, Quantised
from isles.workers.learner.tensors.flat import FlatModel

WARM_STEPS: Final = 2
"""Steps after which a GPU's peak memory includes the optimizer's state beside the activations."""

type Taken = Quantised | TakenBuffers
"""A contribution that another thread has yet to encode."""


@dataclass(frozen=True, slots=True)
class CachedVersion:
    """A version's values, [num_values] float32 on the host. Threads share them, so they never change."""

    version: int
    values: Tensor


class Deltas:
    """Keeps each fragment's delta from its first version on. `parts` do the arithmetic for the parameters."""

    def __init__(self, flat: FlatModel, sync: SyncSettings, parts: Parts) -> None:
        self.parts = parts
        self._flat, self._sync = flat, sync
        self._deltas: dict[int, ParameterDelta | BufferDelta] = {}
        self._absolute: list[TensorSlice] = []
        """The buffers that are sent as values."""
        self._numbers = itertools.count()
        self._num_steps = self._num_submitted = 0

    def use_features(self, features: Sequence[str], manifest: Manifest) -> None:
        """Adopt the features of the run record. Call before any delta is opened."""
        assert not self._deltas
        if ABSOLUTE_BUFFERS in features:
            slices = manifest.slices(manifest.fragments[-1].fragment_id)
            self._absolute = [tensor for tensor in slices if tensor.role == "buffer_average"]

    def __iter__(self) -> Iterator[int]:
        """Iterate over the fragments held."""
        return iter(list(self._deltas))

    @property
    def held(self) -> dict[int, CachedVersion]:
        """Fragment -> its newest version."""
        return {fragment: CachedVersion(*self._deltas[fragment].newest()) for fragment in self}

    def restore(
        self, fragment: int, anchor: Tensor, residual: Tensor | None, *, version: int, own: ContributionId | None
    ) -> None:
        """Create a fragment's delta from a checkpoint. `own` is the contribution that remains to be subtracted."""
        self._open(fragment, anchor, version).restore(residual, own)

    def close(self) -> None:
        """Free what a device holds. Afterwards, only `advance`, `reset` and `swap_in` may be called. Idempotent."""
        self.parts.own.close()

    def _open(self, fragment: int, anchor: Tensor, version: int) -> ParameterDelta | BufferDelta:
        pending = PendingDelta.under(self._sync, anchor, version=version)
        lock = FragmentLock(fragment, self._flat.wait_factor)
        if self._flat.fragments[fragment].is_buffers:
            self._deltas[fragment] = BufferDelta(self._flat, fragment, pending, lock, self._absolute)
        else:
            self._deltas[fragment] = ParameterDelta(self._flat, fragment, pending, lock, self.parts, self._numbers)
        return self._deltas[fragment]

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
        """Take `values`, [num_values] float32, if `version` is newer. The first version is adopted by `reset`.

        `merged` is this learner's contribution in that version, if any, and `payload` its bytes, if available.
        `updates` are the payloads of the last versions up to this one, if it was built from them.
        """
        if (delta := self._deltas.get(fragment)) is None:
            self._open(fragment, values, version)
        else:
            delta.advance(version, values, merged, payload, updates)

    # ---------------------------------------------------------------------------------------------- the training thread

    def observe_step(self) -> None:
        """Count an inner step, and note what it has done to the buffers."""
        self._num_steps += 1
        if isinstance(last := self._deltas.get(len(self._flat.fragments) - 1), BufferDelta):
            last.observe_step()

    def take(self, instruction: SubmitDelta, codec: str) -> Taken:
        """Take what another thread needs to encode a contribution. The parameters may change once this returns."""
        delta = self._deltas[instruction.fragment]
        if isinstance(delta, ParameterDelta) and self._num_steps >= WARM_STEPS:
            if not self._num_submitted % self._flat.manifest.num_parameter_fragments:
                self.parts.place()
            self._num_submitted += 1
        return delta.take(instruction, codec)

    def follow(self, fragment: int, *, is_own: bool) -> object:
        """Move the live parameters toward the newest version. `is_own` means that it contains local work.

        Return a possibly last reference to a large vector, so that another thread can free it.
        """
        return self._deltas[fragment].follow(is_own=is_own)

    def reset(self, fragment: int) -> None:
        """Set the live parameters to the newest version, and discard the unmerged work."""
        self._deltas[fragment].reset()

    def swap_in(self) -> dict[int, int]:
        """Swap the newest versions into the model (see `FlatModel.swap_in`). Return fragment -> that version."""
        held = dict(sorted(self.held.items()))
        for fragment, one in held.items():
            self._flat.swap_in(fragment, one.values)
        return {fragment: one.version for fragment, one in held.items()}

    def snapshots(self, memory: HostMemory = NEW_MEMORY) -> dict[int, PendingDelta[Tensor]]:
        """Return fragment -> snapshot. Its vectors are never modified afterwards, or are copies in `memory`."""
        return {fragment: self._deltas[fragment].snapshot(memory) for fragment in self}
