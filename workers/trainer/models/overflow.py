"""Find out that a model's activations exceed the range of fp16."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn

from isles.proto.errors import ConfigError
from isles.workers.trainer.models.casting import compute_dtype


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

    with _watching_linear_layers(model, lambda output: results.append(output.abs().amax())):
        yield results
    if not torch.stack([result.isfinite().all() for result in results]).all():
        raise Fp16OverflowError(
            "The model's activations overflow in fp16. Pass --precision fp32 on this device, or use a GPU with bf16."
        )


@contextmanager
def noting_overflow(model: nn.Module) -> Iterator[Callable[[], bool]]:
    """Watch any number of passes, and yield a function that says whether a linear layer has given an infinite value.

    NaN does not count: no clamp keeps it from the loss, and a task may probe the model with it.
    """
    flags: dict[torch.device, Tensor] = {}

    def note(output: Tensor) -> None:
        flags[output.device] = output.isinf().any() | flags.get(output.device, False)

    with _watching_linear_layers(model, note):
        yield lambda: any(flags.values())


@contextmanager
def _watching_linear_layers(model: nn.Module, note: Callable[[Tensor], None]) -> Iterator[None]:
    def hook(_layer: nn.Module, _inputs: object, output: object) -> None:
        if not torch.compiler.is_compiling() and isinstance(output, Tensor) and output.numel():
            note(output)

    with ExitStack() as hooks:
        for layer in model.modules():
            if isinstance(layer, nn.Linear):
                hooks.enter_context(layer.register_forward_hook(hook))
        yield
