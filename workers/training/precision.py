"""Choose the type in which a device computes."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import torch

from isles.workers.settings import Precision

AUTOCAST_DTYPES: Final = {"bf16": torch.bfloat16, "fp16": torch.float16}


def choose_precision(precision: Precision, device: torch.device, task: object) -> Precision:
    """Resolve `auto`. Only tasks that set `supports_autocast` get mixed precision without asking for it."""
    if precision != "auto":
        return precision
    if device.type != "cuda" or not getattr(task, "supports_autocast", False):
        return "fp32"
    return "bf16" if torch.cuda.is_bf16_supported(including_emulation=False) else "fp16"


def autocast(precision: Precision, device: torch.device) -> AbstractContextManager[Any]:
    """Return the context for forward passes in a resolved precision.

    Without gradients, casts of weights are not cached: they would stay on the device after an offloaded layer has left.
    """
    dtype = AUTOCAST_DTYPES.get(precision)
    return nullcontext() if dtype is None else torch.autocast(device.type, dtype, cache_enabled=torch.is_grad_enabled())
