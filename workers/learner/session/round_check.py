"""Run a worker's rounds without a broker, to compare a device's results with the CPU's."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cache, partial
from typing import Final, Literal, NamedTuple

import torch
from torch import Tensor, nn

from isles.proto.codec.torch_codec import HOST, decode, encode
from isles.proto.errors import PayloadError
from isles.proto.run.ids import ContributionId
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import SyncSettings
from isles.workers.learner.comm.delta_encoding import encode_delta
from isles.workers.learner.devices.pinned import has_streams
from isles.workers.learner.sync.deltas import Deltas, Taken
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe

Mode = Literal["blocking", "on the GPU", "streamed"]
"""The host does the arithmetic, or the device does, with the anchor in its own or in pinned memory."""

CODEC: Final = "step1.5"
ERROR_RATIO_MAX: Final = 1.1
"""A payload's error, relative to that of the CPU's. A GPU sums in another order, so the two are not equal."""
DECAY: Final = 0.01
BLOCKING_TEXT: Final = (
    "This worker's GPU failed a trial round. {}. The host computes the rounds instead, as with device_copies=blocking, "
    "which is slower. Please report this with the output of `isles doctor --device cuda`."
)


class Workload(NamedTuple):
    """What a `RoundCheck` trains."""

    width: int
    """Side of a fragment's matrix."""
    rounds: tuple[tuple[int, ...], ...]
    """The fragments that are submitted after each step. Their versions are applied after the next one."""
    busy_kernels: int = 0
    """Kernels queued before each step, so that work which does not wait for the step overtakes it."""


SMALL: Final = Workload(128, ((0,), (0,)))
"""A fragment's first contribution has no factors, so it takes two."""


class RoundCheck:
    """Trains a few tensors through rounds. Close it afterwards."""

    def __init__(self, device: torch.device, dtype: torch.dtype, mode: Mode, workload: Workload) -> None:
        self._device, self._workload, width = device, workload, workload.width
        num_fragments = 1 + max(map(max, workload.rounds))
        random = partial(torch.randn, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device=HOST)
        values = [random(shape).to(device, dtype) for shape in [(width, width), (7, 3), (5,)] * num_fragments]
        self._model = nn.ParameterList(one.t() if one.shape == (7, 3) else one for one in values)  # not contiguous
        # No step is near zero, which would look like a mask, and leave the matrix without factors.
        self._steps = [(2 + random(one.shape).abs()).to(device, dtype) for one in self._model]
        self._load = torch.zeros(16 * width * width if workload.busy_kernels else 0, device=device)
        tensors, sync = describe(self._model), SyncSettings()
        self.flat = FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, num_fragments))
        parts = Parts.alone(
            self.flat, sync, HOST if mode == "blocking" else device, lambda *_, **__: mode != "streamed"
        )
        self._deltas, self._thread = Deltas(self.flat, sync, parts), ThreadPoolExecutor(1, thread_name_prefix="codec")
        self.payloads: list[bytes] = []
        self.wanted: list[Tensor] = []
        """On the CPU, the delta that each payload stands for."""
        self._heads = [random(count) for count in self.flat.num_values]
        self._versions = [0] * num_fragments
        self._updates = [encode(CODEC, random(count) / 8) for count in self.flat.num_values]
        for fragment, head in enumerate(self._heads):
            self._deltas.advance(fragment, 0, head, None, None)
            self._deltas.reset(fragment)
        parts.place()

    def train(self, merged: list[bytes] | None = None) -> list[Tensor]:
        """Run the rounds, and return the final values. The versions contain `merged`, or else `payloads`."""
        arrived: tuple[int, ...] = ()
        for fragments in (*self._workload.rounds, ()):
            for _ in range(self._workload.busy_kernels if has_streams(self._device) else 0):
                self._load.sin_()
            self._step()
            for fragment in arrived:
                self.follow(fragment)
            taken = [self.take(fragment) for fragment in fragments]
            if self._device == HOST:
                self.wanted += [self._heads[fragment] - self.flat.gather(fragment) for fragment in fragments]
            self._step()  # which the contributions must not see
            self.wait()
            for one in taken:
                self.merge(one, None if merged is None else merged[len(self.payloads)])
            arrived = fragments
        return [self.flat.gather(fragment) for fragment, _ in enumerate(self._heads)]

    def _step(self) -> None:
        for parameter, step in zip(self._model, self._steps, strict=True):
            parameter.detach().sub_(step)

    def wait(self) -> None:
        """Wait for all work on a GPU. Another device has finished once its values are copied."""
        if has_streams(self._device):
            torch.cuda.synchronize(self._device)

    def take(self, fragment: int) -> Taken:
        version, decay = self._versions[fragment], (DECAY,) * len(self.flat.places(fragment))
        named = ContributionId("check", fragment, "0" * 16, version + 1)
        return self._deltas.take(SubmitDelta(fragment, named, version, 1, 1, 1.0, {}, decay=decay), CODEC)

    def follow(self, fragment: int) -> None:
        self._deltas.follow(fragment, is_own=True)

    def merge(self, taken: Taken, merged: bytes | None = None) -> None:
        """After `wait`, encode a contribution on another thread, and receive a version with it or with `merged`."""
        self._thread.submit(self._merge, taken, merged).result()

    def _merge(self, taken: Taken, merged: bytes | None) -> None:
        if not taken.is_ready:
            raise PayloadError("The device has finished, but its copy to pinned memory has not arrived")
        encoded, fragment = encode_delta(taken, self.flat), taken.take.fragment
        assert encoded is not None
        self.payloads.append(encoded.payload)
        update = self._updates[fragment]
        self._heads[fragment] = head = self._heads[fragment] + decode(update, num_values=len(self._heads[fragment]))
        self._versions[fragment] += 1
        own = merged or encoded.payload
        self._deltas.advance(fragment, self._versions[fragment], head, taken.take.id, own, [update])

    def difference(self, reference: RoundCheck) -> str:
        """Train both, of which `reference` is on the CPU. Return what differs, or "" if nothing does."""
        expected = reference.train()
        if not all(map(torch.equal, self.train(reference.payloads), expected, strict=True)):
            return "the weights differ from the CPU's"
        for wanted, *payloads in zip(reference.wanted, self.payloads, reference.payloads, strict=True):
            error, least = (decode(one, num_values=len(wanted)).dist(wanted) for one in payloads)
            if not error <= ERROR_RATIO_MAX * least:
                return "the deltas differ from the CPU's"
        return ""

    def close(self) -> None:
        self._deltas.close()
        self._thread.shutdown()


def find_round_fault(model: nn.Module) -> str:
    """Return why the model's GPU cannot compute its rounds, or "" if it can or there is none."""
    kinds = dict.fromkeys((one.device, one.dtype) for one in model.parameters() if one.requires_grad)
    if len({device for device, _ in kinds}) > 1:  # the host computes them anyway
        return ""
    return next(filter(None, (_fault(device, dtype) for device, dtype in kinds if has_streams(device))), "")


@cache
@torch.inference_mode(mode=False)
def _fault(device: torch.device, dtype: torch.dtype) -> str:
    modes: list[Mode] = ["on the GPU", "streamed"]
    try:
        for mode in modes:
            with (
                closing(RoundCheck(HOST, dtype, mode, SMALL)) as reference,
                closing(RoundCheck(device, dtype, mode, SMALL)) as check,
            ):
                if difference := check.difference(reference):
                    return f"On {device}, {difference}"
    except Exception as error:  # noqa: BLE001 # a driver or a missing kernel may raise anything
        return f"On {device}, it raised {type(error).__name__}: {str(error).partition('\n')[0].removesuffix('.')}"
    return ""
