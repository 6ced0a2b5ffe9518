"""Drive a script's learning-rate scheduler by the run's progress instead of the learner's own steps."""

import copy
import inspect
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from numbers import Real
from statistics import fmean
from typing import Any, Final

from torch import Tensor
from torch.optim import SGD, Optimizer
from torch.optim.lr_scheduler import (
    ChainedScheduler,
    CosineAnnealingWarmRestarts,
    LRScheduler,
    ReduceLROnPlateau,
    SequentialLR,
)

from isles.proto.errors import UsageError
from isles.proto.run.script_differences import DECAY, WARMUP
from isles.workers.learner import private_names

SCHEDULED_KEYS: Final = ("lr", "momentum", "betas")
"""The entries of a parameter group that torch's schedulers write."""
TRACED_RATES_MAX: Final = 200_000
"""Steps times parameter groups for which a schedule is computed ahead, which takes about a second."""
DECAY_STEPS_MIN: Final = 40
"""A shorter decay is too coarse to compare."""
UNCOOLED: Final = "isles_uncooled_lr"
"""In a cooldown, a parameter group keeps the script's rate and the cooled one here, so that checkpoints have them."""
COOLED_SHARE_MIN: Final = 0.01
"""Steps at a rate of 0 would yield no delta, and so could not make up for lost work."""
APART_RATIO: Final = 1.5
APART_PEAK_SHARE: Final = 0.05
"""Two rates are apart from this ratio on, if they also differ by this share of the highest rate so far."""


def follows_metric(scheduler: object) -> bool:
    """Return whether a scheduler reacts to a validation instead of counting steps. The script keeps stepping it."""
    return isinstance(scheduler, ReduceLROnPlateau) or "metrics" in _step_arguments(scheduler)


def _step_arguments(scheduler: object) -> list[str]:
    """Return the required arguments of a torch scheduler's `step`."""
    parameters = inspect.signature(scheduler.step).parameters.values() if isinstance(scheduler, LRScheduler) else ()
    return [one.name for one in parameters if one.default is one.empty]


def replace_methods(scheduler: Any, own: type, **methods: Callable[..., None]) -> None:
    """Give a scheduler a subclass of its `own` class with these methods. A saved copy has the plain class.

    An instance attribute would end up in the scheduler's `state_dict`, and so in the script's checkpoints.
    """
    members: dict[str, Any] = {name: staticmethod(method) for name, method in methods.items()}
    members["__reduce_ex__"] = lambda one, _: (object.__new__, (own,), vars(one))
    scheduler.__class__ = type(own.__name__, (own,), members)


class DrivenScheduler:
    """Steps a scheduler in the script's place. Create it before the learner starts.

    Args:
        scheduler: The script's scheduler, possibly restored from the framework's checkpoint.
        period: Optimizer steps of the script per step of the scheduler.

    Raises:
        UsageError: If the scheduler is not a function of its step count.
    """

    def __init__(self, scheduler: Any, period: int = 1) -> None:
        if not isinstance(scheduler, LRScheduler) or follows_metric(scheduler):
            raise UsageError(
                f"The scheduler {type(scheduler).__name__} cannot follow the run's progress. Use a torch LRScheduler "
                "that depends only on its step count, such as a linear or cosine schedule."
            )
        self.optimizer, self.name = scheduler.optimizer, type(scheduler).__name__
        self._scheduler = scheduler
        self._class = type(scheduler)
        self._period = period
        self.num_calls = 0
        self.is_fractional = False
        """How often the script has called `step`, and whether with a fractional epoch."""
        restore_rates(scheduler.optimizer)
        self.position: int = (
            scheduler.state_dict()["_schedulers"][0]["last_epoch"]
            if isinstance(scheduler, ChainedScheduler)
            else scheduler.last_epoch
        )
        """The steps that the scheduler has taken."""
        self._groups: list[dict[str, Any]] = [
            {key: copy.deepcopy(group[key]) for key in SCHEDULED_KEYS if key in group}
            for group in scheduler.optimizer.param_groups
        ]

    @property
    def has_stepped(self) -> bool:
        return self.position > 0

    @property
    def next_step(self) -> int:
        """The optimizer step of the script at which the rate changes next."""
        return (self.position + 1) * self._period

    def foresee(self, count: int) -> list[float]:
        """Return the rates of up to `count` first steps of the scheduler, if they can be told. Call before `attach`."""
        try:
            return _trace(self._scheduler, min(count, TRACED_RATES_MAX // len(self._groups)))
        except Exception:  # noqa: BLE001 - a script's own function may raise anything
            return []

    def fingerprints(self, num_steps: int) -> dict[str, str]:
        """Describe the schedule of a script of this length, as far as it can be foreseen. Call it before `attach`."""
        total = num_steps // self._period
        rates = self.foresee(total)
        peak = max(rates, default=0.0)
        if not peak > 0 or rates.index(peak) + 1 == len(rates) < total:
            return {}
        warmup = next(step for step, rate in enumerate(rates) if rate >= 0.999 * peak)  # later cycles may round higher
        found = {WARMUP: f"{warmup} of {total} {'steps' if self._period == 1 else 'intervals'}"}
        if len(rates) == total >= warmup + DECAY_STEPS_MIN:
            middle = (warmup + total) // 2
            first, second = fmean(rates[warmup:middle]) / peak, fmean(rates[middle:]) / peak
            found[DECAY] = f"{first:.2f} and {second:.2f} of the peak"
        return found

    def attach(self, on_call: Callable[..., None] | None = None) -> None:
        """Pass the script's calls of `step` to `on_call`, except in a saved copy. Call it after the learner's start."""
        # The learner's checkpoint restores a later rate, and many schedulers compute each rate from the last.
        restore_rates(self._scheduler.optimizer)
        _set_groups(self._scheduler, self._groups)
        replace_methods(self._scheduler, self._class, step=on_call or self._on_call)

    def _on_call(self, epoch: Any = None, *_: Any, **__: Any) -> None:
        self.num_calls += 1
        self.is_fractional |= isinstance(epoch, float)

    def step_to(self, epoch: float | None) -> None:
        """Call the scheduler's `step` with a position."""
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # the argument is the script's choice
            self._class.step(self._scheduler, epoch)  # type: ignore[arg-type]

    def advance_to(self, step: int) -> None:
        """Go on to the script's rate after `step` optimizer steps."""
        while self.position < step // self._period:
            # The optimizer may have taken no step yet, which torch warns of.
            with nullcontext() if self.position else warnings.catch_warnings(action="ignore", category=UserWarning):
                self._class.step(self._scheduler)
            self.position += 1

    def show_rates(self) -> None:
        """Make `get_last_lr`, which the frameworks log, return the optimizer's rates."""
        vars(self._scheduler)["_last_lr"] = [copy.deepcopy(one["lr"]) for one in self._scheduler.optimizer.param_groups]

    def rewind(self, *, keeps_rates: bool = False) -> None:
        """Go back to the start of the schedule, from where `advance_to` reaches an earlier point.

        Args:
            keeps_rates: Start from the rates that another scheduler of the optimizer has just set.
        """
        attached = type(self._scheduler)
        self.detach()
        _restart(self._scheduler, keeps_rates=keeps_rates)
        self._scheduler.__class__, self.position = attached, 0

    def detach(self) -> None:
        """Give the scheduler back to the script."""
        self._scheduler.__class__ = self._class


def cool_rates(optimizer: Optimizer, share: float) -> None:
    """Use this share of the script's rates, which need no scheduler, until `restore_rates`."""
    restore_rates(optimizer)
    for group in optimizer.param_groups:
        if group.get("lr") is not None:
            own = float(group["lr"])
            set_value(group, "lr", own * max(share, COOLED_SHARE_MIN))
            group[UNCOOLED] = (own, float(group["lr"]))


def restore_rates(optimizer: Optimizer) -> None:
    for group in optimizer.param_groups:
        if UNCOOLED in group:
            own, cooled = group.pop(UNCOOLED)
            if float(group["lr"]) == cooled:  # otherwise the script has set a new rate since
                set_value(group, "lr", own)


def rate_share(optimizer: Optimizer) -> float | None:
    """Return the first rate, divided by the optimizer's default. None for a tensor, which may be on a GPU."""
    rate, base = optimizer.param_groups[0].get("lr"), getattr(optimizer, "defaults", {}).get("lr")
    if isinstance(rate, Real) and isinstance(base, Real) and base:
        return share if 0 <= (share := float(rate) / float(base)) < float("inf") else None
    return None


def are_apart(rate: float, other: float, peak: float) -> bool:
    """Return whether two workers' rates differ by more than their places in one schedule would explain."""
    low, high = sorted((rate, other))
    return high > APART_RATIO * low and high - low > APART_PEAK_SHARE * peak


def _trace(scheduler: LRScheduler, num_steps: int) -> list[float]:
    """Return the highest rate at each of the first steps, from a copy of the scheduler."""
    optimizer = SGD([copy.deepcopy(group | {"params": []}) for group in scheduler.optimizer.param_groups])
    twin, rates = _copy_for(optimizer, scheduler), []
    with warnings.catch_warnings(action="ignore"):  # that the optimizer takes no step
        _restart(twin)
        for _ in range(num_steps):
            rates.append(max(float(group["lr"]) for group in optimizer.param_groups))
            twin.step()
    return rates


def _copy_for(optimizer: SGD, scheduler: LRScheduler) -> LRScheduler:
    """Copy a scheduler, but not its functions, which may hold the model."""
    if type(scheduler).__module__ != LRScheduler.__module__:
        raise TypeError("A script's own scheduler may share any state with its copy.")
    twin = copy.copy(scheduler)
    twin.optimizer = optimizer
    twin.base_lrs = list(map(float, getattr(scheduler, "base_lrs", ())))  # a tensor would be written to
    if isinstance(scheduler, ChainedScheduler | SequentialLR):
        vars(twin)["_schedulers"] = [_copy_for(optimizer, part) for part in private_names.schedulers_of(scheduler)]
    return twin


def _set_groups(scheduler: LRScheduler, groups: list[dict[str, Any]]) -> None:
    for group, values in zip(scheduler.optimizer.param_groups, groups, strict=True):
        for key, value in values.items():
            set_value(group, key, value)


def set_value(group: dict[str, Any], key: str, value: Any) -> None:
    """Write an entry of a parameter group. A tensor stays the same object, which a captured graph may read."""
    if isinstance(group.get(key), Tensor):
        group[key].fill_(value)
    else:
        group[key] = value


def _restart(scheduler: LRScheduler, *, keeps_rates: bool = False) -> None:
    """Put a scheduler at step 0. No copy of that state exists if the framework has restored it from a checkpoint."""
    if isinstance(scheduler, ChainedScheduler):  # each part changes the rate that the one before it has set
        for index, part in enumerate(private_names.schedulers_of(scheduler)):
            _restart(part, keeps_rates=keeps_rates or index > 0)
    elif isinstance(scheduler, SequentialLR):  # its constructor undoes the parts' first steps, and chooses one
        for part in (parts := private_names.schedulers_of(scheduler)):
            _restart(part, keeps_rates=keeps_rates)
        SequentialLR.__init__(scheduler, scheduler.optimizer, parts, private_names.milestones_of(scheduler))
    else:
        if not keeps_rates:
            _set_groups(scheduler, [{"lr": rate, "initial_lr": rate} for rate in scheduler.base_lrs])
        if isinstance(scheduler, CosineAnnealingWarmRestarts):
            scheduler.T_i, scheduler.T_cur = scheduler.T_0, -1
        LRScheduler.__init__(scheduler, scheduler.optimizer)
