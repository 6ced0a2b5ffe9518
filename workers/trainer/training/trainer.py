"""The training loop of `isles worker`.

    learning rate from the run's progress -> batch -> loss -> backward -> clip -> inner step -> learner.step -> pace

Outside `learner.step`, the loop waits only when it has no unread data, or when the learners' unmerged work fills the
budget. It then submits its own work, and trains again if work that it counted on is lost.

With several ranks, each runs this loop and all must take the same branches. A branch may therefore depend only on the
learner's properties, the stream's cursors, a step's result and `_shared_now`, which are equal on all ranks.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer

from isles.proto.observability.logs import Logger
from isles.proto.run.features import STEP_SCALING
from isles.proto.run.record import Budget
from isles.proto.runtime.clock import Clock, SystemClock
from isles.workers.learner.budget import BudgetDriver
from isles.workers.learner.learner import Learner
from isles.workers.learner.rates.schedulers import set_value
from isles.workers.learner.settings import WorkerSettings
from isles.workers.sampling.stream import as_stream
from isles.workers.trainer.optim.lr_schedule import rate_in_run
from isles.workers.trainer.tasks.base import Batches, Task
from isles.workers.trainer.training.data_supply import SupplyOptions, make_supply
from isles.workers.trainer.training.parallel.model import LocalModel
from isles.workers.trainer.training.site_validation import SiteValidator
from isles.workers.trainer.training.step import InnerStep, InnerStepResult
from isles.workers.trainer.training.watchdog import StepWatchdog

SLICE_SECONDS: Final = 0.05
"""Longest sleep between checks for a stop request."""

POLL_SECONDS: Final = 0.005
"""Poll interval while waiting for shard leases."""


@dataclass(frozen=True)
class TrainerSettings:
    """What one worker's loop follows: its own settings, and those that come from its run."""

    worker: WorkerSettings
    name: str
    """The learner's ID."""
    rate_fractions: Sequence[float]
    """Each parameter group's fraction of the scheduled learning rate."""
    is_deterministic: bool = False
    """Exchange shards at repeatable steps."""
    is_private: bool = False
    """Read all of this worker's own data, without leases or cursors at the broker."""
    epochs: float | None = None
    """The token budget divided by the training set's tokens. An `ExampleSampler` reads further passes only to replace
    lost work. None sets no limit."""
    budget: Budget | None = None
    """The budget that `epochs` refers to; by default the present one. If it is raised, they grow with it."""


@dataclass(frozen=True)
class TrainerRuntime:
    """The log, the stop request and the time of the process that runs the loop."""

    logger: Logger
    should_stop: Callable[[], bool]
    """Polled between steps and in every wait. Several ranks poll the learner's instead."""
    clock: Clock = field(default_factory=SystemClock)
    sleep: Callable[[float], None] = time.sleep


class Trainer:
    """The loop of one worker, around a learner that has been started."""

    def __init__(
        self,
        learner: Learner,
        task: Task,
        model: nn.Module | LocalModel,
        optimizer: Optimizer,
        batches: Batches,
        settings: TrainerSettings,
        runtime: TrainerRuntime,
        *,
        inner_step: InnerStep | None = None,
        validator: SiteValidator | None = None,
    ) -> None:
        """Set up the loop.

        Args:
            learner: A started learner around `model` and `optimizer`.
            task: Supplies the loss and the learning-rate schedule.
            model: The model to train.
            optimizer: Its inner optimizer.
            batches: The training data. It need not hold shards yet.
            settings: The settings of this worker and its run.
            runtime: The log, the stop request and the time.
            inner_step: Takes the optimizer steps. By default, one without a memory plan.
            validator: Validates the global model at this site, during the run and at its end.
        """
        self.num_skipped = 0
        """Inner steps that were not taken because the loss or the gradient was not finite."""
        self._learner = learner
        self._task = task
        self._model = model if isinstance(model, LocalModel) else LocalModel(model)
        self._ranks = self._model.ranks
        self._optimizer = optimizer
        self._stream = as_stream(batches)
        self._settings = settings.worker
        self._name = settings.name
        self._rate_fractions = settings.rate_fractions
        self._logger = runtime.logger
        self._should_stop = runtime.should_stop if self._ranks.size == 1 else lambda: learner.stop_requested
        self._clock = runtime.clock
        self._sleep = runtime.sleep
        options = SupplyOptions(
            settings=settings.worker,
            name=settings.name,
            logger=runtime.logger,
            ranks=self._ranks,
            is_deterministic=settings.is_deterministic,
            is_private=settings.is_private,
            epochs=settings.epochs,
            budget=settings.budget,
        )
        self._supply = make_supply(learner.engine, self._stream, options)
        self._budget = BudgetDriver(learner.engine, on_stall=self._supply.repeat_data)
        self._inner_step = inner_step or InnerStep(task, model, optimizer, settings.worker)
        self._validator = validator
        self._logged_at = self._clock.now()
        self._losses: list[float] = []

    def train(self) -> bool:
        """Train until the run is finished or a stop is requested.

        Returns:
            False if a stop ended training early. True if the run is finished, or if there is enough work but the
            broker or outer did not merge it within the drain timeout; the learner has then left the run.

        Raises:
            UnreachableError: If a task's own stream gets no data shard in time.
            NonFiniteError: If the loss stays NaN or infinite.
        """
        watchdog = StepWatchdog(self._name, self._logger, has_ranks=self._ranks.size > 1)
        with watchdog.running():
            return self._train(watchdog)

    def _train(self, watchdog: StepWatchdog) -> bool:
        self._model.module.train()
        self._supply.start()
        while self._await_work():
            if self._validator is not None:
                self._validator.validate_if_due()
            started = self._clock.now()
            rate = self._set_learning_rate()
            try:
                with watchdog.watching(is_loading=True):
                    batches, num_own = self._inner_step.draw(self._stream)
            except Exception:
                if self._ranks.size > 1 or not self._should_stop():
                    raise
                break  # a job-wide SIGTERM may also have killed processes that load the data
            with watchdog.watching():
                result = self._take_inner_step(batches, num_own)
            tokens_before, waited_before = self._learner.tokens, self._learner.seconds_waited
            metrics = {"loss": result.loss, "learning_rate": rate, "gradient_norm": result.gradient_norm}
            self._learner.step(
                tokens=result.tokens if result.is_applied else 0,
                cursor=self._supply.cursors,
                metrics=metrics | self._supply.metrics(),
            )
            if result.is_applied and self._supply.num_repeated:
                self._learner.count_repeats(self._supply.num_repeated, self._learner.tokens - tokens_before)
            self._log_progress(rate)
            self._pace(started + self._learner.seconds_waited - waited_before)
        if self._validator is not None and self._learner.is_finished and not self._should_stop():
            self._validator.validate_final()
        return self._learner.is_finished or not self._should_stop()

    def _await_work(self) -> bool:
        """Wait until a step is needed and has data (True), or training is over (False)."""
        budget, supply = self._budget, self._supply
        while not self._should_stop() and budget.needs_step():
            if supply.prepare_step(self._shared_now()):
                return True
            budget.idle(is_flushed=not supply.expects_data)
            if supply.expects_data:
                self._pause()
        if budget.has_timed_out:
            budget.drain()
            self._validator = None  # the learner has left
        return False

    def _shared_now(self) -> float:
        return self._ranks.leader_time(self._clock.now())

    def _pause(self) -> None:
        """Wait briefly for the broker. With several ranks, the learner's properties change only when it is polled."""
        self._sleep(POLL_SECONDS)
        if self._ranks.size > 1:
            self._learner.poll()

    # ------------------------------------------------------------------------------------------------- the inner step

    @cached_property
    def _first_peak(self) -> float:
        """The highest rate of the task's schedule. That of a custom task may have only `at`."""
        schedule = self._task.schedule
        return getattr(schedule, "peak", 0.0) or max(schedule.at(permille / 1000) for permille in range(1001))

    def _set_learning_rate(self) -> float:
        rate = rate_in_run(self._task.schedule, self._learner.progress, self._learner.record)
        if (change := self._learner.record.last_rate_change) is not None:
            rate = change.learning_rate * (rate / self._first_peak)
        for group, share in zip(self._optimizer.param_groups, self._rate_fractions, strict=True):
            if STEP_SCALING in self._learner.record.features:  # declare the peak, as torch's schedulers do
                group["initial_lr"] = float(self._first_peak * share)
            set_value(group, "lr", rate * share)
        return rate

    def _take_inner_step(self, batches: list[Any], num_own: int) -> InnerStepResult:
        """Take one optimizer step, or skip it if it is not finite."""
        result = self._inner_step.train_on(batches, num_own, self._stream)
        if not result.is_applied:
            self._count_skipped(result.loss, result.gradient_norm)
            return result
        self._losses.append(result.loss)
        return result

    def _count_skipped(self, loss: float, norm: float) -> None:
        self.num_skipped += 1
        self._logger.warning("step.skipped", learner=self._name, steps=self._learner.num_steps, loss=loss, norm=norm)

    # ----------------------------------------------------------------------------------------------- progress and pace

    def _log_progress(self, rate: float) -> None:
        now = self._clock.now()
        if now - self._logged_at < self._settings.log_every_seconds:
            return
        self._logged_at = now
        loss = sum(self._losses) / len(self._losses) if self._losses else math.nan
        self._losses.clear()
        self._logger.info(
            "learner.progressed",
            learner=self._name,
            steps=self._learner.num_steps,
            tokens=self._learner.tokens,
            loss=round(loss, 4) if math.isfinite(loss) else None,
            learning_rate=float(f"{rate:.4g}"),
            progress=round(self._learner.progress, 4),
            versions=list(self._learner.versions.values()),
            skipped=self.num_skipped,
        )

    def _pace(self, started: float) -> None:
        """Sleep until the step has lasted `step_seconds`, so that one machine can emulate many."""
        end = started + self._settings.step_seconds
        while (left := end - self._clock.now()) > 0 and not self._should_stop():
            self._sleep(min(left, SLICE_SECONDS))
