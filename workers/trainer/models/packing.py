"""Attention over several examples that are packed into one row.

transformers keeps packed examples apart with a mask, which costs the square of the row's length and rules out the fused
causal kernels. Here each example attends on its own, without a mask unless it needs one. What transformers would read
back from the device to build its mask is known on the host, so a forward pass never waits for the device.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from itertools import accumulate
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional

from isles.workers.learner import private_names
from isles.workers.learner.private_names import is_fake
from isles.workers.trainer.models.casting import HALF_DTYPES, compute_dtype

FLASH_CAPABILITY_MIN: Final = 8
LENGTHS_ARGUMENT: Final = "example_lengths"
"""A model passes keyword arguments that it does not know on to its attention function."""
CAUSAL_LENGTH: Final = "isles_causal_length"
"""An attribute of a packed row's mask: for an example of up to this length, it is merely causal."""

_is_packed: ContextVar[bool | None] = ContextVar("is_packed", default=None)


@cache
def enable_packed_attention() -> None:
    """Teach transformers' SDPA attention `LENGTHS_ARGUMENT`. Calls without that argument give the same results."""
    attention, masks = private_names.ALL_ATTENTION_FUNCTIONS, private_names.ALL_MASK_ATTENTION_FUNCTIONS
    attention["sdpa"] = partial(_attend, attention["sdpa"])
    masks["sdpa"] = partial(_make_mask, masks["sdpa"])
    find = private_names.find_packed_sequence_indices
    private_names.replace("find_packed_sequence_indices", partial(_number_examples, find))


@contextmanager
def known_layout(*, is_packed: bool) -> Iterator[None]:
    """Tell transformers whether the rows of a forward pass are packed."""
    token = _is_packed.set(is_packed)
    try:
        yield
    finally:
        _is_packed.reset(token)


def _layout() -> bool | None:
    """Return None outside `known_layout`, as in other code that is compiled and cannot read a context variable."""
    return None if torch.compiler.is_compiling() else _is_packed.get()


def _number_examples(find: Any, position_ids: Tensor) -> Any:
    """Return the number of each position's example in its row; None if no row is packed."""
    if (is_packed := _layout()) is None:
        return find(position_ids)
    return functional.pad((position_ids.diff() != 1).cumsum(-1), (1, 0)) if is_packed else None


def _make_mask(make: Any, *inputs: Any, **options: Any) -> Any:
    """`local_size` is the size of a window or chunk, and `use_vmap` says that the model adds a rule of its own."""
    mask = make(*inputs, **options)
    if mask is not None and _layout() and options.get("use_vmap") is False:
        setattr(mask, CAUSAL_LENGTH, options.get("local_size") or math.inf)
    return mask


def _attend(
    attend: Any, module: Any, query: Tensor, key: Tensor, value: Tensor, attention_mask: Any, *rest: Any, **options: Any
) -> tuple[Tensor, Any]:
    """`query`, `key` and `value` are (rows, heads, positions, features); the result has positions before heads."""
    if key.shape[1] < query.shape[1] and not has_fused_grouped_attention(query.device):
        # Without a mask, transformers would ask for grouped attention, and torch would fall back to its unfused kernel.
        key, value = (one.repeat_interleave(query.shape[1] // key.shape[1], dim=1) for one in (key, value))
        module = SimpleNamespace(is_causal=getattr(module, "is_causal", True))  # so that they are not repeated again
    if (lengths := options.pop(LENGTHS_ARGUMENT, None)) is None:
        result: tuple[Tensor, Any] = attend(module, query, key, value, attention_mask, *rest, **options)
        return result
    masks = _example_masks(attention_mask, lengths, options.get("sliding_window"))
    examples = zip(*(torch.split(one, lengths, dim=2) for one in (query, key, value)), masks, strict=True)
    outputs = [attend(module, *example, *rest, **options)[0] for example in examples]
    return torch.cat(outputs, dim=1) if len(outputs) > 1 else outputs[0], None


def has_fused_grouped_attention(device: torch.device) -> bool:
    """Return whether a fused kernel takes fewer key heads than query heads. On CUDA, only flash attention does."""
    if device.type != "cuda":
        return True
    return compute_dtype(device) in HALF_DTYPES and torch.cuda.get_device_capability(device)[0] >= FLASH_CAPABILITY_MIN


def _example_masks(mask: Any, lengths: Sequence[int], window: int | None) -> list[Tensor | None]:
    """Cut each example's part out of a row's mask. A part that is merely causal becomes None."""
    if mask is None:
        return [None] * len(lengths)
    ends = list(accumulate(lengths))
    parts = [mask[..., end - length : end, end - length : end] for length, end in zip(lengths, ends, strict=True)]
    if mask.dtype != torch.bool:
        return parts
    if causal_length := getattr(mask, CAUSAL_LENGTH, (window or math.inf) if is_fake(mask) else None):
        return [part if part.shape[-1] > causal_length else None for part in parts]
    if not hasattr(mask, "causal_parts"):  # all layers share the mask, so the device is asked once
        mask.causal_parts = torch.stack([(part == torch.ones_like(part).tril()).all() for part in parts]).tolist()
    return [None if is_causal else part for part, is_causal in zip(parts, mask.causal_parts, strict=True)]
