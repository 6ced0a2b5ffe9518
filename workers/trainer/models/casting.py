"""Compute with frozen 16-bit weights in another type, without keeping a second copy of the model.

All workers of a run store the same weights, but bf16 is slow or missing on older GPUs and most CPUs. Each layer's
weights are therefore cast while that layer runs: to the autocast type, or to fp32 outside autocast. The result is that
of an fp32 copy of the model.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from inspect import isfunction
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from isles.workers.trainer.models.blocks import find_blocks

HALF_DTYPES: Final = (torch.bfloat16, torch.float16)

_sources: WeakKeyDictionary[torch.UntypedStorage, Tensor] = WeakKeyDictionary()
"""The memory of each living cast -> the weight that it was made from."""
_replaced: WeakKeyDictionary[nn.Module, list[tuple[dict[str, Any], str, Any]]] = WeakKeyDictionary()
"""Each running layer -> the entries to restore when it returns."""


def compute_dtype(device: torch.device) -> torch.dtype:
    """Return the type of matrix products on `device` at this point."""
    is_mixed = torch.amp.is_autocast_available(device.type) and torch.is_autocast_enabled(device.type)
    return torch.get_autocast_dtype(device.type) if is_mixed else torch.float32


def cast_on_use(model: nn.Module) -> None:
    """Make every layer of `model` cast its frozen 16-bit weights to the compute type while it runs."""
    for layer in _layers(model, set(find_blocks(model))):
        if isinstance(layer, nn.Embedding):  # casting the rows that are looked up is cheaper
            layer.register_forward_hook(_cast_rows)
        else:
            layer.register_forward_pre_hook(_cast_weights, with_kwargs=True)
            layer.register_forward_hook(_restore, always_call=True)
            for name in _other_entries(layer):
                setattr(layer, name, partial(_call_with_casts, layer, name))


def recast_in_backward(model: nn.Module) -> AbstractContextManager[Any]:
    """Return a context for the forward pass, in which autograd saves each weight instead of its cast."""
    frozen = {
        parameter.dtype
        for parameter in model.parameters()
        if not parameter.requires_grad and parameter.dtype in HALF_DTYPES
    }
    if frozen <= {compute_dtype(next(model.parameters()).device)}:
        return nullcontext()
    return torch.autograd.graph.saved_tensors_hooks(_pack, _unpack)


def _layers(parent: nn.Module, blocks: set[nn.Module]) -> Iterator[nn.Module]:
    """Yield the outermost modules that are called and hold no block, such as attention, an MLP or the output head.

    Hooks on a block itself would not run when gradient checkpointing recomputes it.
    """
    for child in parent.children():
        has_trained_rows = any(hasattr(module, "trainable_tokens_delta") for module in (child, *child.children()))
        if type(child).forward is nn.Module.forward or has_trained_rows or not blocks.isdisjoint(child.modules()):
            yield from _layers(child, blocks)
        elif next(child.parameters(), None) is not None:
            yield child


def _other_entries(layer: nn.Module) -> set[str]:
    """Return the methods by which a model may run a layer without its hooks, as Gemma 3n does with AltUp."""
    kind = type(layer)
    methods = {name for name, value in vars(kind).items() if isfunction(value) and not name.startswith("_")}
    return set() if kind.__module__.startswith("peft.") else methods - {"forward", "extra_repr"}


def _call_with_casts(layer: nn.Module, name: str, *inputs: Any, **options: Any) -> Any:
    method = getattr(type(layer), name)
    if layer in _replaced:  # called by the layer itself
        return method(layer, *inputs, **options)
    try:
        _cast_weights(layer, (), {})
        return method(layer, *inputs, **options)
    finally:
        _restore(layer, None, None)


def _cast_weights(layer: nn.Module, inputs: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Cast 16-bit inputs too: some models convert an input to the stored type of the layer that gets it."""
    replaced = _replaced.setdefault(layer, [])
    dtype = compute_dtype(next(layer.parameters()).device)
    for module in layer.modules():
        attributes = vars(module)
        table = module._parameters  # noqa: SLF001
        is_quantised = hasattr(table.get("weight"), "quant_state")
        if is_quantised:
            replaced.append((attributes, "compute_dtype", attributes["compute_dtype"]))
            attributes["compute_dtype"] = dtype
        if "cast_input_dtype_enabled" in attributes and dtype != torch.float32:
            # peft would copy the input to fp32 for each adapter, and autocast would copy it back.
            replaced.append((attributes, "cast_input_dtype_enabled", attributes["cast_input_dtype_enabled"]))
            attributes["cast_input_dtype_enabled"] = False
        for name, weight in table.items():
            if weight is None or weight.requires_grad or weight.dtype == dtype:
                continue
            # bitsandbytes would change the type of a bias for good.
            if weight.dtype in HALF_DTYPES or (is_quantised and name == "bias"):
                replaced.append((table, name, weight))
                table[name] = _cast(weight, dtype if weight.dim() > 1 or is_quantised else torch.float32)
    cast_options = {name: _cast_input(value, dtype) for name, value in options.items()}
    return tuple(_cast_input(value, dtype) for value in inputs), cast_options


def _cast_input(value: Any, dtype: torch.dtype) -> Any:
    return value.to(dtype) if isinstance(value, Tensor) and value.dtype in HALF_DTYPES else value


def _cast(weight: Tensor, dtype: torch.dtype) -> nn.Parameter:
    cast = nn.Parameter(weight.detach().to(dtype), requires_grad=False)
    _sources[cast.untyped_storage()] = weight
    return cast


def _restore(layer: nn.Module, _inputs: object, _output: object) -> None:
    for table, name, value in reversed(_replaced.pop(layer, [])):
        table[name] = value


def _cast_rows(layer: nn.Module, inputs: object, rows: object) -> object:
    if isinstance(rows, tuple):  # a subclass may also return the positions, as ProphetNet's does
        return tuple(_cast_rows(layer, inputs, part) for part in rows)
    if not isinstance(rows, Tensor):
        return rows
    is_other_type = rows.dtype in HALF_DTYPES and rows.dtype != compute_dtype(rows.device)
    return rows.float() if is_other_type else rows


class _Saved(NamedTuple):
    """How to make a view of a cast again."""

    weight: Tensor
    dtype: torch.dtype
    size: torch.Size
    stride: tuple[int, ...]
    offset: int


def _pack(tensor: Tensor) -> Tensor | _Saved:
    weight = _sources.get(tensor.untyped_storage()) if tensor.layout == torch.strided else None
    if weight is None:
        return tensor.detach()
    return _Saved(weight, tensor.dtype, tensor.size(), tensor.stride(), int(tensor.storage_offset()))


def _unpack(saved: Tensor | _Saved) -> Tensor:
    if isinstance(saved, Tensor):
        return saved
    return saved.weight.detach().to(saved.dtype).as_strided(saved.size, saved.stride, saved.offset)
