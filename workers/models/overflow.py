"""Find out before training that a model's activations exceed the range of fp16."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn

from isles.proto.errors import ConfigError
from isles.workers.models.casting import compute_dtype


class Fp16OverflowError(ConfigError):
    """The model cannot train in fp16. With `--precision auto`, a worker then starts again in fp32."""


@contextmanager
def refusing_overflow(model: nn.Module, device: torch.device) -> Iterator[list[Tensor]]:
    """Watch the passes of the block, and yield a list for their results. Does nothing outside fp16 autocast.

    The linear layers are watched too, since T5 and BART clamp infinite values and then give a wrong, finite loss.

    Raises:
        Fp16OverflowError: If a result or the output of a linear layer is not finite.
    """
    results: list[Tensor] = []
    if compute_dtype(device) != torch.float16:
        yield results
        return

    def note(_layer: nn.Module, _inputs: object, output: object) -> None:
        if isinstance(output, Tensor) and output.numel():
            results.append(output.abs().amax())

    with ExitStack() as hooks:
        for layer in model.modules():
            if isinstance(layer, nn.Linear):
                hooks.enter_context(layer.register_forward_hook(note))
        yield results
    if not torch.stack([result.isfinite().all() for result in results]).all():
        raise Fp16OverflowError(
            "The model's activations overflow in fp16. Pass --precision fp32 on this device, or use a GPU with bf16."
        )
