"""A learner's deltas without threads or a broker, and the same by the plain definition."""

from types import SimpleNamespace

import torch
from torch import nn

from isles.proto.codec.torch_codec import HOST, decode, encode
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import NO_STRIPES, Manifest
from isles.proto.run.record import SyncSettings
from isles.workers.learner.comm.delta_encoding import encode_delta
from isles.workers.learner.sync.delta import PendingDelta
from isles.workers.learner.sync.deltas import Deltas
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from support.wait import until

SHAPES = [(40, 90), (11, 9), (20, 3, 4, 5), (2100,), (5,), (), (0,)]
STRIPES = {"0": 2, "1": 2, "2": 2}


def make_model(device, dtypes=(torch.float32,), shapes=SHAPES):
    generator = torch.Generator().manual_seed(1)
    values = [
        torch.randn(one, generator=generator).to(device, dtypes[at % len(dtypes)]) for at, one in enumerate(shapes)
    ]
    return nn.ParameterList(one.t() if one.shape == (11, 9) else one for one in values)


def host_deltas(flat, sync):
    return Deltas(flat, sync, Parts.alone(flat, sync, HOST))


def weights_after_following(harness):
    """Let a model of zeros follow the newest version of fragment 0, and return its weights."""
    harness.flat.scatter(0, torch.zeros(harness.flat.num_values[0]))
    harness.deltas.follow(0, is_own=True)
    return harness.flat.gather(0)


class Worker:
    """A test may change `has_room`, and call `own.place`."""

    def __init__(self, model, has_room=True, num_fragments=2, stripes=NO_STRIPES, **sync):
        self.model, self.has_room, self.sync = model, has_room, SyncSettings(**sync)
        tensors = describe(model)
        self.flat = flat = FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, num_fragments, stripes))
        self.deltas = self._make_deltas()
        self.heads = [flat.gather(fragment) for fragment in range(num_fragments)]
        self.versions, self._num_taken = [0] * num_fragments, 0
        for fragment, head in enumerate(self.heads):
            self.deltas.advance(fragment, 0, head.clone(), None, None)
            self.deltas.reset(fragment)
        self.own.place()

    def _make_deltas(self):
        parts = Parts.alone(self.flat, self.sync, self.flat.device, lambda *_, **__: self.has_room)
        self.own = parts.own
        return Deltas(self.flat, self.sync, parts)

    def take(self, fragment, codec="step1.5", decay=()):
        self._num_taken += 1
        named = ContributionId("us-0", fragment, "a" * 16, self._num_taken)
        return self.deltas.take(SubmitDelta(fragment, named, 0, 1, 1, 1.0, {}, decay=decay), codec)

    def encode(self, taken):
        until(lambda: taken.is_ready, "the device")
        return encode_delta(taken, self.flat)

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


class PlainDeltas:
    """The reference implementation of `Deltas`: `PendingDelta` on whole vectors."""

    def __init__(self, flat, sync):
        self.flat, self.sync, self.pending = flat, sync, {}

    def advance(self, fragment, version, values, merged, payload, updates=()):
        delta = self.pending.setdefault(fragment, PendingDelta.under(self.sync, values))
        is_own = payload is not None and merged == delta.open
        delta.advance(version, values, decode(payload, num_values=len(values)) if is_own else None)

    def take(self, instruction, codec):
        self.pending[instruction.fragment].open = instruction.id
        return encode(codec, self.pending[instruction.fragment].contribution(self.flat.gather(instruction.fragment)))

    def follow(self, fragment, *, is_own):
        self.flat.scatter(fragment, self.pending[fragment].follow(self.flat.gather(fragment), is_own=is_own))

    def reset(self, fragment):
        self.flat.scatter(fragment, self.pending[fragment].reset())

    def snapshots(self):
        return self.pending


class PlainWorker(Worker):
    """The reference for a `Worker` that does the same. Its `take` returns a payload."""

    own = SimpleNamespace(place=lambda: None)

    def _make_deltas(self):
        return PlainDeltas(self.flat, self.sync)
