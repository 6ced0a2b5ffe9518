"""Multiply stacked experts in the compute type, and run their LoRA adapters without adding them to the weights.

peft adds each adapter to its whole stack in every forward pass. That keeps a second copy of all experts for the
backward pass, and in 16 bits it rounds small updates away. The parameters and the saved adapter remain peft's.
"""

from collections.abc import Mapping
from functools import cache, partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from isles.workers.learner import private_names
from isles.workers.learner.private_names import is_fake, tree_map_only
from isles.workers.trainer.models.casting import compute_dtype
lazy from isles.workers.learner.private_names import ParamWrapper, get_delta_factors, grouped_mm_experts_forward
lazy from isles.workers.trainer.models.structure import expert_stacks

FACTORS: Final = "isles_factors"
"""An attribute of a stack while its experts run: (left, right, scale), whose product is the update."""
FOLLOWS_AUTOCAST: Final = "isles_follows_autocast"
"""An attribute of a stack that is cast to the compute type for each product."""
ALIGNMENT: Final = 8
"""Grouped matrix products need rows of a multiple of 16 bytes."""
JOINT_RANK_MAX: Final = 1024
"""Up to this sum of the experts' ranks, their adapters run as one. Its work grows with that sum, but most GPUs run a
grouped product as a wait and a kernel for each expert."""


def autocast_experts(model: nn.Module) -> None:
    """Make fp32 stacks of experts follow autocast, which does not cover grouped products."""
    for module in model.modules():
        for stack in expert_stacks(module).values():
            if stack.dtype == torch.float32 and not any(size % ALIGNMENT for size in stack.shape[1:]):
                extend_grouped_products()
                setattr(stack, FOLLOWS_AUTOCAST, True)


def keep_expert_adapters_apart(model: nn.Module) -> None:
    """Replace the forward pass of each peft wrapper around stacked experts."""
    uncompiled = torch.compiler.disable(_forward)  # type: ignore[no-untyped-call]
    wrappers = [one for one in model.modules() if isinstance(one, ParamWrapper) and one.get_param().dim() == 3]
    for outermost in set(wrappers) - {one.base_layer for one in wrappers}:
        nested = [one for one in outermost.modules() if isinstance(one, ParamWrapper)]
        outermost.forward = partial(uncompiled, nested)


@cache
def extend_grouped_products() -> None:
    """Teach transformers' product with stacked experts the attributes above and fake tensors. Nothing else changes."""
    private_names.replace("grouped_linear", partial(_product, private_names.grouped_linear))


def _forward(wrappers: list[Any], *inputs: Any, **options: Any) -> Any:
    experts = wrappers[0].get_base_layer()
    config = getattr(experts, "config", None)
    if config is None or private_names.experts_implementation_of(config) not in ("auto", "grouped_mm"):
        factors = {one.parameter_name: get_delta_factors(one, one.active_adapters[0]) for one in wrappers}
        run = partial(_folded, experts, dict(experts.named_parameters()), factors)
        return checkpoint(partial(run, options), *inputs, use_reentrant=False)
    extend_grouped_products()
    stacks = [vars(one.get_param()) for one in wrappers]
    try:
        for stack, wrapper in zip(stacks, wrappers, strict=True):
            stack[FACTORS] = get_delta_factors(wrapper, wrapper.active_adapters[0])
        output = grouped_mm_experts_forward(experts, *inputs, **options)
    finally:
        unused = [stack.pop(FACTORS) for stack in stacks if FACTORS in stack]
    if unused:
        raise RuntimeError(f"This version of transformers bypasses the adapters of {type(experts).__name__}.")
    return output


def _product(
    multiply: Any, rows: Tensor, stack: Tensor, offsets: Tensor, bias: Tensor | None = None, is_transposed: bool = False
) -> Tensor:
    is_estimate = not torch.compiler.is_compiling() and is_fake(stack)
    multiply = _fake_product if is_estimate else multiply
    dtype = compute_dtype(rows.device) if getattr(stack, FOLLOWS_AUTOCAST, False) else stack.dtype
    output: Tensor = multiply(rows, stack.to(dtype), offsets, bias=bias, is_transposed=is_transposed)
    if not hasattr(stack, FACTORS):  # torch cannot compile `vars` of a tensor
        return output
    factors = vars(stack).pop(FACTORS)
    left, right, scale = factors[0].to(dtype), factors[1].to(dtype), factors[2]
    num_experts, _, rank = left.shape
    if num_experts * rank <= JOINT_RANK_MAX and (rows.device.type != "cpu" or is_estimate):
        down, up = (left.mT, right) if is_transposed else (right, left.mT)
        return _add_jointly(output, rows.to(dtype), offsets, down, up, scale)
    padding = -rank % ALIGNMENT
    pair = functional.pad(left, (0, padding)), functional.pad(right, (0, 0, 0, padding))
    for factor in pair if is_transposed else pair[::-1]:
        rows = multiply(rows, factor.contiguous(), offsets, is_transposed=is_transposed)
    return output.add(rows, alpha=scale)


def _add_jointly(output: Tensor, rows: Tensor, offsets: Tensor, down: Tensor, up: Tensor, scale: float) -> Tensor:
    """Run all experts' adapters on all rows, in two plain products. In between, a row keeps only its expert's values.

    `down` is (experts, rank, input features), and `up` is (experts, rank, output features).
    """
    numbers = torch.arange(len(rows), device=rows.device)[:, None]
    is_other = (numbers < functional.pad(offsets[:-1], (1, 0))) | (numbers >= offsets)
    with torch.autocast(rows.device.type, enabled=False):
        hidden = functional.linear(rows, down.flatten(0, 1)).view(len(rows), *down.shape[:2])
        return torch.addmm(output, hidden.masked_fill(is_other[..., None], 0).flatten(1), up.flatten(0, 1), alpha=scale)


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
