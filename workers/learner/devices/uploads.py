"""Send the inputs of a forward pass to a device."""

import torch
from torch import Tensor


def upload(values: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor to `device`. On CUDA the copy is queued, whereas `Tensor.to` waits for all earlier work."""
    if device.type == "cuda" and values.device.type == "cpu":
        return values.contiguous().pin_memory().to(device, non_blocking=True)
    return values.to(device)
