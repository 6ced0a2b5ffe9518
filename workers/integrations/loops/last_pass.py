"""Hold the final weights in the model through a loop's last pass, in which scripts train once more and then save."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import nn
from torch.optim import Optimizer

from isles.workers.learner.checks.module_hook import uncopied
from isles.workers.learner.optimizers.copies import nested_optimizers, with_step_hooks
from isles.workers.learner.tensors.dtensors import local


@contextmanager
def unchanged(model: nn.Module, optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Undo what each forward pass does to the buffers, and each optimizer step to the parameters, for a block."""
    buffers = [
        (module, name, one, _copy(one))
        for module in model.modules()
        for name, one in module.named_buffers(recurse=False)
    ]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def restore_buffers(*_: object) -> None:
        for module, name, buffer, values in buffers:
            if getattr(module, name).shape == buffer.shape:  # otherwise it is a cache that has grown
                setattr(module, name, buffer)
                local(buffer.data).copy_(values)  # through `data`, since the backward pass may check its version

    with ExitStack() as hooks:
        hooks.callback(restore_buffers)
        hooks.enter_context(uncopied(nn.Module.register_forward_hook(model, restore_buffers)))
        hooks.enter_context(undone_steps(optimizers, restore_buffers))
        yield


@contextmanager
def undone_steps(optimizers: Sequence[Optimizer], after: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Put the parameters back after each optimizer step of a block, and then call `after`.

    They are copied once, because an optimizer such as SAM moves them before the step that has hooks.
    """
    trained = {id(one): one for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]}
    parameters = [(one, _copy(one)) for one in trained.values()]

    def restore(*_: object) -> None:
        for parameter, values in parameters:
            local(parameter.data).copy_(values)
        after()

    with ExitStack() as hooks:
        for optimizer in filter(None, {with_step_hooks(one) for one, _ in nested_optimizers(optimizers)}):
            hooks.callback(optimizer.register_step_post_hook(restore).remove)
        if None in map(with_step_hooks, optimizers):
            hooks.callback(restore)
        yield


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    return local(tensor.data).to("cpu", copy=True)
