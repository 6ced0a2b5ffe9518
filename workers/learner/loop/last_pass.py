"""Hold the final weights in the model through a loop's last pass, in which scripts train once more and then save.

What a script writes after an optimizer's step stays, so that its constraints act on the final weights.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import nn
from torch.optim import Optimizer

from isles.workers.learner import private_names
from isles.workers.learner.checks.module_hook import uncopied
from isles.workers.learner.optimizers.adapter import Adapter, Subscriber, has_hooks, nested_optimizers, parameters_of
from isles.workers.learner.optimizers.replays import is_capturing
from isles.workers.learner.tensors.dtensors import local, overwrite


@contextmanager
def unchanged(model: nn.Module, optimizers: Sequence[Optimizer], *, are_steps_hidden: bool = False) -> Iterator[None]:
    """Undo what each forward pass does to the buffers, and each optimizer step to the parameters, for a block.

    Steps that no hook sees are undone only at its end. Compiled code may allow no graph break, and its backward pass
    may need the buffers, so they return at the next `state_dict` instead.
    """
    buffers = [
        (module, name, one, _copy(one))
        for module in model.modules()
        for name, one in module.named_buffers(recurse=False)
    ]

    is_deferred = False

    def restore_deferred(*_: object) -> None:
        if is_deferred:
            restore_buffers()

    def restore_buffers(*_: object) -> None:
        nonlocal is_deferred
        is_deferred = torch.compiler.is_compiling() or is_capturing()
        for module, name, buffer, values in () if is_deferred else buffers:
            if getattr(module, name).shape == buffer.shape:  # otherwise it is a cache that has grown
                setattr(module, name, buffer)
                with torch.inference_mode(buffer.is_inference()):
                    overwrite(buffer, values)

    def follow_load(loaded: nn.Module, _keys: object) -> None:
        for module, name, buffer, values in buffers:
            if module is loaded and getattr(module, name).shape == buffer.shape:
                with torch.inference_mode(values.is_inference()):
                    values.copy_(local(getattr(module, name).data))

    with ExitStack() as hooks:
        hooks.callback(restore_buffers)
        for owner in {module for module, *_ in buffers}:  # a script may restore its best model
            hooks.enter_context(uncopied(owner.register_load_state_dict_post_hook(follow_load)))  # type: ignore[no-untyped-call]
        if buffers:  # a new hook may compile the model again
            hooks.enter_context(uncopied(nn.Module.register_forward_hook(model, restore_buffers)))
            hooks.enter_context(uncopied(model.register_state_dict_pre_hook(restore_deferred)))  # type: ignore[no-untyped-call]
        hooks.enter_context(undone_steps(optimizers, restore_buffers, are_steps_hidden=are_steps_hidden))
        yield


@contextmanager
def undone_steps(
    optimizers: Sequence[Optimizer], after: Callable[[], None] = lambda: None, *, are_steps_hidden: bool = False
) -> Iterator[None]:
    """Put an optimizer's parameters back after each of its steps in a block, and then call `after`.

    They are copied once, because an optimizer such as SAM moves them before the step that has hooks. A capture
    moves nothing, and its graph must not hold the copies.
    """
    trained = {id(one): one for one in parameters_of(*optimizers)}
    parameters = [(one, _copy(one)) for one in trained.values()]

    def restore(pairs: list[tuple[torch.Tensor, torch.Tensor]], *_: object) -> None:
        for parameter, values in () if is_capturing() else pairs:
            overwrite(parameter, values)
        after()

    with Subscriber(replayed=partial(restore, parameters)).follow(nested_optimizers(optimizers)) as hooks:
        for optimizer in optimizers:  # a wrapper's inner optimizer may train copies
            own = set(map(id, parameters_of(optimizer)))
            pairs = [pair for pair in parameters if id(pair[0]) in own]
            hooks.enter_context(right_after_steps([optimizer], partial(restore, pairs)))
        if are_steps_hidden or not all(any(map(has_hooks, nested_optimizers([one]))) for one in optimizers):
            hooks.callback(restore, parameters)
        yield


def right_after_steps(optimizers: Sequence[Optimizer], call: Callable[[Optimizer], None]) -> ExitStack:
    """Call after each step until the result is closed, and before the script's own hooks, which may be constraints."""
    hooks = ExitStack()
    for optimizer in filter(has_hooks, nested_optimizers(optimizers)):
        registered = private_names.step_hooks_of(optimizer)
        if all(isinstance(getattr(one, "__self__", None), Adapter) for one in registered.values()):
            hooks.enter_context(Subscriber(after=call).follow([optimizer]))
        else:
            handle = hooks.enter_context(optimizer.register_step_post_hook(lambda stepped, *_: call(stepped)))
            registered.move_to_end(handle.id, last=False)
    return hooks


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    return local(tensor.data).to("cpu", copy=True)
