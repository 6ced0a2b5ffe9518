"""Compile the repeated blocks of a model with `torch.compile`.

Blocks of one class share their compiled code, so the time to compile does not grow with the depth. Only a module's
`forward` is replaced, so tensor names stay. Hooks and gradient checkpointing are kept outside the compiled code: FSDP2
and the casts of 16-bit weights use hooks, and the memory plan may switch checkpointing on at any step.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, update_wrapper
from typing import Any, Final

import torch
from torch import Tensor, nn

from isles.proto.errors import ConfigError
from isles.workers.learner import private_names
from isles.workers.learner.devices.memory import is_out_of_memory
from isles.workers.trainer.models.blocks import find_blocks

BACKEND: Final = "inductor"
VARIANTS_MAX: Final = 32
"""Compilations of one function, after which torch runs further variants uncompiled. Its own limit of 8 is too few for
one and many rows, with and without a mask, in several kinds of layer."""


def check_compiler(device: torch.device) -> None:
    """Raise ConfigError if nothing can be compiled for the device."""
    if cause := compiler_fault(device):
        tools = "Triton, a C compiler" if device.type == "cuda" else "a C++ compiler such as g++"
        raise ConfigError(
            f"--torch-compile does not work on {device}: {cause}. Install {tools} and Python's headers, or leave out "
            "the flag."
        )


def compiler_fault(device: torch.device) -> str:
    """Compile and run a small function. Return why that fails, or an empty string."""
    try:
        torch.compile(_probe, backend=BACKEND)(torch.ones(8, device=device))
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return _cause(error) or repr(error)
    return ""


def compile_blocks(model: nn.Module, *, can_checkpoint: bool) -> str:
    """Make the model's blocks compile when they are first trained. Return a sentence for the log.

    A block that can checkpoint does so in its own `forward`, so its parts are compiled: attention, MLP and norms.
    """
    blocks = find_blocks(model)
    tops = [child for block in blocks for child in block.children()] if can_checkpoint else blocks
    units = list(dict.fromkeys(unit for top in tops for unit in _units(top)))
    if not units:
        return "Nothing is compiled: the model has no repeated blocks."
    # Gradient checkpointing must recompute with the variant of the forward pass, and not with a newer one.
    private_names.set_dynamo_lru_cache(False)
    for unit in units:
        forward = partial(_run, unit.forward, torch.compile(unit.forward, backend=BACKEND))
        unit.forward = update_wrapper(forward, unit.forward)
    what = "blocks" if units == blocks else f"parts of the {len(blocks)} blocks"
    return f"Compiling {len(units)} {what}. The first steps, and the first with other shapes, take longer."


@contextmanager
def explain_compile_errors() -> Iterator[None]:
    """Raise ConfigError if compiling fails in the block."""
    try:
        yield
    except private_names.TorchDynamoException as error:
        if is_out_of_memory(error):
            raise
        raise ConfigError(f"--torch-compile cannot compile this model: {_cause(error)}. Leave out the flag.") from error


def _units(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the largest modules within which no hook runs. torch's own layers have nothing to fuse."""
    inner = (one for child in module.children() for one in child.modules())
    has_hooks = any(one._forward_pre_hooks or one._forward_hooks for one in inner)  # noqa: SLF001
    if has_hooks or type(module).forward.__module__.startswith("torch.nn."):
        for child in module.children():
            yield from _units(child)
    else:
        yield module


def _run(eager: Callable[..., Any], compiled: Callable[..., Any], /, *inputs: Any, **options: Any) -> Any:
    if not torch.is_grad_enabled():  # too rare to be worth more variants
        return eager(*inputs, **options)
    # DDP's gradients overlap with the backward pass without splitting graphs, since each block has its own.
    with private_names.patch_dynamo_config(recompile_limit=VARIANTS_MAX, optimize_ddp=False):
        return compiled(*inputs, **options)


def _probe(values: Tensor) -> Tensor:
    return values.sin() + 1


def _cause(error: Exception) -> str:
    """Return the start of an error's message, without torch's advice on debugging."""
    return " ".join(str(error).partition("\n\n")[0].split())[:300].rstrip(".")
