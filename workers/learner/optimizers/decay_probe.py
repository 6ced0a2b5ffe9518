"""Measure what `weight_decay` takes from a tensor, whatever the optimizer's rule.

Two small optimizers of the real one's class step equal weights with equal gradients, one with the decay and one
without. The difference of their results, along the weights, is the decay. They have the real rate, settings, data type,
device and size of weights, so rounding and trust ratios count. They keep their state, so a momentum counts too.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Container, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from threading import Lock
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from isles.workers.learner import private_names
from isles.workers.learner.devices.random_state import generators_restored
from isles.workers.learner.optimizers.copies import PLAIN
from isles.workers.learner.tensors.dtensors import local

SIDE_BYTES: Final = 256
"""Length of a probe's rows and columns. A 16-bit type gets more values, since most of them round the decay away."""
SIZE_TENSORS: Final = 4
"""Tensors whose size a probe takes."""
PEAK_SHARE: Final = 1 / 3
"""A 16-bit type's second probe has weights of this share of the largest. A higher one leaves more decay unreported."""
SIZE_MIN: Final = 1e-4
"""Smallest root mean square of a probe's weights. Below it, their decay is lost in the update's rounding."""
NEGLIGIBLE: Final = 1e-6
"""The share of the decay that stands for none. At exactly 0, some optimizers change their rule, as LAMB does."""
GROWTH_MAX: Final = 2.0
"""Limit of the factor on a remembered decay, which also multiplies its rounding errors."""
TRIAL_STEPS: Final = 11
"""Steps in which an optimizer shows that it returns to earlier weights. Lookahead does at every 5th to 10th."""
KEPT_MIN: Final = 0.9
"""The share of a change that must outlast these steps."""
VARYING: Final = ("params", "lr", "weight_decay")
_GLOBAL_STATE: Final = Lock()
"""Held while a probe changes settings of the process, which learners in other threads would restore wrongly."""


def kind_of(optimizer: Optimizer, group: Mapping[str, Any], rate: float, decay: float) -> Hashable:
    """Return what two parameter groups must have in common to share probes."""
    settings = {
        key: one
        for key, one in group.items()
        if key not in VARYING and not isinstance(one, Tensor) and (key in optimizer.defaults or isinstance(one, bool))
    }
    return id(optimizer), repr(settings), math.frexp(rate)[1], math.frexp(decay)[1]


def role_of(tensor: Tensor) -> Hashable:
    """Return what two tensors must have in common to share a probe. A script may mark one, as with a multiplier."""
    marks = frozenset((key, one) for key, one in _scalars(tensor).items() if not isinstance(one, str))
    return tensor.shape, tensor.dtype, tensor.device, marks


def new_probes(
    optimizer: Optimizer, group: Mapping[str, Any], like: Tensor, *, may_communicate: bool
) -> list[DecayProbe]:
    """Return the probes for one role in one kind of group. The smallest of their results counts.

    In 16 bits, large weights lose their decay to rounding first. The outer would enlarge them without end, if it got
    the share of typical ones.
    """
    sizes = [_typical_size, _large_size] if like.itemsize < torch.float32.itemsize else [_typical_size]
    return [DecayProbe(optimizer, group, like, size_of, may_communicate=may_communicate) for size_of in sizes]


class DecayProbe:
    """A pair of optimizers like the real one. It changes nothing of that optimizer or of the model.

    Another library's optimizer may fail in any way without its model, so the methods may raise any exception.

    Args:
        size_of: Returns the root mean square of the probe's weights, given the real tensors.
        may_communicate: Whether all ranks create and use such a probe at the same time. Otherwise a collective raises.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        group: Mapping[str, Any],
        like: Tensor,
        size_of: Callable[[Sequence[Tensor]], Tensor],
        *,
        may_communicate: bool,
    ) -> None:
        side = SIDE_BYTES // like.itemsize
        shape = (side, *[1] * (like.dim() - 2), side // 2) if like.dim() > 1 else (4 * side,)
        drawn = torch.randn(2, *shape, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
        pattern, self._noise = drawn.to(like.device, non_blocking=True)
        self._pattern = torch.cat([pattern, pattern], -1)
        self._optimizer, self._size_of = optimizer, size_of
        self._guard = nullcontext() if may_communicate else _without_collectives()
        self._is_plain = type(optimizer).__module__.startswith(PLAIN)
        self._strength: Tensor | None = None
        """Size of the weights times decay, at the last measurement."""
        self._is_lasting = True if self._is_plain else self._keeps_changes(group, like)
        self._twins = self._new_pair(group, like)

    @property
    def state_keys(self) -> Container[object]:
        """The keys of the state that the measurement accounts for."""
        return _state_of(self._twins[0])

    @torch.no_grad()
    def measure(self, group: Mapping[str, Any], rate: float, decay: float, tensors: Sequence[Tensor]) -> Tensor:
        """Return the share that a step takes from such tensors, over rate times decay. It does not wait for a GPU."""
        size = self._size_of(tensors).nan_to_num(0, 0).clamp(min=SIZE_MIN)
        first = self._pattern * size
        followed = {key: one for key in self._optimizer.defaults if isinstance(one := group.get(key), float | tuple)}
        for twin, own in zip(self._twins, (decay, NEGLIGIBLE * decay), strict=True):
            self._load(twin, first)
            numbers = {"lr": _like(group["lr"], rate), "weight_decay": _like(group["weight_decay"], own)}
            twin.param_groups[0].update(followed | numbers)
        self._rescale_memory(size * decay)
        return _share_along(self._step(self._twins), first) * self._is_lasting / (rate * decay)

    @torch.no_grad()
    def _keeps_changes(self, group: Mapping[str, Any], like: Tensor) -> Tensor:
        """Return whether a change of the weights lasts. If not, a single step says nothing about the decay."""
        pair = self._new_pair({**group, "weight_decay": NEGLIGIBLE * group["weight_decay"]}, like)
        for _ in range(TRIAL_STEPS):
            self._step(pair)
        self._load(pair[0], self._pattern)
        self._load(pair[1], 2 * self._pattern)
        differences = [self._step(pair) for _ in range(TRIAL_STEPS)]
        return _share_along(differences[-1], self._pattern) > KEPT_MIN

    def _new_pair(self, group: Mapping[str, Any], like: Tensor) -> list[Optimizer]:
        weights = [nn.Parameter(self._pattern.to(like.dtype, copy=True)) for _ in range(2)]
        for weight in weights:
            vars(weight).update(_scalars(like))
        with self._isolated(), warnings.catch_warnings(action="ignore"):
            return [_new_like(self._optimizer, group, weight) for weight in weights]

    def _load(self, twin: Optimizer, values: Tensor) -> None:
        """Set the weights, and master weights in the state: those round to the weights exactly."""
        weight = _weight_of(twin)
        for one in () if self._is_plain else _state_of(twin).values():
            if type(one) is Tensor and one.is_floating_point() and one.numel() == weight.numel():
                is_master = (one.to(weight) == weight.reshape(one.shape)).all()
                one.copy_(torch.where(is_master, values.reshape(one.shape), one.to(values.device)))
        weight.copy_(values)

    def _step(self, pair: Sequence[Optimizer]) -> Tensor:
        """Step both with one gradient and the same random numbers. Return the second's weights less the first's."""
        self._noise = self._noise.roll(1)
        # Orthogonal to each row of the weights, where AdamP weakens its decay. It is also larger than real gradients,
        # so a decay that competes with them, as in Adam or LARS, is not overstated.
        gradient = torch.cat([self._noise, -self._noise], -1)
        first, second = weights = [_weight_of(twin) for twin in pair]
        for twin, weight in zip(pair, weights, strict=True):
            weight.grad = gradient.to(weight.dtype, copy=True)
            with self._isolated():
                _step_without_hooks(twin)
        return (second - first).float()

    @contextmanager
    def _isolated(self) -> Iterator[None]:
        """Run the optimizer's own code without a trace. A compiled update may have no room for another graph."""
        with (
            _GLOBAL_STATE,
            torch.compiler.set_stance("force_eager"),
            generators_restored(self._pattern.device),
            self._guard,
        ):
            yield

    def _rescale_memory(self, strength: Tensor) -> None:
        """Scale the decay that a momentum remembers, as the weights or the setting have changed since."""
        before, self._strength = self._strength, strength
        if before is None:
            return
        decayed, plain = map(_state_of, self._twins)
        for key, one in decayed.items():
            if type(one) is Tensor and one.is_floating_point() and one.shape == self._pattern.shape:
                one.lerp_(plain[key], 1 - (strength / before).clamp(max=GROWTH_MAX).to(one))


def _without_collectives() -> AbstractContextManager[object]:
    """Return a context in which this thread raises instead of calling other ranks."""

    class Mode(private_names.TorchDispatchMode):  # type: ignore[no-untyped-call]
        def __torch_dispatch__(self, operator: Any, _: object, args: Any = (), kwargs: Any = None) -> Any:
            if "c10d" in operator.namespace:
                raise RuntimeError(f"{operator} would wait for ranks that measure other tensors.")
            return operator(*args, **kwargs or {})

    return Mode()  # type: ignore[no-untyped-call]


def _weight_of(twin: Optimizer) -> Tensor:
    weight: Tensor = twin.param_groups[0]["params"][0]
    return weight


def _state_of(twin: Optimizer) -> Mapping[object, Any]:
    return state if isinstance(state := twin.state.get(_weight_of(twin)), Mapping) else {}


def _typical_size(tensors: Sequence[Tensor]) -> Tensor:
    held = [local(one) for one in tensors[:: math.ceil(len(tensors) / SIZE_TENSORS)]]
    norm: Tensor = torch.stack([one.norm() for one in held]).float().norm()
    return norm / math.sqrt(max(1, sum(one.numel() for one in held)))


def _large_size(tensors: Sequence[Tensor]) -> Tensor:
    peaks = [one.norm(math.inf if one.numel() else 1) for one in map(local, tensors)]  # a rank's part may be empty
    return PEAK_SHARE * torch.stack(peaks).float().max()


def _share_along(change: Tensor, weights: Tensor) -> Tensor:
    """Return the multiple of `weights` in `change`, less its standard error, lest noise pass for decay."""
    square = weights.square().sum()
    share = (change * weights).sum() / square
    return share - ((change - share * weights).square().mean() / square).sqrt()


def _like(setting: object, value: float) -> Tensor | float:
    return torch.full_like(setting, value) if isinstance(setting, Tensor) else value


def _scalars(owner: object) -> dict[str, object]:
    return {key: one for key, one in vars(owner).items() if isinstance(one, int | float | str)}


def _step_without_hooks(optimizer: Optimizer) -> None:
    """Keep the step from profilers and global hooks, which would count it as training."""
    step: Any = type(optimizer).step
    (step.__wrapped__ if vars(step).get("hooked") else step)(optimizer)


def _is_large(setting: object) -> bool:
    """Return whether a group's entry holds buffers or a part of the model."""
    if isinstance(setting, list | tuple | dict):
        return any(map(_is_large, setting.values() if isinstance(setting, dict) else setting))
    return isinstance(setting, nn.Module) or (isinstance(setting, Tensor) and setting.numel() > 1)


def _new_like(optimizer: Optimizer, group: Mapping[str, Any], weight: nn.Parameter) -> Optimizer:
    """Return an optimizer with the same settings for `weight`. It holds nothing of the model."""
    others = ((key, one) for key, one in group.items() if key != "params" and not _is_large(one))
    settings = {key: one.clone() if isinstance(one, Tensor) else copy.deepcopy(one) for key, one in others}
    settings["params"] = [weight]
    kind: Any = type(optimizer)
    fresh: Optimizer = object.__new__(kind)
    Optimizer.__init__(fresh, [dict(settings)], {})
    for base in kind.__mro__[: kind.__mro__.index(Optimizer)]:
        with suppress(Exception):  # a constructor that needs more, such as the model, is left out
            base.__init__(fresh, [dict(settings)])
            break
    fresh.param_groups, fresh.defaults = [settings], dict(optimizer.defaults)
    vars(fresh).update(_scalars(optimizer))
    return fresh
