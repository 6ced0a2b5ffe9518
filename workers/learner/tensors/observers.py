"""Give the observers of torch's quantisation-aware training their final shapes before the first step."""

import torch
from torch import nn


@torch.no_grad()
def size_observers(model: nn.Module) -> None:
    """Show each weight to its observer if that has a range per channel, whose buffers are empty until then.

    The first forward pass would do the same, but a run's shapes are fixed by then.
    """
    for module in model.modules():
        observer = dict(module.named_children()).get("weight_fake_quant")
        if observer is not None and not all(one.numel() for one in observer.buffers()):
            weight = getattr(module, "weight", None)
            if isinstance(weight, torch.Tensor) and not weight.is_meta:
                observer(weight)
