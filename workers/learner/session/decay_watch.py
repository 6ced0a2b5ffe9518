"""Observe the weight decay that the inner optimizers apply to each synchronised tensor.

A report that is too large makes the weights grow, so whatever is uncertain counts as no decay.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from isles.proto.run.manifest import Manifest
from isles.workers.learner.sync.decay import StepDecay, tensor_bit
from isles.workers.learner.telemetry import HostCopy
from isles.workers.learner.tensors.decay_probe import DecayRule, find_decay_rule, kind_of
from isles.workers.learner.tensors.optimizer_copies import nested_optimizers, with_step_hooks

PRECISE_DTYPES: Final = (torch.float32, torch.float64)
"""In 16 bits, a step's decay is usually rounded away."""
SETS_CACHED: Final = 64
"""Sets of tensors with a gradient whose bits are remembered. Most models have one for each parameter group."""


class DecayWatch:
    """Adds up the decay of the optimizers' steps. Use it only on the training thread."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._known: dict[int, tuple[DecayRule, int]] = {}
        """The ID of a parameter -> its rule and its `tensor_bit`."""
        self._bits_by_rule = lru_cache(SETS_CACHED)(self._find_bits)
        self._decay: defaultdict[int, float] = defaultdict(float)
        self._unconfirmed: list[tuple[HostCopy, StepDecay]] = []
        """Steps that a fused kernel may have skipped, each with the flag of its GradScaler."""
        self._unconfirmed_before: list[tuple[HostCopy, StepDecay]] = []
        self._is_in_step = False
        self._hooks: list[RemovableHandle] = []

    def start(self, manifest: Manifest, parameters: Mapping[str, Tensor]) -> None:
        """Watch the synchronised parameters that this process holds.

        Call it before `StepScaler.start`, so that its hooks see the scaled rates, and on all ranks, since an
        optimizer's step may be collective.
        """
        count = manifest.num_parameter_fragments
        bits = {
            id(parameter): tensor_bit(fragment, index, count)
            for fragment in range(count)
            for index, one in enumerate(manifest.slices(fragment))
            if (parameter := parameters.get(one.name)) is not None and parameter.dtype in PRECISE_DTYPES
        }
        for optimizer, is_wrapper in nested_optimizers(self._optimizers):
            if is_wrapper or not with_step_hooks(optimizer):
                continue
            for group in optimizer.param_groups:
                tensors = [one for one in group["params"] if id(one) in bits and group.keys() >= {"lr", "weight_decay"}]
                kinds = {kind_of(one): one for one in tensors}
                rules = {kind: find_decay_rule(optimizer, group, one) for kind, one in kinds.items()}
                self._known |= {id(one): (rules[kind_of(one)], bits[id(one)]) for one in tensors}
            self._hooks.append(optimizer.register_step_pre_hook(self._before_step))
            self._hooks.append(optimizer.register_step_post_hook(self._after_step))

    def close(self) -> None:
        """Remove the hooks. Idempotent."""
        while self._hooks:
            self._hooks.pop().remove()

    def take(self) -> StepDecay:
        """Return the decay since the last call.

        A step with a flag on the device counts one call later, when the flag has arrived. All ranks lag alike.
        """
        for flag, step in self._unconfirmed_before:
            if not flag.means()["found_inf"]:
                self._add(step)
        self._unconfirmed_before, self._unconfirmed = self._unconfirmed, []
        taken, self._decay = self._decay, defaultdict(float)
        return taken

    def _add(self, step: StepDecay) -> None:
        for tensors, amount in step.items():
            self._decay[tensors] += amount

    def _before_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self._is_in_step = True

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or not self._is_in_step:  # a subclass's step may run the hooks again
            return
        self._is_in_step = False
        step = {}
        for group in optimizer.param_groups:
            if share := _number(group.get("lr")) * _number(group.get("weight_decay")):
                stepped = tuple(id(one) for one in group["params"] if one.grad is not None)
                for rule, tensors in self._bits_by_rule(stepped).items():
                    if 0 < (whole := share * _lengthening(rule, group)) < 1:
                        step[tensors] = -math.log1p(-whole)
        found_inf = getattr(optimizer, "found_inf", 0)
        if step and isinstance(found_inf, Tensor) and not found_inf.is_cpu:
            self._unconfirmed.append((HostCopy({"found_inf": found_inf.reshape(())}, {"found_inf": 1}), step))
        elif step and not found_inf:
            self._add(step)

    def _find_bits(self, ids: Sequence[int]) -> dict[DecayRule, int]:
        bits: defaultdict[DecayRule, int] = defaultdict(int)
        for rule, bit in filter(None, map(self._known.get, ids)):
            bits[rule] |= bit
        return bits


def _number(value: Any) -> float:
    """Return a setting of a parameter group, or 0 if it is no number or reading it would wait for a device."""
    is_readable = value.is_cpu if isinstance(value, Tensor) else hasattr(value, "__float__")
    return float(value) if is_readable else 0.0


def _lengthening(rule: DecayRule, group: Mapping[str, Any]) -> float:
    """Return the whole effect of one step's decay, as a multiple of rate times decay."""
    if rule == "sgd" and (momentum := _number(group["momentum"])):
        return (1 - _number(group["dampening"])) / (1 - momentum) if momentum < 1 else 0.0
    return 0.0 if rule == "unknown" else 1.0
