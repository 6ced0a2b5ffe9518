"""The learning rates of a script's own loop: its schedulers, a cooldown, and the rate of a worker that joins late."""

import math
import operator
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from numbers import Real
from typing import Any, Final, SupportsIndex

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from isles.proto.errors import ConfigError
from isles.proto.run.strictness import CHECKS_0_16
from isles.workers.learner.rates.called_schedulers import CalledScheduler, Place
from isles.workers.learner.rates.driver import RateDriver, Run
from isles.workers.learner.rates.schedulers import (
    DrivenScheduler,
    are_apart,
    cool_rates,
    follows_metric,
    rate_share,
    restore_rates,
)
from isles.workers.learner.rates.timm_schedulers import (
    TimmScheduler,
    find_timm_schedulers,
    follows_position,
    is_timm_scheduler,
)

OWN_STEPS: Final = "own"
"""The value of `scheduler_steps` with which the script steps its schedulers itself."""
LENGTH: Final = "the length of the whole training on one machine, in the scheduler's steps or epochs"
JOINING_READINGS: Final = 3
"""Comparisons in which a worker that joins a run in progress takes over the others' rate."""


class ScriptRates:
    """The arguments `scheduler` and `scheduler_steps` of `Learner`. Raises ConfigError if they are invalid.

    Schedulers with a length follow the run's progress. The others follow the passes of `steps` or `epochs`.
    """

    def __init__(self, optimizers: Sequence[Optimizer], scheduler: Any, steps: object) -> None:
        self.optimizers = optimizers
        self.is_own = isinstance(steps, str) and steps == OWN_STEPS
        listed = scheduler if isinstance(scheduler, list | tuple) else [] if scheduler is None else [scheduler]
        self.given = [] if self.is_own else [_unwrap(one) for one in listed]
        uncounted = [one for one in self.given if not follows_metric(one)] if steps is None else []
        self._needs_passes = bool(uncounted)
        self._uncounted = [one for one in uncounted if not is_timm_scheduler(type(one))]
        self._counted = [] if self.is_own or steps is None else _with_counts(self.given, steps)
        self.is_hand_set = not (self.is_own or self._counted or self._uncounted)
        """Whether a change of the rate would come from code that isles does not know."""
        self.driven: dict[DrivenScheduler, int] = {}
        """The schedulers with a length, and that length."""
        self.called: list[CalledScheduler] = []
        self.timm: list[TimmScheduler] = []
        self.is_cooling = False
        """Whether a cooldown lowers a rate that no scheduler with a length sets."""
        self._num_steps = math.lcm(*(count for _, count in self._counted))
        """The length of the script, in a unit of which every scheduler's step is a multiple."""
        self._run: Run
        self._driver: RateDriver | None = None
        self._rates: list[object] = []
        self._share: float | None = None
        """The `rate_share` after the last optimizer step."""
        self._peer_share: float | None = None
        self._has_stepped = self._is_left_to_script = False
        self._joining_readings, self._peak = 0, 0.0

    def prepare(self, *, has_passes: bool, is_alone: bool) -> dict[str, str]:
        """Note the schedulers' state before the join, and return the schedule's fingerprints."""
        if self._needs_passes and not has_passes:
            raise ConfigError(
                f"A loop around learner.step needs scheduler_steps. Pass {LENGTH}, or loop over learner.steps or "
                "learner.epochs."
            )
        targets: dict[DrivenScheduler, int] = {}
        self.called = [CalledScheduler(one, targets) for one in self._uncounted if not is_alone]
        self.driven = {DrivenScheduler(one, self._num_steps // count): count for one, count in self._counted}
        return next(iter(self.driven)).fingerprints(self._num_steps) if len(self.driven) == 1 else {}

    def start(self, run: Run, *, is_alone: bool = False) -> None:
        """Take over the schedulers, and set the rates of the first step.

        A script that trains alone keeps its own calls of a scheduler. One with a length is driven until it makes one.
        """
        if is_alone and not self.driven:
            return
        optimizers = list(dict.fromkeys(one.optimizer for one in self.driven)) or self.optimizers
        self._run, self._driver = run, RateDriver(run, optimizers, list(self.driven), self._step_at)
        for driven in self.driven if is_alone else ():
            driven.attach(partial(self._pass_on, driven, driven.position))
        self._joining_readings = JOINING_READINGS if run.view.work_done and self.is_hand_set else 0
        if self.driven:
            self._driver.follow(step_min=0)
            self._rates = self._read_rates()

    def follow(self) -> None:
        """Set the rates of the next step by the run's progress."""
        if self._driver is None or not self.driven or self._is_left_to_script:
            return
        # A warm-up may start at rate 0, and progress may wait for a round, which needs a change of the weights.
        is_first = not any(one.has_stepped for one in self.driven) and not any(
            group["lr"] for one in self.driven for group in one.optimizer.param_groups
        )
        self._driver.follow(step_min=min(one.next_step for one in self.driven) if is_first else 0)
        for driven, count in self.driven.items():
            if driven.is_fractional and self._run.record.cooldown_from is None:
                driven.step_to(min(self._run.view.progress, 1 - 1e-9) * count)
        self._rates = self._read_rates()

    @property
    def is_overridden(self) -> bool:
        """Whether other code has changed a rate since `follow`."""
        return self._rates != self._read_rates()

    def close(self) -> None:
        """Give the schedulers with a length back. Idempotent."""
        if self._driver is not None:
            self._driver.close()
            self._driver = None

    # ------------------------------------------------------------------------------------- in `steps` and `epochs` only

    def begin_passes(self, hooks: ExitStack, first_epoch: int | None) -> None:
        """Take over the other schedulers until `hooks` is closed. `first_epoch` is None in a loop over steps."""
        for scheduler in self.called:
            scheduler.attach()
            hooks.callback(scheduler.detach)
            hooks.callback(restore_rates, scheduler.optimizer)
        if self.is_hand_set and first_epoch is not None:
            driven = list(filter(follows_position, self.given))
            if self._run.record.strictness < CHECKS_0_16:  # such a run began without passing them, and keeps its rates
                driven += self.other_timm_schedulers()
            self.timm = [TimmScheduler(one, first_epoch) for one in driven]
            self._joining_readings *= not self.timm  # they give a worker that joins late its rate
            for timm in self.timm:
                hooks.callback(timm.detach)

    def other_timm_schedulers(self) -> list[Any]:
        """Return the optimizers' schedulers of timm that the script has not passed."""
        return [one for one in find_timm_schedulers(self.optimizers) if id(one) not in map(id, self.given)]

    def begin_epoch(self, epoch: int) -> None:
        for scheduler in self.timm:
            scheduler.begin_epoch(epoch)

    def move_timm(self, step: int, *, is_of_earlier_epoch: bool = False) -> None:
        for scheduler in self.timm:
            scheduler.move_to(step, is_of_earlier_epoch=is_of_earlier_epoch)

    def begin_pass(self, place: Place | None) -> None:
        """Set the rates of the next pass. Without `called` schedulers, it needs no `place`."""
        for scheduler in self.called:
            assert place is not None
            scheduler.move_to(place)
        record = self._run.record
        if record.budget_cuts and self._driver is not None and not self.driven:
            self.is_cooling = True
            self._driver.follow(step_min=0)
        if behind := [one.optimizer for one in self.called if one.is_behind]:  # the first step shows their unit
            own, done = rate_share(self.called[0].optimizer), self._run.view.work_done / record.budget.amount
            for optimizer in behind:
                cool_rates(optimizer, self._peer_share / own if own and self._peer_share is not None else 1 - done)

    def end_step(self) -> None:
        self._has_stepped, self._share = True, rate_share(self.optimizers[0])
        self._peak = max(self._peak, self._share or 0)
        for scheduler in self.called:
            scheduler.end_step()

    def share(self) -> float | None:
        """Return the `rate_share` that the other workers may take over, or compare with theirs."""
        if self.called:
            return rate_share(self.called[0].optimizer) if self._has_stepped else None
        return self._share if self.is_hand_set and not self.is_cooling else None

    def adopt(self, own: float | None, peer: float) -> bool:
        """Note another worker's `share`, and take it over if this one has just joined. Return whether it has."""
        self._peer_share, self._peak = peer, max(self._peak, peer)
        if not self._joining_readings or self.is_cooling:
            return False
        self._joining_readings -= 1
        if (own is None or are_apart(own, peer, self._peak)) and peer and (present := rate_share(self.optimizers[0])):
            for group in self.optimizers[0].param_groups:
                group["lr"] *= peer / present
        return True

    def _pass_on(self, driven: DrivenScheduler, first: int, epoch: float | None = None) -> None:
        self._is_left_to_script = True
        driven.num_calls += 1
        if epoch is not None:
            driven.step_to(epoch)
        elif driven.position < first + driven.num_calls:  # otherwise `follow` has taken this step
            driven.advance_to(driven.next_step)

    def _read_rates(self) -> list[object]:
        rates = (group["lr"] for one in self.driven for group in one.optimizer.param_groups)
        return [rate for rate in rates if isinstance(rate, Real)]  # reading a tensor waits for its device

    def _step_at(self, progress: float) -> int:
        return min(self._num_steps - 1, int(progress * self._num_steps * (1 + 1e-12)))  # rounding must not lose a step


def _unwrap(scheduler: Any) -> Any:
    """Return the torch scheduler in a wrapper such as Accelerate's."""
    return scheduler if isinstance(scheduler, LRScheduler) else getattr(scheduler, "scheduler", scheduler)


def _with_counts(schedulers: Sequence[Any], steps: object) -> list[tuple[Any, int]]:
    """Pair each scheduler that depends on its step count with its number of steps."""
    if not schedulers:
        raise ConfigError(f"scheduler_steps = {steps!r:.80} describes a scheduler. Pass scheduler= too.")
    counts = list(steps) if isinstance(steps, list | tuple) else [steps] * len(schedulers)
    pairs = [(one, count) for one, count in zip(schedulers, counts, strict=False) if not follows_metric(one)]
    valid = [(one, operator.index(count)) for one, count in pairs if isinstance(count, SupportsIndex)]
    if len(counts) != len(schedulers) or len(valid) != len(pairs) or any(count < 1 for _, count in valid):
        raise ConfigError(
            f"scheduler_steps = {steps!r:.80} is invalid. Pass {LENGTH}. Several schedulers may have a list with one "
            "number each."
        )
    return [(one, getattr(one, "total_steps", count)) for one, count in valid]  # OneCycleLR knows its length
