"""Muon for a model's hidden matrices and AdamW for its other parameters, as one optimizer.

Muon (Jordan et al., 2024) steps along the momentum with its singular values moved close to 1. The step is scaled to the
size of AdamW's (Liu et al., 2025), so that both use one learning rate and one weight decay.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Literal, get_args

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.adamw import adamw

from isles.proto.errors import ConfigError
from isles.workers.learner.devices.selection import has_native_bf16
from isles.workers.learner.tensors.dtensors import box_of, cut, is_dtensor, local

Rule = Literal["matrix", "stack", "adamw"]
"""Muon with all dimensions after the first flattened, Muon on each matrix in the last two dimensions, or AdamW."""

LINEAR, CUBIC, QUINTIC = 3.4445, -4.775, 2.0315
"""Coefficients of the polynomial that one Newton-Schulz step applies to each singular value."""
NUM_ITERATIONS: Final = 5
UPDATE_RMS: Final = 0.2
"""Typical root mean square of an AdamW update at a learning rate of 1."""
NORM_MIN: Final = 1e-7
"""Smallest divisor in normalisation, so that a vanishing momentum gives a vanishing update."""
VALUE_MIN: Final = 1e-15
"""On a CPU, smaller values of a normalised matrix become zero.

The momentum of a dead unit decays into subnormal numbers, which slow matrix products severalfold on Intel CPUs.
"""
ADAMW_EPSILON: Final = 1e-8
GRAM_ASPECT_MIN: Final = 1.5
"""For n x m, the direct iteration takes 10 n^2 m + 5 n^3 multiplications, and the Gram form 2 n^2 m + 17 n^3."""
BATCH_VALUES_MAX: Final = 1 << 22
"""Values orthogonalised at once, unless one matrix is larger. Limits temporary memory to about 100 MB."""
IMAGE_CHANNELS_MAX: Final = 4
"""A filter over this few channels is depthwise or reads pixels, so it is not a hidden matrix."""
NOT_HIDDEN: Final = re.compile(r"(^|\.)(head|lm_head|\w*classifier|router|gate)\.")
"""Names of output heads and of the routers of a mixture of experts, whose rows score separate choices."""


class Muon(Optimizer):
    """Muon with Nesterov momentum, or AdamW, as each parameter group's `rule` says.

    Example:
        optimizer = Muon(parameter_groups(model), lr=2e-3, weight_decay=0.1)

    Args:
        params: Parameters, or groups with a `Rule` under "rule", which defaults to "matrix".
        lr: Learning rate, on the scale of AdamW's.
        betas: AdamW's decay rates. The first is also Muon's momentum.
        weight_decay: Decoupled weight decay.

    Raises:
        ConfigError: If a rule is unknown, or a parameter under Muon has fewer than two dimensions.
    """

    def __init__(
        self, params: Iterable[Any], lr: float, betas: tuple[float, float] = (0.9, 0.99), weight_decay: float = 0.0
    ) -> None:
        # With `fused`, load_state_dict moves the step counts to the parameters' device, where the kernel needs them.
        defaults = {"lr": lr, "betas": betas, "weight_decay": weight_decay, "rule": "matrix", "fused": True}
        super().__init__(params, defaults)
        for group in self.param_groups:
            if group["rule"] not in get_args(Rule):
                raise ConfigError(f"Unknown optimizer rule {group['rule']!r}. Use one of {get_args(Rule)}.")
            for one in group["params"]:
                if group["rule"] != "adamw" and one.dim() < 2:
                    raise ConfigError(f"Muon cannot train shape {tuple(one.shape)}. Give its group the rule 'adamw'.")

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Update the parameters that have a gradient, and return the result of `closure`, which is called first.

        With sharded parameters, call it on all ranks, with gradients for the same parameters.
        """
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with torch.no_grad():
            for group in self.param_groups:
                if parameters := [one for one in group["params"] if one.grad is not None and one.numel()]:
                    (self._step_adamw if group["rule"] == "adamw" else self._step_muon)(parameters, group)
        return loss

    def _buffers(self, parameters: list[Tensor], key: str, make: Callable[[Tensor], Tensor]) -> list[Tensor]:
        """Return this rank's part of a state entry. It is missing at first, and after the learner cleared it."""
        for one in parameters:
            if key not in self.state[one]:
                self.state[one][key] = make(one)
        return [local(self.state[one][key]) for one in parameters]

    def _step_adamw(self, parameters: list[Any], group: dict[str, Any]) -> None:
        adamw(
            [local(one) for one in parameters],
            [local(one.grad) for one in parameters],
            self._buffers(parameters, "exp_avg", torch.zeros_like),
            self._buffers(parameters, "exp_avg_sq", torch.zeros_like),
            [],
            self._buffers(parameters, "step", lambda one: torch.zeros((), dtype=torch.float32, device=one.device)),
            fused=True,
            amsgrad=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=group["lr"],
            weight_decay=group["weight_decay"],
            eps=ADAMW_EPSILON,
            maximize=False,
        )

    def _step_muon(self, parameters: list[Any], group: dict[str, Any]) -> None:
        rate, beta = float(group["lr"]), group["betas"][0]
        momenta = self._buffers(parameters, "momentum_buffer", torch.zeros_like)
        torch.foreach.lerp_(momenta, [local(one.grad) for one in parameters], 1 - beta)
        for batch in _batches(parameters):
            directions, shape = self._directions(batch, beta), batch[0].shape
            rows, columns = shape[-2:] if group["rule"] == "stack" else (shape[0], math.prod(shape[1:]))
            parts = torch.split(directions.view(-1, rows, columns), max(1, BATCH_VALUES_MAX // (rows * columns)))
            if len(parts) == 1:
                directions = orthogonalise(parts[0]).view_as(directions)
            else:
                for part in parts:
                    part.copy_(orthogonalise(part))
            updates = [
                cut(whole, box_of("parameter", one)).view_as(local(one)) if is_dtensor(one) else whole
                for one, whole in zip(batch, directions.unbind(), strict=True)
            ]
            values = [local(one) for one in batch]
            if group["weight_decay"]:
                torch.foreach.mul_(values, 1 - rate * group["weight_decay"])
            scale = UPDATE_RMS * math.sqrt(max(rows, columns))
            torch.foreach.add_(values, updates, alpha=-rate * scale)

    def _directions(self, batch: list[Any], beta: float) -> Tensor:
        """Stack the Nesterov momenta of parameters of one shape, gathering those that are sharded."""
        stacked = local(batch[0]).new_empty((len(batch), *batch[0].shape))
        for one, out in zip(batch, stacked.unbind(), strict=True):
            gradient, momentum = one.grad, self.state[one]["momentum_buffer"]
            if is_dtensor(one):
                out.copy_(gradient.lerp(momentum, beta).full_tensor())
            else:
                torch.lerp(gradient, momentum, beta, out=out)
        return stacked


def _batches(parameters: list[Tensor]) -> Iterator[list[Tensor]]:
    """Yield parameters that can be stacked, in the same order on every rank."""
    by_kind: dict[object, list[Tensor]] = {}
    for one in parameters:
        by_kind.setdefault((one.shape, one.dtype, one.device), []).append(one)
    for alike in by_kind.values():
        size = max(1, BATCH_VALUES_MAX // alike[0].numel())
        for first in range(0, len(alike), size):
            yield alike[first : first + size]


def orthogonalise(matrices: Tensor) -> Tensor:
    """Return a batch of matrices with their singular values moved towards 1. May overwrite `matrices`."""
    x = matrices.float()
    x.div_(torch.linalg.vector_norm(x, dim=(1, 2), keepdim=True).clamp_min_(NORM_MIN))
    if x.is_cpu:
        torch.hardshrink(x, VALUE_MIN, out=x)
    if has_native_bf16(x.device):
        x = x.bfloat16()
    short, long = sorted(x.shape[1:])
    is_tall = x.shape[1] > short
    # The Gram matrix squares the condition number, for which bf16 and CUDA's TF32 have too few bits.
    per_pass = NUM_ITERATIONS if long > GRAM_ASPECT_MIN * short and not x.is_cuda else 1
    for _ in range(NUM_ITERATIONS // per_pass):
        if is_tall:
            x = torch.bmm(x, _multiplier(torch.bmm(x.mT, x), per_pass).mT)
        else:
            x = torch.bmm(_multiplier(torch.bmm(x, x.mT), per_pass), x)
    return x.to(matrices.dtype)


def _multiplier(gram: Tensor, num_steps: int) -> Tensor:
    """Given X X^T, return the Q for which Q X is the result of `num_steps` Newton-Schulz steps on X."""
    product = factor = _polynomial(gram)
    for _ in range(num_steps - 1):
        gram = torch.bmm(torch.bmm(factor, gram), factor)
        factor = _polynomial(gram)
        product = torch.bmm(factor, product)
    return product


def _polynomial(gram: Tensor) -> Tensor:
    result = torch.baddbmm(gram, gram, gram, beta=CUBIC, alpha=QUINTIC)
    result.diagonal(dim1=1, dim2=2).add_(LINEAR)
    return result


def parameter_groups(model: nn.Module) -> list[dict[str, Any]]:
    """Group the trainable parameters of `model` by rule. Vectors get no weight decay."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    rules: dict[Tensor, Rule] = dict.fromkeys(head.parameters() if isinstance(head, nn.Module) else (), "adamw")
    for prefix, module in model.named_modules():
        for name, parameter in module.named_parameters(prefix, recurse=False):
            if rules.get(parameter) != "adamw":  # a tied weight is hidden only if all its uses are
                rules[parameter] = _rule_of(name, module, parameter)
    trained = [one for one in model.parameters() if one.requires_grad]
    groups: list[dict[str, Any]] = [
        {"params": [one for one in trained if rules[one] == rule and one.dim() >= 2], "rule": rule}
        for rule in get_args(Rule)
    ]
    groups.append({"params": [one for one in trained if one.dim() < 2], "rule": "adamw", "weight_decay": 0.0})
    return [group for group in groups if group["params"]]


def _rule_of(name: str, module: nn.Module, parameter: Tensor) -> Rule:
    """Choose Muon only for known linear maps: position tables and stacked biases have two dimensions too."""
    if parameter.dim() < 2 or NOT_HIDDEN.search(name):
        return "adamw"
    if isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d):
        return "matrix" if parameter.shape[1] > IMAGE_CHANNELS_MAX else "adamw"
    if min(parameter.shape[-2:]) == 1:
        return "adamw"
    kind = type(module).__name__
    if isinstance(module, nn.Linear | nn.MultiheadAttention) or kind == "Conv1D":  # GPT-2's linear layer
        return "matrix"
    return "stack" if parameter.dim() == 3 and "expert" in f"{name} {kind}".lower() else "adamw"
