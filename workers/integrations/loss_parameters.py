"""Find the parameters that a trainer's loss owns, such as the classifier of sentence-transformers' `SoftmaxLoss`."""

from collections.abc import Mapping
from typing import Any, Final, cast

from torch import nn
from torch.optim import Optimizer

from isles.proto.errors import UsageError

PREFIX: Final = "trainer"
"""Begins the names of these parameters in a run, as in `trainer.loss.classifier.weight`."""


def with_loss_parameters(model: nn.Module, optimizer: Optimizer, trainer: object, world_size: int) -> nn.Module:
    """Return a module with the model's tensors, under their own names, and the trainer's other trained parameters.

    That is the model itself if there are no others. The model and the trainer stay as they are.

    Raises:
        UsageError: If there are others and several ranks.
    """
    of_model = set(map(id, model.parameters()))
    others = {id(tensor) for group in optimizer.param_groups for tensor in group["params"]} - of_model
    owned = _part_with(getattr(trainer, "__dict__", {}), others, of_model) if others else None
    if owned is None:
        return model  # the learner refuses a parameter that has no owner
    if world_size > 1:
        names = ", ".join(name for name, _ in owned.named_parameters(PREFIX))
        raise UsageError(
            f"The optimizer trains {names} outside the model, so the {world_size} ranks do not average their "
            "gradients. Start one worker per GPU, or move these parameters into the model."
        )
    whole = nn.Module()
    whole._modules.update(model._modules)  # noqa: SLF001
    whole._parameters.update(model._parameters)  # noqa: SLF001
    whole._buffers.update(model._buffers)  # noqa: SLF001
    whole._non_persistent_buffers_set.update(model._non_persistent_buffers_set)  # noqa: SLF001
    whole.add_module(PREFIX, owned)
    return whole


def _part_with(holder: Any, wanted: set[int], of_model: set[int], *, depth: int = 2) -> nn.Module | None:
    """Return the parts of a module, or of dictionaries nested up to `depth`, that hold wanted parameters.

    A loss usually holds the model too, which is left out.
    """
    if isinstance(holder, nn.Module):
        held = set(map(id, holder.parameters()))
        if held.isdisjoint(wanted):
            return None
        if held.isdisjoint(of_model):
            return holder
        members = dict(holder.named_children()) | dict(holder.named_parameters(recurse=False))
    elif isinstance(holder, Mapping) and depth:
        members = {str(key).replace(".", "_"): value for key, value in holder.items()}
    else:
        return None
    part = nn.Module()
    for name, member in members.items():  # through the tables, because a data set may be named "train"
        if id(member) in wanted:
            part._parameters[name] = cast(nn.Parameter, member)  # noqa: SLF001
        elif (child := _part_with(member, wanted, of_model, depth=max(0, depth - 1))) is not None:
            part._modules[name] = child  # noqa: SLF001
    return part if list(part.parameters()) else None
