"""Convert an optimizer's state to plain containers and dense host tensors for a checkpoint, and restore it."""

from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.proto.errors import KEEP_LEDGER, ConfigError
from isles.workers.learner.devices.host_memory import NEW_MEMORY, HostMemory
from isles.workers.learner.optimizers.adapter import parameters_of
from isles.workers.learner.tensors.dtensors import is_dtensor
from isles.workers.learner.tensors.inspection import has_memory

KIND: Final = "__isles_kind__"
"""Marks a dict that stands for a value that JSON and safetensors cannot hold."""


def save_state(optimizer: Optimizer, memory: HostMemory = NEW_MEMORY) -> dict[str, Any]:
    """Return a copy of the state. Raises ConfigError if it holds a value that cannot be stored."""
    return dict(pack(optimizer.state_dict(), type(optimizer).__name__, memory))


def load_state(optimizer: Optimizer, packed: dict[str, Any]) -> None:
    """Restore the result of `save_state` exactly. Raises ConfigError if it does not fit.

    Existing groups and tensors are updated in place, since the loop or a captured graph may refer to them.
    """
    saved = _unpack(packed)
    groups = [(group, dict(group)) for group in optimizer.param_groups]
    states = {key: dict(state) for key, state in getattr(optimizer, "state", {}).items() if isinstance(state, dict)}
    try:
        with torch.optim.preserve_state_dtype_on_load(False):  # `_uncast` undoes the cast; unchosen, torch warns of it
            optimizer.load_state_dict(saved)
    except ValueError as error:
        raise ConfigError(
            f"The checkpoint's optimizer does not match this worker's ({error}). Pass the parameters in the same "
            f"groups and order, or use another checkpoint folder. {KEEP_LEDGER}"
        ) from error
    written: set[int] = set()
    for number, (group, before) in enumerate(groups):
        group.update(
            {key: write_into(before.get(key), value, written) for key, value in optimizer.param_groups[number].items()}
        )
        optimizer.param_groups[number] = group
    parameters = parameters_of(optimizer)
    for number, kept in saved.get("state", {}).items():
        if not isinstance(number, int) or not isinstance(kept, dict):
            continue  # not per-parameter state
        found, before = optimizer.state[parameters[number]], states.get(parameters[number], {})
        for key in kept.keys() & found.keys():
            found[key] = write_into(before.get(key), _uncast(kept[key], found[key]), written)


def match_fused_strides(optimizer: Optimizer) -> None:
    """Give the moments of fused groups the strides of their parameters, as torch's kernels require.

    They differ if the script has changed its memory format, or if a release before 0.12.0 saved them.
    """
    for parameter in (one for group in optimizer.param_groups if group.get("fused") for one in group["params"]):
        state = getattr(optimizer, "state", {}).get(parameter, {})
        for key, value in state.items():
            is_moment = type(value) is Tensor and has_memory(value) and value.shape == parameter.shape
            if is_moment and has_memory(parameter) and value.stride() != parameter.stride():
                state[key] = torch.empty_like(parameter, dtype=value.dtype, device=value.device).copy_(value)


def _uncast(saved: Any, loaded: Any) -> Any:
    """Undo the damage of `load_state_dict`, which casts tensors to the parameter's dtype and garbles strings."""
    if isinstance(saved, Tensor) and isinstance(loaded, Tensor) and saved.dtype != loaded.dtype:
        return saved.to(loaded.device)
    if type(saved) in (list, tuple) and type(loaded) is type(saved):
        return type(saved)(map(_uncast, saved, loaded, strict=False))
    return saved if isinstance(saved, str) else loaded


@torch.no_grad()
def write_into(old: Any, new: Any, written: set[int]) -> Any:
    """Return `new`, written into the tensors of `old` where they fit.

    `written` collects their IDs. A shared tensor is written once, and stays shared only where the values agree.
    """
    if old is new:
        return new
    if type(old) in (list, tuple) and type(new) is type(old) and len(old) == len(new):
        return type(new)(write_into(one, other, written) for one, other in zip(old, new, strict=True))
    if not isinstance(old, Tensor):
        return new
    if isinstance(new, float):
        new = torch.full_like(old, new)
    if not isinstance(new, Tensor) or (old.shape, old.dtype, old.layout) != (new.shape, new.dtype, new.layout):
        return new
    if id(old) in written:
        new = new.to(old.device)
        return old if torch.equal(old, new) else new
    written.add(id(old))
    return old.copy_(new)


def pack(value: Any, path: str, memory: HostMemory = NEW_MEMORY) -> Any:
    """Return a storable copy of a part of the state. `path` names it in errors."""
    match value:
        case None | int() | float() | str() | np.generic():
            return value
        case torch.dtype() | torch.device():
            return {KIND: type(value).__name__, "name": str(value)}
        case dict() if all(isinstance(key, int | str) for key in value):
            return {key: pack(one, f"{path}.{key}", memory) for key, one in value.items()}
        case list() | tuple():
            return (list if isinstance(value, list) else tuple)(pack(one, path, memory) for one in value)
        case Tensor() if (parts := _decompose(value)) is not None:
            return pack(parts, path, memory)
        case Tensor() if has_memory(copy := memory.copy(value)):
            return copy  # with its strides, since fused and 8-bit kernels read it as flat memory
    raise ConfigError(
        f"The optimizer state {path}, a {type(value).__name__}, cannot be checkpointed. Use an optimizer whose state "
        "is tensors and numbers, or start this worker without a checkpoint folder."
    )


def _decompose(tensor: Any) -> dict[str, Any] | None:
    """Return the parts of a sparse tensor or a traceable subclass, such as 8-bit state. None for other tensors."""
    if tensor.is_sparse:
        tensor = tensor.coalesce()
        return {KIND: "sparse", "parts": (tensor.indices(), tensor.values(), tensor.shape)}
    if not hasattr(tensor, "__tensor_flatten__"):
        return None
    names, context = tensor.__tensor_flatten__()
    inner = {name: getattr(tensor, name) for name in names}
    return {KIND: "subclass", "name": _name(type(tensor)), "parts": (inner, context, tensor.shape, tensor.stride())}


def _unpack(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value if is_dtensor(value) else value.clone()  # a view would keep the whole checkpoint file mapped
    if isinstance(value, list | tuple):
        return type(value)(map(_unpack, value))
    if not isinstance(value, dict):
        return value
    fields = {key: _unpack(one) for key, one in value.items()}
    return _compose(fields[KIND], fields.get("name", ""), fields.get("parts", ())) if KIND in fields else fields


def _compose(kind: str, name: str, parts: tuple[Any, ...]) -> Any:
    """Rebuild a value from types that this process has loaded. A checkpoint never causes an import."""
    if kind == "sparse":
        return torch.sparse_coo_tensor(*parts, check_invariants=True)
    if kind == "device":
        return torch.device(name)
    if kind == "dtype" and isinstance(dtype := vars(torch).get(name.removeprefix("torch.")), torch.dtype):
        return dtype
    for subclass in _subclasses(Tensor):
        if _name(subclass) == name:
            return subclass.__tensor_unflatten__(*parts)
    raise ConfigError(
        f"The checkpoint's optimizer state has the unknown type {name}. Use the library version that wrote it, or "
        f"another checkpoint folder. {KEEP_LEDGER}"
    )


def _subclasses(base: type[Tensor]) -> Iterator[Any]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
