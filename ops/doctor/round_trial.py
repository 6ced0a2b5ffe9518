"""A learner's rounds without a broker, to compare a device's results with the CPU's."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, Literal

import torch
from torch import Tensor, nn

from isles.proto.codec.torch_codec import HOST, decode, encode
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import SyncSettings
from isles.workers.learner.comm.delta_encoding import encode_delta
from isles.workers.learner.devices.pinned import POLL_SECONDS, has_streams
from isles.workers.learner.sync.delta_buffers import DeltaBuffers, Taken
from isles.workers.learner.sync.device_deltas import DeviceDeltas
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.part_deltas import PartDeltas
from isles.workers.learner.sync.parts import Parts, Quantised
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.learner.tensors.windows import whole_parts

Mode = Literal["blocking", "on the GPU", "streamed"]
"""The host does the arithmetic, or the device does, with the anchor in its own or in pinned memory."""

WIDTH: Final = 2048
"""Side of a fragment's matrix."""
NUM_FRAGMENTS: Final = 3
ROUNDS: Final = ((0,), (1,), (1,), (0, 1, 2), (2,))
"""The fragments that are submitted after each step. Their versions are applied after the next one."""
BUSY_KERNELS: Final = 400
"""Kernels queued before each optimizer step, so that work which does not wait for the step overtakes it."""
CODEC: Final = "step1.5"
WAIT_SECONDS: Final = 60.0


class RoundTrial:
    """Trains a few tensors through rounds. Close it afterwards."""

    def __init__(self, device: torch.device, dtype: torch.dtype, mode: Mode) -> None:
        self._random = partial(torch.randn, generator=torch.Generator().manual_seed(0), device=HOST)
        values = [self._random(shape).to(device, dtype) for shape in [(WIDTH, WIDTH), (7, 3), (5,)] * NUM_FRAGMENTS]
        model = nn.ParameterList(one.t() if one.shape == (7, 3) else one for one in values)  # some not contiguous
        for parameter in model:
            parameter.grad = (self._random(parameter.shape) / 8).to(device, dtype)
        self._optimizer = torch.optim.SGD(model.parameters(), lr=1.0, foreach=False)
        self._load = torch.zeros(16 * WIDTH * WIDTH if has_streams(device) else 0, device=device)
        tensors, sync = describe(model), SyncSettings()
        self.flat = FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, NUM_FRAGMENTS))
        self._deltas = DeltaBuffers(self.flat, sync)
        self._own: PartDeltas | None = None
        if mode != "blocking":
            slots, has_room = self.flat.slots(), mode == "on the GPU"
            held = whole_parts(slot.place for slot in slots.values())
            self._own = PartDeltas(self.flat.manifest, sync, slots, held, device, lambda *_, **__: has_room)
            self._deltas = DeviceDeltas(self.flat, sync, Parts(self._own, self.flat))
        self.thread = ThreadPoolExecutor(1, thread_name_prefix="codec")
        self.payloads: list[bytes] = []
        self._heads = [self._random(count) for count in self.flat.num_values]
        self._versions = [0] * NUM_FRAGMENTS
        self._updates = [encode(CODEC, self._random(count) / 8) for count in self.flat.num_values]
        for fragment, head in enumerate(self._heads):
            self._deltas.advance(fragment, 0, head.clone(), None, None)
            self._deltas.reset(fragment)
        if self._own is not None:
            self._own.place()

    def train(self, merged: list[bytes] | None = None) -> list[Tensor]:
        """Run ROUNDS on a busy device, and return the final values. The versions contain `merged`, or `payloads`."""
        arrived: tuple[int, ...] = ()
        for fragments in (*ROUNDS, ()):
            for _ in range(BUSY_KERNELS if self._load.numel() else 0):
                self._load.sin_()
            self._optimizer.step()
            for fragment in arrived:
                self.follow(fragment)
            taken = [self.take(fragment) for fragment in fragments]
            self._optimizer.step()  # which the contributions must not see
            for one in taken:
                self.merge(one, None if merged is None else merged[len(self.payloads)])
            arrived = fragments
        return [self.flat.gather(fragment) for fragment in range(NUM_FRAGMENTS)]

    def take(self, fragment: int) -> Taken | Quantised:
        named = ContributionId("doctor", fragment, "0" * 16, self._versions[fragment] + 1)
        return self._deltas.take(SubmitDelta(fragment, named, self._versions[fragment], 1, 1, 1.0, {}), CODEC)

    def follow(self, fragment: int) -> None:
        self._deltas.follow(fragment, is_own=True)

    def merge(self, taken: Taken | Quantised, merged: bytes | None = None) -> None:
        """On another thread, encode a contribution, and receive a version that contains it or `merged`."""
        self.thread.submit(self._merge, taken, merged).result(2 * WAIT_SECONDS)

    def _merge(self, taken: Taken | Quantised, merged: bytes | None) -> None:
        deadline, fragment = time.monotonic() + WAIT_SECONDS, taken.take.fragment
        while isinstance(taken, Quantised) and not taken.is_ready:
            if time.monotonic() > deadline:
                raise TimeoutError(f"The device did not quantise a fragment within {WAIT_SECONDS:g} s")
            time.sleep(POLL_SECONDS)
        encoded = encode_delta(taken, self.flat)
        assert encoded is not None
        self._deltas.release(taken.take.id)
        self.payloads.append(encoded.payload)
        update = self._updates[fragment]
        self._heads[fragment] = head = self._heads[fragment] + decode(update, num_values=len(self._heads[fragment]))
        self._versions[fragment] += 1
        own = merged or encoded.payload
        self._deltas.advance(fragment, self._versions[fragment], head.clone(), taken.take.id, own, [update])

    def close(self) -> None:
        self._deltas.close()
        self.thread.shutdown(wait=False)
