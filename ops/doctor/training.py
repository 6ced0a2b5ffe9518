"""`isles doctor --device`: train a tiny model through each path that depends on the device."""

import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import torch

from isles.ops.doctor.findings import Finding
from isles.ops.doctor.runs import REPORT, check_forked_loader, check_ranks, check_restart
from isles.workers.learner.devices.selection import has_native_bf16
from isles.workers.learner.settings import Precision
from isles.workers.trainer.training.compilation import compiler_fault
lazy from isles.ops.doctor.steps import check_steps
lazy from isles.ops.doctor.tiny_run import write_tiny_run


def examine_training(device: torch.device, announce: Callable[[str], None] = lambda _: None) -> list[Finding]:
    """Run all checks that the installed extras allow. `announce` gets the name of each as it begins."""
    findings = []
    with tempfile.TemporaryDirectory(prefix="isles-doctor-") as folder:
        for name, check in _checks(Path(folder), device):
            announce(name)
            try:
                findings.append(check())
            except Exception as error:  # noqa: BLE001 - drivers and kernels fail in many ways, and each is a finding
                findings.append(Finding(name, "wrong", str(error).partition("\n")[0] or repr(error), REPORT))
    return findings


def _checks(folder: Path, device: torch.device) -> Iterator[tuple[str, Callable[[], Finding]]]:
    if device.type == "cuda" and find_spec("triton"):
        yield "Triton", partial(_check_triton, device)
    yield "forked loader", partial(check_forked_loader, folder, device)
    if not all(map(find_spec, ("transformers", "peft"))):
        yield "fine-tuning", partial(_missing, "fine-tuning", "hf")
        return
    settings = write_tiny_run(folder)
    has_bf16 = device.type != "cuda" or has_native_bf16(device)
    precisions: list[Precision] = ["bf16", "fp16", "fp32"] if has_bf16 else ["fp16", "fp32"]
    for precision in precisions:
        name = precision if precision == "fp32" else f"{precision} autocast"
        yield name, partial(check_steps, name, settings, device, precision)
    # With rank 64, the adapters are large enough for 8-bit state.
    low_bit = dict(settings, load_in_4bit=True, optimizer="adamw_8bit", lora_rank=64, learning_rate=0.002)
    check_4bit = partial(check_steps, "4-bit", low_bit, device, precisions[0] if device.type == "cuda" else "fp32")
    yield "4-bit", check_4bit if find_spec("bitsandbytes") else partial(_missing, "4-bit", "bitsandbytes")
    yield "restart", partial(check_restart, folder, settings, device)
    if device.type == "cpu" or (device.type == "cuda" and torch.cuda.device_count() > 1):
        yield from ((one, partial(check_ranks, folder, settings, device, one)) for one in ("ddp", "fsdp"))


def _check_triton(device: torch.device) -> Finding:
    if cause := compiler_fault(device):
        advice = "install gcc and Python's headers (Python.h) for --torch-compile, TRL and some operations of torch"
        return Finding("Triton", "warning", cause, advice)
    return Finding("Triton", "ok", "compiled and ran a kernel")


def _missing(name: str, extra: str) -> Finding:
    return Finding(name, "warning", "not checked", f"to check it, install the extra `{extra}`")
