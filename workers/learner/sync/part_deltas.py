"""The arithmetic of a round for the parameters that one process holds, on their device.

    submit   quantise(anchor - theta + residual)        ->  a parcel, which another thread compresses
    follow   theta += updates + own; anchor += updates  <-  parcels, which another thread has decompressed

Both only queue work on the training stream, between two steps, so each sees whole steps, whatever runs the optimizer.
Under rebase, the parameters move without the anchor. Replicas therefore need none, and stay equal bit for bit.

A GPU with ample room holds the anchor and the residuals. Otherwise they are in pinned host memory, and the work that
needs the anchor runs on a side stream, from a snapshot of the parameters. A CPU leaves quantising to the other thread.
"""

import operator
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final

import torch
from torch import Tensor

from isles.proto.codec.dispatch import uses_kernels
from isles.proto.codec.frame import Buffer
from isles.proto.codec.registry import packed_codec
from isles.proto.codec.torch_codec import HOST, empty_vector
from isles.proto.codec.torch_levels import quantise
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import SyncSettings
from isles.workers.learner.devices import room
from isles.workers.learner.devices.fork_safety import keep_after_fork
from isles.workers.learner.devices.host_memory import HostMemory
from isles.workers.learner.devices.pinned import Parcel, ParcelPool, fetch, has_streams, store
from isles.workers.learner.devices.side_stream import SideStream
from isles.workers.learner.devices.uploads import upload
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.parcels import Group, Received, contribution_layout, receive
from isles.workers.learner.sync.window_state import WindowState
from isles.workers.learner.tensors.dtensors import Part
from isles.workers.learner.tensors.slots import TensorSlot
from isles.workers.learner.tensors.windows import Window, find_windows

Tensors = Mapping[str, Tensor]
"""Name -> this process's part of a tensor, float32 on the host."""

PARCEL_FRAGMENTS: Final = 4
"""Pinned memory for parcels, in float32 copies of the largest fragment. That is room for some 20 payloads."""
SNAPSHOT_WINDOWS: Final = 4
"""Most windows that wait for the side stream: a fragment of the usual size. A larger one holds training up."""


def work_device(slots: Mapping[str, TensorSlot], *, is_async: bool) -> torch.device:
    """Return the one GPU that holds all these tensors, or else the host."""
    devices = {slot.live.device for slot in slots.values()}
    return devices.pop() if is_async and len(devices) == 1 and all(map(has_streams, devices)) else HOST


def _in_place[**Arguments](method: Callable[Arguments, None]) -> Callable[Arguments, None]:
    """Leave autograd out. Also leave inference mode, whose tensors could not be changed after it."""
    return torch.inference_mode(mode=False)(torch.no_grad()(method))


class PartDeltas:
    """One process's part of the pending deltas. Methods are for the training thread unless they say otherwise.

    Args:
        manifest: The run's fragments.
        sync: The run's apply rule.
        slots: The parameters of which this process holds values.
        parts: Which values those are.
        device: Where to compute.
        has_room: Decides where a GPU's vectors are kept.
    """

    def __init__(
        self,
        manifest: Manifest,
        sync: SyncSettings,
        slots: Mapping[str, TensorSlot],
        parts: Mapping[str, Part],
        device: torch.device,
        has_room: Callable[..., bool] = room.has_room,
    ) -> None:
        self.device = device
        self.is_on_device = not has_streams(device)
        """Whether the anchor is where the arithmetic is."""
        self.is_closed = False
        self._fragments = manifest.fragments[: manifest.num_parameter_fragments]
        self._has_room = has_room
        self._rule = PendingDelta.under(sync, torch.empty(0))
        self.needs_all_anchors = sync.apply_rule != "rebase"
        """Whether the rule needs an anchor and a residual for replicas too."""
        self._rounded = [slot for slot in slots.values() if slot.is_rounded]
        self._states = [
            [WindowState(one, slots, device) for one in find_windows(manifest.slices(fragment.fragment_id), parts)]
            for fragment in self._fragments
        ]
        largest = max(fragment.num_values for fragment in self._fragments)
        uses_kernels(largest)  # compile now: later, a data loader could fork while numba holds its locks
        self._pool = ParcelPool(PARCEL_FRAGMENTS * 4 * max(largest, 1 << 16) if has_streams(device) else 0)
        self._received: list[dict[int, Received]] = [{} for _ in self._fragments]
        self._submitted: dict[int, Parcel] = {}
        self._deferred: dict[int, list[Callable[[], None]]] = {}
        """A contribution's number -> the quantising that a CPU leaves to another thread."""
        self._slabs = HostMemory(is_pinned=True)
        self._pinned: HostMemory | None = None
        self._side: SideStream | None = None
        """Both are set while the vectors are streamed from the host."""
        keep_after_fork(self)

    # ---------------------------------------------------------------------------------------------------- other threads

    def receive(self, fragment: int, number: int, payload: Buffer) -> None:
        """Keep this process's share of a payload for `follow`. Raises PayloadError."""
        windows = [state.window for state in self._states[fragment]]
        num_values = self._fragments[fragment].num_values
        self._received[fragment][number] = receive(payload, num_values, windows, self._pool.reuse)

    def owned(self, fragment: int) -> list[Window]:
        return [state.window for state in self._states[fragment] if state.window.is_owned]

    def submitted(self, number: int) -> Parcel | None:
        """Return this process's share of a contribution, if it has one. It may not be ready."""
        return self._submitted.get(number)

    def finish(self, number: int) -> None:
        """Complete that share, once it is ready."""
        for write in self._deferred.pop(number, ()):
            write()

    def release(self, number: int) -> None:
        """Free that share."""
        if (parcel := self._submitted.pop(number, None)) is not None:
            self._pool.put_back(parcel)

    # ----------------------------------------------------------------------------------------------------------- rounds

    @_in_place
    def submit(self, fragment: int, number: int, codec_name: str, shares: Sequence[float]) -> None:
        """Queue this process's share of contribution `number`. `shares` are what the decay took of each tensor."""
        if not (states := [state for state in self._states[fragment] if state.window.is_owned]):
            return
        layout, side = contribution_layout(codec_name, len(shares), self.owned(fragment)), self._side
        parcel, (header, *groups) = self._pool.take(layout.size_bytes), layout.groups
        run = self._deferred.setdefault(number, []).append if self.device == HOST else operator.call
        with side.running() if side else nullcontext():
            totals = torch.zeros(len(shares) + 1, dtype=torch.int32, device=self.device)
            taken = upload(torch.tensor(shares, dtype=torch.float32, device=HOST), self.device) if any(shares) else None
        for state, group in zip(states, groups, strict=True):
            state.directions.observe(codec_name, shares)
            with side.buffer() if side else nullcontext() as buffer:
                values = state.read(buffer)
                with side.running() if side else nullcontext():
                    thetas = [] if taken is None else state.still_rows.sample(values)
                    self._make_delta(state, values, totals[-1])
                    if taken is not None:
                        run(partial(state.still_rows.count, thetas, values, taken, totals))
                    run(partial(_write, state, codec_name, values, group, parcel))
                    del values, thetas  # before the next window is read
        with side.running() if side else nullcontext():
            run(partial(header.write, parcel.memory, [totals], non_blocking=parcel.is_pinned))
            parcel.seal(self.device)
        self._submitted[number] = parcel

    def _make_delta(self, state: WindowState, theta: Tensor, checksum: Tensor) -> None:
        """Turn `theta` into `PendingDelta.contribution`, and add the anchor's bits to `checksum`."""
        assert state.anchor is not None
        anchor = fetch(state.anchor, self.device)
        checksum.add_(anchor.view(torch.int32).sum(dtype=torch.int32))
        torch.sub(anchor, theta, out=theta)
        if state.residual is not None:
            theta += fetch(state.residual, self.device)

    @_in_place
    def follow(self, fragment: int, updates: Sequence[int], own: int | None, is_own: bool) -> None:
        """Advance by received `updates`, which may contain `own`, and then do what `PendingDelta.follow` does."""
        terms = [self._received[fragment].pop(number) for number in (*updates, *([] if own is None else [own]))]
        for term in terms:
            term.parcel = self._pool.pin(term.parcel)
        states = self._states[fragment]
        side = self._side if self._rule.is_rebased(is_own=is_own) else None

        if self._side is not None and (side is None or any(one.residual is not None for one in states)):
            self._side.join()
        for at, state in enumerate(states):
            anchor = None if side or state.anchor is None else fetch(state.anchor, self.device)
            residual = None if state.residual is None else fetch(state.residual, self.device)
            for term in terms[: len(updates)]:
                negated = term.values(at, self.device)
                if anchor is not None:
                    anchor -= negated
                residual = negated if residual is None else negated.add_(residual)
            if own is not None:
                residual = terms[-1].values(at, self.device, residual)
            self._follow_window(state, anchor, residual, is_own=is_own)
        with side.running() if side else nullcontext():
            for at, state in enumerate(states if side and updates else ()):
                if state.anchor is not None:
                    anchor = fetch(state.anchor, self.device)
                    for term in terms[: len(updates)]:
                        anchor -= term.values(at, self.device)
                    store(state.anchor, anchor)
            for term in terms:
                term.parcel.seal(self.device)
                self._pool.put_back(term.parcel)

    def _follow_window(
        self, state: WindowState, anchor: Tensor | None, residual: Tensor | None, *, is_own: bool
    ) -> None:
        """Follow with the new `residual`, and keep the new `anchor` if it is given."""
        with state.directions.following():
            if not self._rule.is_rebased(is_own=is_own):
                assert anchor is not None
                delta = replace(self._rule, anchor=anchor, residual=residual)
                state.write(delta.follow(state.read(), is_own=is_own))
                residual = delta.residual
            elif residual is not None:
                state.subtract(residual)
                residual = None
        if anchor is not None and state.anchor is not None:
            store(state.anchor, anchor)
        self._keep_residual(state, residual)

    def drop(self, fragment: int, numbers: Sequence[int]) -> None:
        """Free received payloads that will not be followed."""
        for number in numbers:
            self._pool.put_back(self._received[fragment].pop(number).parcel)

    # ---------------------------------------------------------------------------------------------------------- vectors

    @_in_place
    def load(self, fragment: int, anchor: Tensors, residual: Tensors | None) -> None:
        """Replace a fragment's anchor and residual. A process that needs no anchor may be given none."""
        self._join()
        for state in self._states[fragment]:
            state.directions.forget()
            if state.window.is_owned or self.needs_all_anchors:
                state.anchor = self._keep(_joined(state.window, anchor), state.anchor)
            self._keep_residual(state, None if residual is None else _joined(state.window, residual))

    @_in_place
    def read_residual(self, fragment: int, name: str, out: Tensor) -> None:
        """Copy the residual of this process's part of a tensor."""
        self._join()
        for state in self._states[fragment]:
            assert state.residual is not None
            for piece, view in zip(state.window.pieces, state.window.views(state.residual), strict=True):
                if piece.place.name == name:
                    piece.in_held(out).copy_(fetch(view, self.device))

    @_in_place
    def place(self) -> None:
        """Move the vectors to the GPU while it has ample room, and otherwise to pinned memory."""
        if not has_streams(self.device):
            return
        states = [state for states in self._states for state in states]
        num_anchored = sum(state.window.size for state in states if state.anchor is not None)
        num_rounded = sum(slot.live.numel() for slot in self._rounded)
        size_bytes = 4 * ((1 + self.needs_all_anchors) * num_anchored + num_rounded)
        is_on_device = self._has_room(self.device, size_bytes, is_held=self.is_on_device)
        if is_on_device == self.is_on_device and (is_on_device or self._side is not None):
            return
        self._join()
        self.is_on_device, self._side = is_on_device, None
        self._pinned = None if is_on_device else self._slabs
        room.release_cache(self.device)  # a vector within a cached block would keep the next step from using it whole
        for state in states:
            state.anchor, state.residual_memory = None if state.anchor is None else self._keep(state.anchor), None
            self._keep_residual(state, state.residual)
        for slot in self._rounded:
            slot.rounding_residual = self._keep(slot.residual())
        if is_on_device:
            self._slabs.rewind()
        else:
            room.release_cache(self.device)
            self._side = self._make_side_stream()

    def close(self) -> None:
        """Free the anchors and residuals. Idempotent."""
        self.is_closed, self._side = True, None
        for state in (state for states in self._states for state in states):
            state.anchor = state.residual = state.residual_memory = None

    def _make_side_stream(self) -> SideStream:
        owned = [self.owned(fragment.fragment_id) for fragment in self._fragments]
        size = max((window.size for windows in owned for window in windows), default=0)
        return SideStream(self.device, size, min(SNAPSHOT_WINDOWS, max(map(len, owned))))

    def _join(self) -> None:
        if self._side is not None:
            self._side.join()

    def _keep_residual(self, state: WindowState, residual: Tensor | None) -> None:
        state.residual = None if residual is None else self._keep(residual, state.residual_memory)
        if state.residual is not None or not (self.needs_all_anchors or self._pinned):  # a slab is never freed
            state.residual_memory = state.residual

    def _keep(self, values: Tensor, old: Tensor | None = None) -> Tensor:
        """Return a copy where the vectors are kept, in the memory of `old` if there is one."""
        if old is not None:
            values = fetch(values, self.device)  # the write must follow the queued copies of `old`
        elif self._pinned is not None:
            old = self._pinned.empty(values.shape, torch.float32)
        else:
            old = empty_vector(values.numel(), self.device if self.is_on_device else HOST).view(values.shape)
        store(old, values)
        return old


def _write(state: WindowState, codec_name: str, delta: Tensor, group: Group, parcel: Parcel) -> None:
    """Fill a window's group of `contribution_layout`."""
    results = [delta]
    if (codec := packed_codec(codec_name)) and state.window.spans:
        factors, coarseness = state.directions.separate(codec_name, delta)
        results = [*quantise(codec, delta, coarseness), *chain.from_iterable(factors)]
    group.write(parcel.memory, results, non_blocking=parcel.is_pinned)


def _joined(window: Window, tensors: Tensors) -> Tensor:
    return torch.cat([piece.in_held(tensors[piece.place.name]).reshape(-1) for piece in window.pieces])
