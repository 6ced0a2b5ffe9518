"""Count the weight decay that the inner optimizers apply to each synchronised tensor.

A step takes rate times decay from a tensor, times a factor that a `DecayProbe` measures from time to time. A report
that is too large makes the weights grow, so whatever cannot be measured counts as no decay.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any, Final

import torch
from torch import Tensor
from torch import distributed as dist
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from isles.proto.run.manifest import Manifest
from isles.workers.learner.optimizers.copies import is_copied, nested_optimizers, with_step_hooks
from isles.workers.learner.optimizers.decay_probe import DecayProbe, kind_of, new_probes, role_of
from isles.workers.learner.sync.decay import StepDecay, tensor_slot
from isles.workers.learner.telemetry import HostCopy

INTERVAL_SHARE: Final = 1 / 16
"""Steps between two measurements, as a share of those so far. Early on, rates, weights and momenta change quickly."""
INTERVAL_STEPS_MAX: Final = 64
"""A measurement of AdamW takes about 0.2 ms."""
RATE_CHANGE_MAX: Final = 2.0
"""A rate that has changed by more than this factor is measured at once, since the factor may depend on it."""

Group = Mapping[str, Any]
GroupStep = tuple[Group, Any, Any, list[tuple[Tensor, bool]]]
"""A parameter group, its rate and decay during a step, and its tensors, each with whether it had a dense gradient."""
Step = tuple[Optimizer, Any, list[GroupStep]]
"""An optimizer, the flag with which a GradScaler makes a fused kernel skip the step, and its groups."""


@dataclass(eq=False, slots=True)
class _Factor:
    """The measured multiple of rate times decay for tensors that share probes.

    Only the steps and their rates decide when to measure, since an optimizer's step may be collective. Which tensors
    have a gradient may differ between ranks.
    """

    make_probes: Callable[[Group, Tensor], Sequence[DecayProbe]]
    optimizers: Sequence[Optimizer]
    """All of the learner's, with their wrappers."""
    value: float = 0.0
    probes: Sequence[DecayProbe] = ()
    num_steps: int = 0
    due_step: float = 0
    rate: float = 0.0
    """At the last measurement."""
    arriving: HostCopy | None = None

    def follow(self, group: Group, rate: float, decay: float, tensors: Sequence[Tensor]) -> None:
        """Count a step, and measure if that is due. A result from a GPU is read at the next step."""
        if self.arriving is not None:
            self.value, self.arriving = self.arriving.means()["factor"], None
        self.num_steps += 1
        if self.probes and not 1 / RATE_CHANGE_MAX <= rate / self.rate <= RATE_CHANGE_MAX:
            self.value, self.due_step = 0.0, 0
        if self.num_steps < self.due_step:
            return
        self.rate, self.due_step = rate, self.num_steps + min(INTERVAL_STEPS_MAX, INTERVAL_SHARE * self.num_steps)
        try:
            self.probes = self.probes or self.make_probes(group, tensors[0])
            measured = reduce(torch.minimum, (one.measure(group, rate, decay, tensors) for one in self.probes))
            if is_copied(tensors[0], self.optimizers, self.probes[0].state_keys):
                measured = torch.zeros_like(measured)  # a wrapper such as Lookahead takes back a part of the decay
        except Exception:  # noqa: BLE001 - another library's optimizer may fail in any way without its model
            self.value, self.probes, self.due_step = 0.0, (), math.inf
            return
        if measured.is_cpu:
            self.value = float(measured)
        else:
            self.arriving = HostCopy({"factor": measured}, {"factor": 1})


class DecayWatch:
    """Adds up the decay of the optimizers' steps. Use it only on the training thread."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._slots: dict[int, int] = {}
        """The ID of a synchronised parameter -> its `tensor_slot`."""
        self._factors: dict[Hashable, _Factor] = {}
        self._factor_of: dict[int, _Factor] = {}
        """By the ID of a parameter, from its first step with a decay."""
        self._steps: list[Step] = []
        self._late: tuple[list[Step], HostCopy] | None = None
        """Steps that wait for numbers from a GPU."""
        self._may_communicate = True
        self._is_in_step = False
        self._hooks: list[RemovableHandle] = []

    def start(self, manifest: Manifest, parameters: Mapping[str, Tensor]) -> None:
        """Watch the synchronised parameters that this process holds.

        Call it before `StepScaler.start`, so that its hooks see the scaled rates.
        """
        count = manifest.num_parameter_fragments
        self._slots = {
            id(parameter): tensor_slot(fragment, index, count)
            for fragment in range(count)
            for index, one in enumerate(manifest.slices(fragment))
            if (parameter := parameters.get(one.name)) is not None
        }
        inner = [
            one for one, is_wrapper in nested_optimizers(self._optimizers) if not is_wrapper and with_step_hooks(one)
        ]
        for optimizer in inner:
            self._hooks.append(optimizer.register_step_pre_hook(self._before_step))
            self._hooks.append(optimizer.register_step_post_hook(self._after_step))
        if dist.is_available() and dist.is_initialized():  # ranks that divide the tensors have different probes
            held = {id(one) for optimizer in inner for group in optimizer.param_groups for one in group["params"]}
            num_tensors = sum(len(manifest.slices(fragment)) for fragment in range(count))
            self._may_communicate = len(held & self._slots.keys()) == num_tensors

    def close(self) -> None:
        """Remove the hooks, and free the probes. Idempotent."""
        while self._hooks:
            self._hooks.pop().remove()
        self._factors.clear()
        self._factor_of.clear()

    def take(self) -> StepDecay:
        """Return the decay since the last call. Call it on all ranks.

        A step whose rate or flag is on a GPU counts one call later, when they have arrived. All ranks lag alike.
        """
        taken: defaultdict[int, float] = defaultdict(float)
        steps, late, self._steps, self._late = self._steps, self._late, [], None
        if late is not None:
            self._count(late[0], late[1].means(), taken)
        numbers = [one for _, flag, groups in steps for one in (flag, *(n for group in groups for n in group[1:3]))]
        if far := {str(id(one)): one.reshape(()) for one in numbers if _is_far(one)}:
            self._late = steps, HostCopy(far, dict.fromkeys(far, 1))
        else:
            self._count(steps, {}, taken)
        return taken

    def _before_step(self, *_: object) -> None:
        self._is_in_step = True

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        """Note the step, and no more: torch.compile may trace this."""
        if not self._is_in_step:  # a subclass's step may run the hooks again
            return
        self._is_in_step = False
        groups: list[GroupStep] = [
            (group, group["lr"], decay, [(one, _has_dense_gradient(one)) for one in group["params"]])
            for group in optimizer.param_groups
            if group.get("lr") is not None and (isinstance(decay := group.get("weight_decay"), Tensor) or decay)
        ]
        step: list[Step] = [(optimizer, getattr(optimizer, "found_inf", 0), groups)] if groups else []
        self._steps = step if torch.compiler.is_compiling() else self._steps + step

    def _count(self, steps: Sequence[Step], arrived: Mapping[str, float], taken: defaultdict[int, float]) -> None:
        def read(number: Any) -> float:
            if _is_far(number):
                return arrived[str(id(number))]
            return float(number) if hasattr(number, "__float__") else 0.0

        for optimizer, is_skipped, groups in steps:
            stepped: defaultdict[_Factor, list[tuple[Tensor, bool, Group, float, float]]] = defaultdict(list)
            for group, own_rate, own_decay, tensors in () if read(is_skipped) else groups:
                rate, decay = read(own_rate), read(own_decay)
                for one, has_gradient in tensors if rate * decay > 0 else ():
                    if id(one) in self._slots:
                        factor = self._factor_of.get(id(one)) or self._find_factor(optimizer, group, rate, decay, one)
                        stepped[factor].append((one, has_gradient, group, rate, decay))
            for factor, members in stepped.items():
                factor.follow(*members[0][2:], [member[0] for member in members])
                for one, has_gradient, _, rate, decay in members:
                    if has_gradient:
                        share = factor.value * rate * decay
                        taken[self._slots[id(one)]] -= math.log1p(-share) if 0 < share < 1 else 0.0

    def _find_factor(self, optimizer: Optimizer, group: Group, rate: float, decay: float, tensor: Tensor) -> _Factor:
        new = _Factor(partial(new_probes, optimizer, may_communicate=self._may_communicate), self._optimizers)
        key = kind_of(optimizer, group, rate, decay), role_of(tensor)
        found = self._factor_of[id(tensor)] = self._factors.setdefault(key, new)
        return found


def _has_dense_gradient(tensor: Tensor) -> bool:
    """With a sparse one, an optimizer decays only the rows that it has."""
    return (gradient := tensor.grad) is not None and gradient.layout == torch.strided


def _is_far(number: object) -> bool:
    """Return whether reading a number would wait for a device."""
    return not isinstance(number, float) and isinstance(number, Tensor) and not number.is_cpu
