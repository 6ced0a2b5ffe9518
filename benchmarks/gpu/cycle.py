"""Count and time what one cycle of rounds costs a worker, without training and without a broker.

    python -P benchmarks/gpu/cycle.py [--device cuda] [--only gpt2] [--streamed] [--kernels 20]

A cycle is one contribution and one version of each fragment. The models have the shapes of GPT-2, and of LoRA with rank
16 on all linear layers of Llama 3 8B. Each time is the median of five cycles.

    operations  calls of torch's kernels on the training thread, without views and allocations
    host        the training thread's time to queue them, or on a CPU to run them
    device      the time until a GPU has run them
    beside      the CPU time of the work that other threads do, apart from building the version
"""

import argparse
import statistics
import time
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from isles.proto.codec.torch_codec import HOST, decode, encode
from isles.proto.rules.sizing import split_model
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import SyncSettings
from isles.workers.learner.comm.delta_encoding import encode_delta
from isles.workers.learner.sync.deltas import Deltas
from isles.workers.learner.sync.events import SubmitDelta
from isles.workers.learner.sync.parts import Parts
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe

Shapes = list[tuple[int, ...]]

GPT2_LAYERS: Final = [(768, 2304), (768, 768), (768, 3072), (3072, 768)]
GPT2_BLOCK: Final[Shapes] = [*GPT2_LAYERS, *((width,) for _, width in GPT2_LAYERS), *[(768,)] * 4]
LLAMA_LAYERS: Final = [(4096, 4096), (4096, 1024), (4096, 1024), (4096, 4096), *[(4096, 14336)] * 2, (14336, 4096)]
MODELS: Final[dict[str, Shapes]] = {
    "gpt2": [(50257, 768), (1024, 768), *GPT2_BLOCK * 12, (768,), (768,)],
    "lora": [shape for inputs, outputs in LLAMA_LAYERS * 32 for shape in [(16, inputs), (outputs, 16)]],
}
CODEC: Final = "step1.5"
DECAY: Final = 0.01
WARM_CYCLES: Final = 2
"""A fragment's first contribution has no factors, and the second loads their kernels."""
TIMED_CYCLES: Final = 5

Measure = Callable[[Callable[[], Any]], Any]
"""Runs a part of a round, and returns its result."""


class Cycles:
    """A worker with parameters of these shapes, whose steps have a leading direction."""

    def __init__(self, shapes: Shapes, device: torch.device, *, has_room: bool = True) -> None:
        self._model = nn.ParameterList(torch.zeros(shape, device=device) for shape in shapes)
        self._steps = {
            shape: torch.randn(shape, device=device) + torch.randn(shape[-1], device=device) for shape in set(shapes)
        }
        tensors, sync = describe(self._model), SyncSettings()
        self.flat = FlatModel(tensors, split_model(tensors.specs, tensors.aliases, sync))
        parts = Parts.alone(self.flat, sync, device, lambda *_, **__: has_room)
        self._deltas = Deltas(self.flat, sync, parts)
        self._updates = {size: encode(CODEC, torch.randn(size)) for size in set(self.flat.num_values)}
        for fragment, size in enumerate(self.flat.num_values):
            self._deltas.restore(fragment, torch.zeros(size), None, version=0, own=None)
        parts.place()

    def wait(self) -> None:
        if self.flat.device != HOST:
            torch.cuda.synchronize(self.flat.device)

    def run(self, training: Measure = lambda work: work(), beside: Measure = lambda work: work()) -> None:
        """Take a step, and then one round of each fragment."""
        for parameter in self._model:
            parameter.detach().sub_(self._steps[parameter.shape])
        for fragment in self._deltas:
            self._round(fragment, training, beside)

    def _round(self, fragment: int, training: Measure, beside: Measure) -> None:
        held, decay = self._deltas.held[fragment], (DECAY,) * len(self.flat.places(fragment))
        named, update = ContributionId("bench", fragment, "0" * 16, held.version + 1), self._updates[len(held.values)]
        instruction = SubmitDelta(fragment, named, held.version, 1, 1, 1.0, {}, decay=decay)
        self.wait()
        taken = training(lambda: self._deltas.take(instruction, CODEC))
        self.wait()
        payload = beside(lambda: encode_delta(taken, self.flat)).payload
        head = decode(update, num_values=len(held.values)).add_(held.values)
        beside(lambda: self._deltas.advance(fragment, held.version + 1, head, named, payload, [update]))
        training(lambda: self._deltas.follow(fragment, is_own=True))


class OperationCounter(TorchDispatchMode):
    """Counts the operations that read or write values on a device."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.counts = Counter[str]()
        self._device = device

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = func(*args, **(kwargs or {})), func.overloadpacket.__name__
        tensors = [one for one in torch.utils._pytree.tree_leaves((args, result)) if isinstance(one, torch.Tensor)]
        if not func.is_view and "empty" not in name and any(one.device.type == self._device.type for one in tensors):
            self.counts[name] += 1
        return result

    def measure(self, work: Callable[[], Any]) -> Any:
        with self:
            return work()


def count_operations(cycles: Cycles) -> Counter[str]:
    counter = OperationCounter(cycles.flat.device)
    cycles.run(counter.measure)
    return counter.counts


def time_cycle(cycles: Cycles) -> dict[str, float]:
    seconds = dict.fromkeys(("host", "device", "beside"), 0.0)

    def training(work: Callable[[], Any]) -> Any:
        begun, result = time.perf_counter(), work()
        seconds["host"] += time.perf_counter() - begun
        cycles.wait()
        seconds["device"] += time.perf_counter() - begun
        return result

    def beside(work: Callable[[], Any]) -> Any:
        begun, result = time.process_time(), work()
        seconds["beside"] += time.process_time() - begun
        return result

    cycles.run(training, beside)
    return seconds


def print_kernels(cycles: Cycles, count: int) -> None:
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        cycles.run()
    kernels = [one for one in profile.key_averages() if one.self_device_time_total]
    total = sum(one.self_device_time_total for one in kernels)
    print(f"\n{sum(one.count for one in kernels)} launches take {total / 1e3:.1f} ms, with the step's one per tensor")
    for one in sorted(kernels, key=lambda one: -one.self_device_time_total)[:count]:
        print(f"{one.self_device_time_total / 1e3:6.2f} ms {one.count:5} {one.key[:160]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", type=torch.device, default="cuda" if torch.cuda.is_available() else "cpu")
    parser.add_argument("--only", choices=MODELS, help="one of the models")
    parser.add_argument("--streamed", action="store_true", help="keep the anchor in pinned memory")
    parser.add_argument("--kernels", type=int, default=0, help="also print this many of a GPU's costliest kernels")
    arguments = parser.parse_args()
    print("| Model | Operations | Host, ms | Device, ms | Beside, ms |\n|---|--:|--:|--:|--:|")
    for name in [arguments.only] if arguments.only else MODELS:
        cycles = Cycles(MODELS[name], arguments.device, has_room=not arguments.streamed)
        timed = [time_cycle(cycles) for _ in range(WARM_CYCLES + TIMED_CYCLES)][WARM_CYCLES:]
        medians = (f"{1e3 * statistics.median(one[column] for one in timed):.1f}" for column in timed[0])
        print(f"| {name} | {count_operations(cycles).total()} | {' | '.join(medians)} |", flush=True)
        if arguments.kernels:
            print_kernels(cycles, arguments.kernels)


if __name__ == "__main__":
    main()
