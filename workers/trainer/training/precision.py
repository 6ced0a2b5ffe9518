"""Choose the type and the kernels with which a device computes."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Final

import torch

from isles.workers.learner.devices.selection import has_native_bf16
from isles.workers.learner.settings import Precision
from isles.workers.trainer.tasks.base import BaseTask

AUTOCAST_DTYPES: Final = {"bf16": torch.bfloat16, "fp16": torch.float16}
TF32_CAPABILITY_MIN: Final = 8


def choose_precision(precision: Precision, device: torch.device, task: BaseTask) -> Precision:
    """Resolve `auto`. Only tasks that set `supports_autocast` get mixed precision without asking for it."""
    if precision != "auto":
        return precision
    if device.type != "cuda" or not task.supports_autocast:
        return "fp32"
    return "bf16" if has_native_bf16(device) else "fp16"


def autocast(precision: Precision, device: torch.device) -> AbstractContextManager[Any]:
    """Return the context for forward passes in a resolved precision.

    Without gradients, casts of weights are not cached: they would stay on the device after an offloaded layer has left.
    """
    dtype = AUTOCAST_DTYPES.get(precision)
    return nullcontext() if dtype is None else torch.autocast(device.type, dtype, cache_enabled=torch.is_grad_enabled())


def has_tf32(device: torch.device) -> bool:
    """Return whether a device can multiply fp32 matrices with TensorFloat-32."""
    return device.type == "cuda" and torch.cuda.get_device_capability(device)[0] >= TF32_CAPABILITY_MIN


@contextmanager
def tf32_products() -> Iterator[None]:
    """Allow TensorFloat-32 in the block. The checks of a model stay outside, since they expect fp32's rounding."""
    matmul = torch.backends.cuda.matmul
    if (before := matmul.fp32_precision) == "tf32":
        yield
        return
    # A read of `allow_tf32` raises if it contradicts `fp32_precision`. A write sets both, for libraries that read it.
    matmul.allow_tf32 = True
    try:
        yield
    finally:
        matmul.allow_tf32 = False
        matmul.fp32_precision = before


@contextmanager
def cudnn_attention() -> Iterator[None]:
    """Allow cuDNN's attention in the block, which must hold both passes. It pays only if the shapes recur."""
    was_allowed = torch.backends.cuda.cudnn_sdp_enabled()  # type: ignore[no-untyped-call]
    torch.backends.cuda.enable_cudnn_sdp(True)
    try:
        yield
    finally:
        torch.backends.cuda.enable_cudnn_sdp(was_allowed)
