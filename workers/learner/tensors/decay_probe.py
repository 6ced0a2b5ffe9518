"""Find out how an optimizer applies `weight_decay`, by letting a new one of its class step a small tensor.

The same key means decoupled decay, an L2 term in Adam's gradient, or cautious decay. Only the first has a formula.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Hashable, Mapping
from contextlib import suppress
from typing import Any, Final, Literal

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

DecayRule = Literal["decoupled", "sgd", "unknown"]

RATE: Final = 0.01
DECAY: Final = 0.5
NUM_STEPS: Final = 2
"""The second step shows whether the decay passes through a momentum or an average."""
TOLERANCE: Final = 0.05
"""Relative error of the shrinking. The order of decay and update changes it by about 1 %."""
SGD_KEYS: Final = ("momentum", "dampening", "nesterov", "maximize")


def kind_of(tensor: Tensor) -> Hashable:
    """Return what an optimizer may treat tensors differently by: their dimensions, and marks such as a multiplier."""
    return tensor.dim(), frozenset(_scalars(tensor).items())


def find_decay_rule(optimizer: Optimizer, group: Mapping[str, Any], like: Tensor) -> DecayRule:
    """Return the rule for the group's tensors of the same `kind_of` as `like`. No argument is changed."""
    shape = (*[2] * like.dim(), 32, 8)[-like.dim() :] if like.dim() else ()  # Muon's rate may depend on the aspect
    numbers = torch.arange(torch.Size(shape).numel(), dtype=torch.float32, device=like.device).view(shape)
    first = (2 + numbers.sin()) * numbers.cos().sign()
    vars(first).update(_scalars(like))
    # AdamP, for one, weakens the decay only where the gradient has no part along the weights.
    gradients = (numbers.square() + 1).cos(), torch.zeros_like(first)
    devices = [like.device] if like.is_cuda else []
    # Another library's optimizer may fail in any way without its model, and then has no known rule.
    with suppress(Exception), warnings.catch_warnings(action="ignore"), torch.random.fork_rng(devices):
        rule, other = (_find_rule(optimizer, group, first, gradient) for gradient in gradients)
        return rule if rule == other else "unknown"
    return "unknown"


def _find_rule(optimizer: Optimizer, group: Mapping[str, Any], first: Tensor, gradient: Tensor) -> DecayRule:
    def train(fresh: Optimizer) -> Tensor:
        (weight,) = fresh.param_groups[0]["params"]
        for _ in range(NUM_STEPS):
            weight.grad = gradient.clone()
            fresh.step()
        return torch.as_tensor(weight).detach()

    decayed, plain = (train(_new_like(optimizer, group, first, decay)) for decay in (DECAY, 0.0))
    if group.keys() >= {"momentum", "dampening"}:
        settings = {key: group[key] for key in SGD_KEYS if key in group}
        if torch.allclose(decayed, train(SGD([nn.Parameter(first.clone())], RATE, weight_decay=DECAY, **settings))):
            return "sgd"
    is_decoupled = torch.allclose(plain - decayed, (1 - (1 - RATE * DECAY) ** NUM_STEPS) * first, rtol=TOLERANCE)
    return "decoupled" if is_decoupled else "unknown"


def _scalars(owner: object) -> dict[str, object]:
    return {key: one for key, one in vars(owner).items() if isinstance(one, int | float | str)}


def _new_like(optimizer: Optimizer, group: Mapping[str, Any], values: Tensor, decay: float) -> Optimizer:
    """Return an optimizer with the same settings for a copy of `values`. It holds nothing of the model."""
    settings, weight = copy.deepcopy({**group, "params": []}), nn.Parameter(values.clone())
    vars(weight).update(vars(values))
    rate = group["lr"].new_tensor(RATE) if isinstance(group["lr"], Tensor) else RATE
    settings |= {"params": [weight], "lr": rate, "weight_decay": decay}
    kind: Any = type(optimizer)
    fresh: Optimizer = object.__new__(kind)
    Optimizer.__init__(fresh, [dict(settings)], {})
    for base in kind.__mro__[: kind.__mro__.index(Optimizer)]:
        with suppress(Exception):  # a constructor that needs more, such as the model, is left out
            base.__init__(fresh, [dict(settings)])
            break
    fresh.param_groups = [settings]
    vars(fresh).update(_scalars(optimizer))
    return fresh
