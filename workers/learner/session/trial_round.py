"""Time a round's arithmetic on a worker's GPU, for `isles plan`. The weights keep their values."""

from typing import Final

import torch

from isles.proto.codec.torch_codec import HOST, encode
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.clock import Clock
from isles.workers.learner.devices.room import has_room
from isles.workers.learner.sync.part_deltas import PartDeltas, work_device
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.learner.tensors.windows import whole_parts

NUM_ROUNDS: Final = 4
"""The quickest counts. The first ones load kernels and pin memory."""
DECAY_SHARE: Final = 0.01
"""Any share makes the round look for still rows, as in most runs."""


def time_round(tensors: ModelTensors, manifest: Manifest, sync: SyncSettings, clock: Clock) -> float | None:
    """Return the seconds per value for which a typical fragment's round holds a GPU up, or None without one."""
    flat = FlatModel(tensors, manifest)
    if (device := work_device(flat.slots(), is_async=True)) == HOST:
        return None
    by_size = sorted(manifest.fragments[: manifest.num_parameter_fragments], key=lambda one: one.num_values)
    typical = by_size[len(by_size) // 2]
    fragment = typical.fragment_id
    names = [place.name for place in flat.places(fragment)]
    times_larger = sum(one.num_values for one in by_size) // typical.num_values

    def has_room_for_all(device: torch.device, size_bytes: int, *, is_held: bool) -> bool:
        return has_room(device, times_larger * size_bytes, is_held=is_held)

    slots = {name: slot for name, slot in flat.slots().items() if name in names}
    deltas = PartDeltas(manifest, sync, slots, whole_parts(flat.places(fragment)), device, has_room_for_all)
    deltas.load(fragment, dict(zip(names, flat.views(fragment, flat.gather(fragment)), strict=True)), None)
    deltas.place()
    nothing, seconds = encode(sync.codec_down, torch.zeros(typical.num_values, dtype=torch.float32, device=HOST)), []
    for number in range(NUM_ROUNDS):
        for term in range(2):
            deltas.receive(fragment, term, nothing)
        torch.cuda.synchronize(device)
        begun = clock.now()
        deltas.submit(fragment, number, sync.codec_up, [DECAY_SHARE] * len(names))
        deltas.follow(fragment, [0], 1, is_own=True)
        torch.cuda.current_stream(device).synchronize()
        seconds.append(clock.now() - begun)
        torch.cuda.synchronize(device)
        deltas.release(number)
    return min(seconds) / typical.num_values
