"""A learner's pending deltas on the host, updated in place by two threads. See `device_deltas` for GPUs and ranks.

    codec thread                            training thread, between inner steps
    advance   make a version the anchor     take       copy a fragment to encode
    release   end that use                  follow     move the live parameters toward the anchor
                                            reset      discard unmerged work
                                            snapshots  read everything for a checkpoint

Every interleaving gives the same consistent delta (see `delta`). A version that is not applied yet costs one fragment
of memory: its correction overwrites the old anchor, unless that still has a reader.
"""

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from threading import Lock
from typing import Final

import torch

from isles.proto.codec.buffer_changes import marked
from isles.proto.codec.chunks import spans
from isles.proto.codec.frame import Buffer
from isles.proto.codec.torch_codec import add_decoded
from isles.proto.errors import HangError
from isles.proto.run.features import ABSOLUTE_BUFFERS
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest, TensorSlice
from isles.proto.run.record import SyncSettings
from isles.workers.learner.devices.host_memory import NEW_MEMORY, HostMemory
from isles.workers.learner.devices.pinned import allocate_plain
from isles.workers.learner.sync.changing_buffers import ChangingBuffers
from isles.workers.learner.sync.decay import shares_of
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.directions import Directions
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.parts import Quantised
from isles.workers.learner.tensors.flat import FlatModel, FlatViews

WAIT_SECONDS: Final = 60.0
"""Lock timeout. A lock is normally held about as long as decoding a fragment takes."""
CHUNK_VALUES: Final = 1 << 15
"""Values handled at a time: 128 KiB, so that three such chunks stay in a core's own cache."""
UPDATES_MAX: Final = 4
"""Most updates that a GPU or the ranks add at once. After more, they load the version itself."""
CHECKPOINT: Final = "checkpoint"
"""Marks a reader that never releases the buffers."""


@dataclass(frozen=True, slots=True)
class CachedVersion:
    """A version's values, [num_values] float32 on the host.

    Threads share them, so they must not change until a newer version of the fragment is cached.
    """

    version: int
    values: torch.Tensor


@dataclass(frozen=True, slots=True)
class Taken:
    """A contribution that the host has yet to encode."""

    take: SubmitDelta
    codec: str
    delta: PendingDelta[torch.Tensor]
    """A snapshot of the pending delta."""
    theta: torch.Tensor
    """A private copy of the live parameters, [num_values] float32 on the host. Encoding may overwrite it."""
    directions: Directions | None = None
    """Finds the delta's factors. None for buffers."""


class _FragmentLock:
    """The lock of one fragment's delta, with a timeout."""

    def __init__(self, fragment: int, wait_factor: float) -> None:
        self._fragment = fragment
        self._wait_factor = wait_factor
        self._lock = Lock()

    def __enter__(self) -> None:
        seconds = WAIT_SECONDS * self._wait_factor
        if not self._lock.acquire(timeout=seconds):
            raise HangError(
                f"Another thread of this worker did not release fragment {self._fragment} within {seconds:g} s. "
                "Check whether the machine is out of memory."
            )

    def __exit__(self, *_: object) -> None:
        self._lock.release()


class DeltaBuffers:
    """One pending delta per fragment."""

    def __init__(self, flat: FlatModel, sync: SyncSettings) -> None:
        self.is_inconsistent = False
        """Whether an exception left a delta partly updated and unusable."""
        self._flat = flat
        self._sync = sync
        self._deltas: dict[int, PendingDelta[torch.Tensor]] = {}
        self._locks = [_FragmentLock(fragment, flat.wait_factor) for fragment, _ in enumerate(flat.num_values)]
        self._readers: dict[int, object] = {}
        """Fragment -> the reader that shares its vectors."""
        self._corrections: dict[int, FlatViews] = {}
        """Fragment -> its residual, ready to be subtracted from the live parameters."""
        self._absolute: list[TensorSlice] = []
        """The buffers that are sent as values."""
        self._changing: dict[int, ChangingBuffers] = {}
        self._directions: dict[int, Directions] = {}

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
        """Fragment -> the version whose values are its anchor."""
        return {fragment: CachedVersion(delta.version, delta.anchor) for fragment, delta in self._deltas.items()}

    def open(
        self,
        fragment: int,
        anchor: torch.Tensor,
        residual: torch.Tensor | None = None,
        *,
        version: int,
        own: ContributionId | None = None,
    ) -> None:
        """Create a fragment's delta. `own` is the contribution that remains to be subtracted."""
        delta = PendingDelta.under(self._sync, anchor, residual, version)
        if self._flat.fragments[fragment].is_buffers:  # buffer changes that other rules defer would go stale
            delta.rule = "rebase"
            if self._absolute or marked(self._flat.places(fragment)):
                self._changing[fragment] = ChangingBuffers(self._flat, fragment, self._absolute, version)
                delta.absolute = self._changing[fragment].mask
        delta.open = own
        self._deltas[fragment] = delta

    def restore(
        self,
        fragment: int,
        anchor: torch.Tensor,
        residual: torch.Tensor | None,
        *,
        version: int,
        own: ContributionId | None,
    ) -> None:
        """Create a fragment's delta from a checkpoint, on the training thread."""
        self.open(fragment, anchor, residual, version=version, own=own)

    def close(self) -> None:
        """Free what a device holds. Afterwards, only `advance`, `reset` and `swap_in` may be called. Idempotent."""

    # ------------------------------------------------------------------------------------------------- the codec thread

    def advance(
        self,
        fragment: int,
        version: int,
        values: torch.Tensor,
        merged: ContributionId | None,
        payload: bytes | None,
        updates: Sequence[Buffer] = (),
    ) -> None:
        """Make `values`, [num_values] float32, the anchor if `version` is newer.

        `merged` is this learner's contribution in that version, if any, and `payload` its bytes, if available.
        `updates` are the payloads of the last versions up to this one, if it was built from them.
        """
        with self._locks[fragment]:
            delta = self._deltas.get(fragment)
            if delta is None:
                self.open(fragment, values, version=version)
            elif version > delta.version:
                own = payload if merged == delta.open else None
                if own is not None and fragment in self._changing:
                    residual = self._changing[fragment].residual_on(delta, values, own)
                else:
                    residual = self._residual_on(delta, values, own, is_read=fragment in self._readers)
                delta.set_anchor(version, values, residual, is_own=own is not None)
                self._readers.pop(fragment, None)
                self._corrections[fragment] = self._flat.views(fragment, residual)

    def release(self, named: ContributionId) -> None:
        """Release the buffers of a contribution whose encoding has finished or failed."""
        with self._locks[named.fragment]:
            if self._readers.get(named.fragment) == named:
                del self._readers[named.fragment]

    def _residual_on(
        self, delta: PendingDelta[torch.Tensor], newer: torch.Tensor, own: Buffer | None, *, is_read: bool
    ) -> torch.Tensor:
        """Compute `delta.residual_on(newer, decoded)` bit for bit, reusing the anchor unless it has a reader."""
        out = torch.empty_like(newer) if is_read else delta.anchor
        try:
            for first, last in spans(newer.numel(), CHUNK_VALUES):
                part = torch.sub(delta.anchor[first:last], newer[first:last], out=out[first:last])
                if delta.residual is not None:
                    part += delta.residual[first:last]
            if own is not None:
                add_decoded(own, out, sign=-1)
        except BaseException:
            self.is_inconsistent = True
            raise
        return out

    # ------------------------------------------------------------------------------------------- the training thread

    def observe_step(self) -> None:
        """Note what an inner step has done to the buffers, if that is wanted."""
        for buffers in list(self._changing.values()):
            buffers.observe_step()

    def take(self, instruction: SubmitDelta, codec: str) -> Taken | Quantised:
        """Take what another thread needs to encode a contribution. The parameters may change once this returns."""
        fragment, delta = instruction.fragment, self.borrow(instruction.id)
        places = self._flat.places(fragment)
        if fragment not in self._directions and not places[0].is_buffers:
            self._directions[fragment] = Directions.of_fragment(places, self._flat.parameters(fragment))
        if directions := self._directions.get(fragment):
            directions.observe(codec, shares_of(instruction.decay, len(places)))
        theta = allocate_plain(delta.anchor.nbytes).view(torch.float32)
        return Taken(instruction, codec, delta, self._flat.gather(fragment, theta), directions)

    def borrow(self, named: ContributionId) -> PendingDelta[torch.Tensor]:
        """Return a snapshot to encode as contribution `named`. It stays unchanged until `release`."""
        with self._locks[named.fragment]:
            delta = self._deltas[named.fragment]
            delta.open = named
            if named.fragment in self._changing:
                self._changing[named.fragment].begin_contribution(delta)
            self._readers.setdefault(named.fragment, named)
            return delta.snapshot()

    def follow(self, fragment: int, *, is_own: bool) -> object:
        """Move the live parameters toward the anchor. `is_own` means that the version contains local work.

        Return a possibly last reference to a large buffer, so that another thread can free it.
        """
        directions = self._directions.get(fragment)
        with self._locks[fragment], directions.following() if directions else nullcontext():
            delta, correction = self._deltas[fragment], self._corrections.pop(fragment, None)
            if fragment in self._changing:
                self._changing[fragment].follow(delta)
            elif not delta.is_rebased(is_own=is_own):
                self._follow_in_buckets(fragment, delta)
            elif delta.residual is not None:
                correction = correction or self._flat.views(fragment, delta.residual)
                delta.residual = None
                self._flat.subtract(fragment, correction)
            return correction

    def reset(self, fragment: int) -> None:
        """Set the live parameters to the anchor and discard the unmerged work."""
        with self._locks[fragment]:
            self._corrections.pop(fragment, None)
            if directions := self._directions.get(fragment):
                directions.forget()
            self._flat.scatter(fragment, self._deltas[fragment].reset())
            if fragment in self._changing:
                self._changing[fragment].reset(self._deltas[fragment].version)

    def swap_in(self) -> dict[int, int]:
        """Swap the anchors into the model (see `FlatModel.swap_in`). Return fragment -> the version that it holds."""
        versions = {}
        for fragment in sorted(self):
            with self._locks[fragment]:
                versions[fragment], values = self._newest(fragment)
                self._flat.swap_in(fragment, values)
        return versions

    def _newest(self, fragment: int) -> tuple[int, torch.Tensor]:
        return self._deltas[fragment].version, self._deltas[fragment].anchor

    def snapshots(self, memory: HostMemory = NEW_MEMORY) -> dict[int, PendingDelta[torch.Tensor]]:
        """Return fragment -> snapshot. Its vectors are never modified afterwards, or are copies in `memory`."""
        found = {}
        for fragment in self:
            with self._locks[fragment]:
                self._readers[fragment] = CHECKPOINT
                found[fragment] = self._deltas[fragment].snapshot()
        return found

    def _follow_in_buckets(self, fragment: int, delta: PendingDelta[torch.Tensor]) -> None:
        """Apply the element-wise rule one bucket at a time, to bound temporary memory."""
        residual = delta.residual
        is_being_read = fragment in self._readers
        out = torch.empty_like(delta.anchor) if residual is None or is_being_read else residual
        for bucket in self._flat.buckets(fragment):
            span = bucket.values
            part = replace(delta, anchor=delta.anchor[span], residual=None if residual is None else residual[span])
            self._flat.scatter_bucket(bucket, part.follow(self._flat.gather_bucket(bucket), is_own=True))
            if part.residual is not None:
                out[span] = part.residual
        delta.residual = None if delta.accounting == "published" else out
