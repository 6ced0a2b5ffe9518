"""Run LoRA adapters on stacked experts without adding them to the 16-bit weights.

peft adds each adapter to its whole stack in every forward pass. That keeps a second copy of all experts for the
backward pass, and in 16 bits it rounds small updates away. The parameters and the saved adapter remain peft's.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import is_fake
from torch.nn import functional
from torch.utils._pytree import tree_map_only
from torch.utils.checkpoint import checkpoint

FACTORS: Final = "isles_factors"
"""An attribute of a stack while its experts run: (left, right, scale), whose product is the update."""
RANK_ALIGNMENT: Final = 8
"""Grouped matrix products need rows of a multiple of 16 bytes."""


def keep_expert_adapters_apart(model: nn.Module) -> None:
    """Replace the forward pass of each peft wrapper around stacked experts."""
    from peft.tuners.lora.layer import ParamWrapper

    wrappers = [one for one in model.modules() if isinstance(one, ParamWrapper) and one.get_param().dim() == 3]
    for outermost in set(wrappers) - {one.base_layer for one in wrappers}:
        nested = [one for one in outermost.modules() if isinstance(one, ParamWrapper)]
        outermost.forward = partial(_forward, nested)


@cache
def extend_grouped_products() -> None:
    """Teach transformers' product with stacked experts `FACTORS` and fake tensors. Other calls stay as they are."""
    from transformers.integrations import moe

    vars(moe)["_grouped_linear"] = partial(_product, vars(moe)["_grouped_linear"])


def _forward(wrappers: list[Any], *inputs: Any, **options: Any) -> Any:
    from transformers.integrations.moe import grouped_mm_experts_forward

    experts = wrappers[0].get_base_layer()
    if getattr(getattr(experts, "config", None), "_experts_implementation", None) not in ("auto", "grouped_mm"):
        factors = {one.parameter_name: one.get_delta_factors(one.active_adapters[0]) for one in wrappers}
        run = partial(_folded, experts, dict(experts.named_parameters()), factors)
        return checkpoint(partial(run, options), *inputs, use_reentrant=False)
    extend_grouped_products()
    stacks = [vars(one.get_param()) for one in wrappers]
    try:
        for stack, wrapper in zip(stacks, wrappers, strict=True):
            stack[FACTORS] = wrapper.get_delta_factors(wrapper.active_adapters[0])
        output = grouped_mm_experts_forward(experts, *inputs, **options)
    finally:
        unused = [stack.pop(FACTORS) for stack in stacks if FACTORS in stack]
    if unused:
        raise RuntimeError(f"This version of transformers bypasses the adapters of {type(experts).__name__}.")
    return output


def _product(
    multiply: Any, rows: Tensor, stack: Tensor, offsets: Tensor, bias: Tensor | None = None, is_transposed: bool = False
) -> Tensor:
    multiply = _fake_product if is_fake(stack) else multiply
    output: Tensor = multiply(rows, stack, offsets, bias=bias, is_transposed=is_transposed)
    if (factors := vars(stack).pop(FACTORS, None)) is None:
        return output
    left, right, scale = factors
    padding = -left.shape[-1] % RANK_ALIGNMENT
    pair = functional.pad(left, (0, padding)), functional.pad(right, (0, 0, 0, padding))
    for factor in pair if is_transposed else pair[::-1]:
        rows = multiply(rows, factor.contiguous(), offsets, is_transposed=is_transposed)
    return output.add(rows, alpha=scale)


def _fake_product(rows: Tensor, stack: Tensor, _: Tensor, *, is_transposed: bool, bias: Tensor | None = None) -> Tensor:
    """Allocate what the grouped product does, which takes fake tensors only in bf16."""
    with torch.autocast(rows.device.type, enabled=False):
        output = rows.to(stack.dtype) @ (stack[0] if is_transposed else stack[0].T)
    return output if bias is None else output.add_(bias)


def _folded(
    experts: nn.Module,
    own: Mapping[str, Tensor],
    factors: Mapping[str, tuple[Tensor, Tensor, float]],
    options: dict[str, Any],
    *inputs: Any,
) -> Any:
    """Run experts that have code of their own, with the adapters added in fp32. The backward pass adds them again."""
    weights = {name: one.float() for name, one in own.items()}
    with torch.autocast(inputs[0].device.type, enabled=False):
        for name, (left, right, scale) in factors.items():
            weights[name] = torch.baddbmm(weights[name], left.float(), right.float(), alpha=scale)
        widened = tree_map_only(Tensor, lambda one: one.float() if one.is_floating_point() else one, inputs)
        return torch.func.functional_call(experts, weights, widened, options).to(inputs[0].dtype)
