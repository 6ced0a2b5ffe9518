"""`isles doctor --device`: run a learner's copies on an accelerator and compare every value with the CPU's."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Final

import torch
from torch import nn

from isles.ops.doctor.findings import Finding
from isles.ops.format import bytes_text
from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import IslesError
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import SyncSettings
from isles.proto.runtime.clock import SystemClock
from isles.proto.runtime.digests import digest_of
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.learner.sync.delta_buffers import DeltaBuffers
from isles.workers.learner.tensors.copier import WAIT_SECONDS, Copier
from isles.workers.learner.tensors.flat import FlatModel
from isles.workers.learner.tensors.inspection import describe
from isles.workers.learner.tensors.snapshots import Snapshotter

WIDTH: Final = 3072
"""Side of a fragment's matrix. Even in bfloat16 it fills a pinned buffer three times, so buffers are reused."""
NUM_FRAGMENTS: Final = 3
ARRIVALS: Final = ((0,), (1,), (1, 1), (0, 1, 2), (2,))
"""The fragments that get a version in each step. Three do not fit on the device together."""
BUSY_KERNELS: Final = 400
"""Kernels queued before each optimizer step, so that a copy that does not wait for the step overtakes it."""
SLACK_BYTES: Final = 4 << 20
"""The allocator rounds sizes up."""
USE_BLOCKING: Final = "set worker.device_copies to blocking (ISLES_WORKER__DEVICE_COPIES) and report this output"


class _Trial:
    """A learner's tensors and threads without a broker. Its arithmetic gives the same bits on every device."""

    def __init__(self, device: torch.device, dtype: torch.dtype, *, is_async: bool) -> None:
        self._random = partial(torch.randn, generator=torch.Generator().manual_seed(0))
        shapes = [(WIDTH, WIDTH), (7, 3), (5,)] * NUM_FRAGMENTS
        values = [self._random(shape).to(device, dtype) for shape in shapes]
        model = nn.ParameterList(one.t() if one.shape == (7, 3) else one for one in values)  # some not contiguous
        for parameter in model:
            parameter.grad = torch.full_like(parameter, 0.125)
        self._optimizer = torch.optim.SGD(model.parameters(), lr=1.0, foreach=False)
        copier, tensors = Copier(is_async=is_async), describe(model)
        self._api = torch.get_device_module(device)
        self._load = torch.zeros(4 * WIDTH * WIDTH if copier.has_streams(device) else 0, device=device)
        if copier.has_streams(device):
            self._api.reset_peak_memory_stats(device)
            self.bytes_before = self._api.memory_allocated(device)
        self.flat = FlatModel(tensors, Manifest.build(tensors.specs, tensors.aliases, NUM_FRAGMENTS), copier)
        self._deltas = DeltaBuffers(self.flat, SyncSettings(apply_rule="rebase"))
        self._snapshots = Snapshotter(self.flat, self._optimizer, SystemClock())
        self._snapshots.start()
        self.thread = ThreadPoolExecutor(1, thread_name_prefix="codec")
        self._taken: list[torch.Tensor] = []
        self._version = 0
        for fragment, count in enumerate(self.flat.num_values):
            self._deltas.open(fragment, self._random(count), version=0)
            self._deltas.reset(fragment)

    def digests(self) -> list[str]:
        """Train on a busy device. Return the digests of all snapshots and of the final values."""
        for versions in [self._versions(fragments) for fragments in ARRIVALS]:  # drawing would let the device catch up
            self._receive(versions)
            self._snapshots.finish()
            for _ in range(BUSY_KERNELS if self._load.numel() else 0):
                self._load.sin_()
            self._optimizer.step()
            self._boundary([fragment for fragment, _ in versions])
        self._optimizer.step()
        vectors = [*self._taken, *map(self.flat.gather, range(NUM_FRAGMENTS))]
        return [digest_of(one.view(torch.uint8).numpy().data) for one in vectors]

    def boundary_seconds(self) -> float:
        """Return the training thread's time for applying one version and requesting one snapshot."""
        self._receive(self._versions((0,)))
        self._optimizer.step()
        self._api.synchronize()
        begun = time.perf_counter()
        self._boundary([0])
        return time.perf_counter() - begun

    def close(self) -> None:
        self._snapshots.close()
        self.thread.shutdown(wait=False)

    def _versions(self, fragments: tuple[int, ...]) -> list[tuple[int, torch.Tensor]]:
        return [(fragment, self._random(self.flat.num_values[fragment])) for fragment in fragments]

    def _receive(self, versions: list[tuple[int, torch.Tensor]]) -> None:
        for fragment, values in versions:
            self._version += 1
            self.thread.submit(self._deltas.advance, fragment, self._version, values, None, None).result(WAIT_SECONDS)

    def _boundary(self, fragments: list[int]) -> None:
        for fragment in fragments:
            self._snapshots.free_in_background(fragment, self._deltas.follow(fragment, is_own=False))
        self._snapshots.take(fragments[-1], self._taken.append)


def examine_device(device: torch.device) -> list[Finding]:
    """Check the copies between the host and `device`, which must be the current one."""
    if device == HOST:
        advice = "if this machine has a GPU, pass --device cuda to see why it is not used"
        return [Finding("device", "warning", "this is the CPU, which needs no copies; no GPU was checked", advice)]
    checks: dict[str, Callable[[], list[Finding]]] = {
        name: partial(_check_copies, device, name) for name in ("float32", "bfloat16")
    }
    text = f"{device} has no side streams, so copies block"
    if Copier(is_async=True).has_streams(device):
        properties = torch.get_device_module(device).get_device_properties(device)
        text = f"{properties.name} with {bytes_text(properties.total_memory)}"
        checks["graph capture"] = partial(_check_capture, device)  # last: a failed capture can break later calls
    findings = [Finding("device", "ok", f"{text}, torch {torch.__version__}")]
    for name, check in checks.items():
        try:
            findings += check()
        except (IslesError, RuntimeError, TimeoutError, TypeError) as error:
            advice = "free 1 GB on the device" if is_out_of_memory(error) else USE_BLOCKING
            findings.append(Finding(name, "wrong", str(error).partition("\n")[0] or repr(error), advice))
    return findings


def _check_copies(device: torch.device, name: str) -> list[Finding]:
    dtype = getattr(torch, name)
    with closing(_Trial(HOST, dtype, is_async=False)) as trial:
        expected = trial.digests()
    with closing(_Trial(device, dtype, is_async=False)) as trial:
        findings = [_compare(f"{name} blocking", trial, expected, "check the device and its driver before training")]
    if not Copier(is_async=True).has_streams(device):
        return findings
    with closing(_Trial(device, dtype, is_async=True)) as other:  # `trial` stays allocated, or it would hide the peak
        findings.append(_compare(f"{name} async", other, expected, USE_BLOCKING))
    extra = torch.get_device_module(device).max_memory_allocated(device) - other.bytes_before
    fragment = 4 * max(other.flat.num_values)
    text = f"{bytes_text(extra)} extra, or {extra / fragment:.1f} fragments"
    if extra > 2 * fragment + SLACK_BYTES:
        return [*findings, Finding(f"{name} memory", "warning", text, f"if memory runs out, {USE_BLOCKING}")]
    return [*findings, Finding(f"{name} memory", "ok", text)]


def _compare(check: str, trial: _Trial, expected: list[str], advice: str) -> Finding:
    if num_wrong := sum(one != other for one, other in zip(trial.digests(), expected, strict=True)):
        return Finding(check, "wrong", f"{num_wrong} of {len(expected)} copies differ from the CPU's values", advice)
    seconds = min(trial.boundary_seconds() for _ in range(3))
    size = bytes_text(4 * trial.flat.num_values[0])
    return Finding(check, "ok", f"same bits as the CPU; a fragment of {size} blocks training {1e3 * seconds:.1f} ms")


def _check_capture(device: torch.device) -> list[Finding]:
    api = torch.get_device_module(device)
    with closing(_Trial(device, torch.float32, is_async=True)) as trial:
        expected, read = trial.flat.gather(0), trial.flat.background_reader(0)
        assert read is not None
        found, counter, graph = torch.zeros_like(expected), torch.zeros(1, device=device), api.CUDAGraph()
        try:
            with api.graph(graph, capture_error_mode="relaxed"):
                counter.add_(1)
                trial.thread.submit(read, found).result(WAIT_SECONDS)
            graph.replay()
        except RuntimeError as error:
            advice = "capture graphs before the Learner starts, or set worker.device_copies to blocking"
            return [Finding("graph capture", "warning", str(error).partition("\n")[0], advice)]
    if counter.item() != 1 or not torch.equal(found, expected):
        return [Finding("graph capture", "wrong", "a copy during a capture gave wrong values", USE_BLOCKING)]
    return [Finding("graph capture", "ok", "a background copy does not disturb a relaxed capture")]
