"""A learner's deltas without threads or a broker, with the arithmetic on the host or in windows."""

import torch
from torch import nn

from isles.proto.codec.torch_codec import decode, encode
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import NO_STRIPES, Manifest
from isles.proto.run.record import SyncSettings
from isles.workers.learner.comm.delta_encoding import encode_delta
from isles.workers.learner.sync.delta_buffers import DeltaBuffers
from isles.workers.learner.sync.device_deltas import DeviceDeltas
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.part_deltas import PartDeltas
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.learner.tensors.windows import whole_parts
from support.wait import until

SHAPES = [(40, 90), (11, 9), (20, 3, 4, 5), (2100,), (5,), (), (0,)]
STRIPES = {"0": 2, "1": 2, "2": 2}


def make_model(device, dtypes=(torch.float32,), shapes=SHAPES):
    generator = torch.Generator().manual_seed(1)
    values = [
        torch.randn(one, generator=generator).to(device, dtypes[at % len(dtypes)]) for at, one in enumerate(shapes)
    ]
    return nn.ParameterList(one.t() if one.shape == (11, 9) else one for one in values)


class Worker:
    """Uses windows if `has_room` is not None. A test may change it, and call `own.place`."""

    def __init__(self, model, has_room=None, num_fragments=2, stripes=NO_STRIPES, **sync):
        self.model, self.has_room, self.sync = model, has_room, SyncSettings(**sync)
        tensors = describe(model)
        self.flat = flat = FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, num_fragments, stripes))
        self.deltas, self.own = DeltaBuffers(flat, self.sync), None
        if has_room is not None:
            held = whole_parts(slot.place for slot in flat.slots().values())
            self.own = PartDeltas(flat.manifest, self.sync, flat.slots(), held, flat.device, self._has_room)
            self.deltas = DeviceDeltas(flat, self.sync, Parts(self.own, flat))
        self.heads = [flat.gather(fragment) for fragment in range(num_fragments)]
        self.versions, self._num_taken = [0] * num_fragments, 0
        for fragment, head in enumerate(self.heads):
            self.deltas.advance(fragment, 0, head.clone(), None, None)
            self.deltas.reset(fragment)
        if self.own is not None:
            self.own.place()

    def _has_room(self, *_, **__):
        return self.has_room

    def take(self, fragment, codec="step1.5", decay=()):
        self._num_taken += 1
        named = ContributionId("us-0", fragment, "a" * 16, self._num_taken)
        return self.deltas.take(SubmitDelta(fragment, named, 0, 1, 1, 1.0, {}, decay=decay), codec)

    def encode(self, taken):
        until(lambda: getattr(taken, "is_ready", True), "the device")
        try:
            return encode_delta(taken, self.flat)
        finally:
            self.deltas.release(taken.take.id)

    def receive(self, fragment, updates, merged=None, payload=None, *, is_snapshot=False):
        """Advance by these payloads, as the outer has."""
        for update in updates:
            self.heads[fragment] = self.heads[fragment] + decode(update, num_values=len(self.heads[fragment]))
        self.versions[fragment] += len(updates)
        head = self.heads[fragment].clone()
        self.deltas.advance(fragment, self.versions[fragment], head, merged, payload, () if is_snapshot else updates)

    def update(self, fragment, codec="step1.5", seed=0):
        return encode(codec, torch.randn(len(self.heads[fragment]), generator=torch.Generator().manual_seed(seed)) / 8)

    @torch.no_grad()
    def train(self, seed=0):
        generator = torch.Generator().manual_seed(seed)
        for parameter in self.model:
            parameter.add_((torch.randn(parameter.shape, generator=generator) / 8).to(parameter, non_blocking=True))

    def round(self, fragment, seed=0):
        taken = self.take(fragment)
        self.receive(fragment, [self.update(fragment, seed=seed)], taken.take.id, self.encode(taken).payload)
        self.deltas.follow(fragment, is_own=True)

    def unmerged(self, fragment):
        return self.deltas.snapshots()[fragment].contribution(self.flat.gather(fragment))
