"""`isles doctor --device`: run a learner's rounds on an accelerator and compare every value with the CPU's."""

import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

import torch

from isles.ops.doctor.findings import Finding
from isles.ops.format import bytes_text
from isles.proto.codec.torch_codec import HOST
from isles.proto.errors import IslesError
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.learner.devices.pinned import has_streams
from isles.workers.learner.session.round_check import Mode, RoundCheck, Workload

WORKLOAD: Final = Workload(2048, ((0,), (1,), (1,), (0, 1, 2), (2,)), busy_kernels=400)
USE_BLOCKING: Final = "set worker.device_copies to blocking (ISLES_WORKER__DEVICE_COPIES) and report this output"


def examine_device(device: torch.device) -> list[Finding]:
    """Check the rounds on `device`, which must be the current one."""
    if device == HOST:
        advice = "if this machine has a GPU, pass --device cuda to see why it is not used"
        return [Finding("device", "warning", "this is the CPU, which needs no copies; no GPU was checked", advice)]
    modes: list[Mode] = ["blocking", "on the GPU", "streamed"] if has_streams(device) else ["blocking"]
    checks: dict[str, Callable[[], Finding]] = {
        f"{name} {mode}": partial(_check_rounds, f"{name} {mode}", device, dtype, mode)
        for name, dtype in (("float32", torch.float32), ("bfloat16", torch.bfloat16))
        for mode in modes
    }
    text = f"{device} has no streams, so the host computes each round"
    if has_streams(device):
        properties = torch.cuda.get_device_properties(device)
        text = f"{properties.name} with {bytes_text(properties.total_memory)}"
        checks["graph capture"] = partial(_check_capture, device)  # last: a failed capture can break later calls
    findings = [Finding("device", "ok", f"{text}, torch {torch.__version__}")]
    for name, check in checks.items():
        try:
            findings.append(check())
        except (IslesError, RuntimeError, TypeError) as error:
            advice = "free 1 GB on the device" if is_out_of_memory(error) else USE_BLOCKING
            findings.append(Finding(name, "wrong", str(error).partition("\n")[0] or repr(error), advice))
    return findings


def _check_rounds(check: str, device: torch.device, dtype: torch.dtype, mode: Mode) -> Finding:
    with (
        closing(RoundCheck(HOST, dtype, mode, WORKLOAD)) as reference,
        closing(RoundCheck(device, dtype, mode, WORKLOAD)) as trial,
    ):
        if difference := trial.difference(reference):
            advice = "check the device and its driver before training" if mode == "blocking" else USE_BLOCKING
            return Finding(check, "wrong", difference, advice)
        seconds = min(_round_seconds(trial, device) for _ in range(3))
    size = bytes_text(4 * trial.flat.num_values[0])
    return Finding(check, "ok", f"same weights as the CPU; a round of {size} takes {1e3 * seconds:.1f} ms")


def _round_seconds(trial: RoundCheck, device: torch.device) -> float:
    """Return the time of the training thread and the device for one contribution and one version."""
    wait = torch.get_device_module(device).synchronize
    wait()
    begun = time.perf_counter()
    taken = trial.take(0)
    wait()
    seconds = time.perf_counter() - begun
    trial.merge(taken)
    begun = time.perf_counter()
    trial.follow(0)
    wait()
    return seconds + time.perf_counter() - begun


def _check_capture(device: torch.device) -> Finding:
    """Let the other thread do its part of a round while a graph is captured, in the mode that forbids it CUDA."""
    with closing(RoundCheck(device, torch.float32, "streamed", WORKLOAD)) as trial:
        taken, counter, graph = trial.take(0), torch.zeros(1, device=device), torch.cuda.CUDAGraph()
        trial.wait()
        with torch.cuda.graph(graph):
            counter.add_(1)
            trial.merge(taken)
        graph.replay()
        trial.follow(0)
    if counter.item() != 1:
        return Finding("graph capture", "wrong", "a round during a capture gave wrong values", USE_BLOCKING)
    return Finding("graph capture", "ok", "a round in the background does not disturb a capture")
