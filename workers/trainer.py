"""The built-in trainer: what `isles worker` runs. It is only a client of `Learner`, and an example for one's own loop.

    learning rate from the run's progress -> batch -> loss -> backward -> clip -> inner step -> learner.step -> pace

Nothing here waits for anybody but at the two ends: for data when it begins, and for the last work to be merged when
that fills the run's budget or somebody asks it to stop.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from torch import nn
from torch.optim import Optimizer

from isles.proto.clock import Clock
from isles.proto.errors import NonFiniteError, UnreachableError
from isles.proto.logs import Logger
from isles.workers.learner import Learner
from isles.workers.settings import WorkerSettings
from isles.workers.task import Batches, Task
from isles.workers.training.step import InnerStep

SKIPPED_MAX: Final = 100
"""Inner steps in a row with a loss that is not finite before the worker gives up: a burst of bad data is shorter."""

SLICE_SECONDS: Final = 0.05
"""Longest single sleep: a request to stop is seen within it."""

POLL_SECONDS: Final = 0.005
"""Time between two looks for an answer about data."""

ASK_SHARDS_SECONDS: Final = 1.0
"""Time between two requests for data shards: the answer to one should be here before the next."""


class Trainer:
    """The loop of one worker, around a learner that has been started."""

    def __init__(
        self,
        learner: Learner,
        task: Task,
        model: nn.Module,
        optimizer: Optimizer,
        batches: Batches,
        settings: WorkerSettings,
        *,
        name: str,
        logger: Logger,
        should_stop: Callable[[], bool],
        clock: Clock,
        sleep: Callable[[float], None] = time.sleep,
        is_deterministic: bool = False,
        rate_shares: Sequence[float],
        epochs: float | None = None,
        is_private: bool = False,
    ) -> None:
        """`batches` may still be without shards; `is_deterministic` makes the steps at which they change repeatable.

        `rate_shares` are those of the optimizer as the task made it.
        """
        self.num_skipped = 0
        """Inner steps that were not taken because the loss or the gradient was not finite."""
        self._learner = learner
        self._task = task
        self._model = model
        self._optimizer = optimizer
        self._batches = batches
        self._settings = settings
        self._name = name
        self._logger = logger
        self._should_stop = should_stop
        self._clock = clock
        self._sleep = sleep
        self._is_deterministic = is_deterministic
        self._rate_shares = rate_shares
        self._epochs = epochs
        self._is_private = is_private
        self._inner_step = InnerStep(task, model, optimizer, settings)
        self._skipped_in_a_row = 0
        self._asked_at = -math.inf
        self._logged_at = clock.now()
        self._losses: list[float] = []

    def train(self) -> bool:
        """Trains until nothing is missing but merges (True) or a stop was requested (False).

        Raises UnreachableError if no data shard comes in time, NonFiniteError if the loss stays NaN or infinite, and
        what the learner's `step` raises.
        """
        self._model.train()
        self._await_shards()
        while not self._learner.has_enough and not self._should_stop():
            started = self._clock.now()
            rate = self._set_learning_rate()
            tokens = self._take_inner_step()
            self._learner.step(tokens=tokens, cursor=self._batches.cursors)
            self._exchange_shards()
            self._log_progress(rate)
            self._pace(started)
        return self._learner.has_enough

    # ------------------------------------------------------------------------------------------------- the inner step

    def _set_learning_rate(self) -> float:
        rate = self._task.schedule.at(self._learner.progress)
        for group, share in zip(self._optimizer.param_groups, self._rate_shares, strict=True):
            group["lr"] = rate * share
        return rate

    def _take_inner_step(self) -> int:
        """Learns from one batch; returns the tokens it learned from: 0 if their gradient would have done harm."""
        result = self._inner_step.run(self._batches)
        if not result.is_applied:
            self._count_skipped(result.loss, result.gradient_norm)
            return 0
        self._skipped_in_a_row = 0
        self._losses.append(result.loss)
        return result.tokens

    def _count_skipped(self, loss: float, norm: float) -> None:
        self.num_skipped += 1
        self._skipped_in_a_row += 1
        self._logger.warning("step.skipped", learner=self._name, steps=self._learner.num_steps, loss=loss, norm=norm)
        if self._skipped_in_a_row >= SKIPPED_MAX:
            raise NonFiniteError(
                f"learner {self._name} computed a loss or gradient that is not finite {SKIPPED_MAX} times in a row, "
                f"last loss {loss} with gradient norm {norm}; nothing of it was sent: lower the learning rate, or look "
                "at the data and the model"
            )

    # -------------------------------------------------------------------------------------------------------- the data

    def _await_shards(self) -> None:
        """The one wait for data: a learner that has some goes on with it whatever happens to its broker."""
        self._ask_shards({})
        self._wait_for_data(lambda: len(self._learner.shards) >= self._num_shards_min)
        self._batches.replace(self._learner.shards)

    def _exchange_shards(self) -> None:
        """Takes over what the broker has leased since, and gives finished shards back for others."""
        leased = self._learner.shards
        if leased and leased.keys() != self._batches.cursors.keys():
            self._batches.replace(leased)
        finished = self._batches.finished_shards()
        if finished and self._is_deterministic:
            self._learner.request_shards(num_wanted=self._settings.num_shards, returned=finished)
            self._wait_for_data(lambda: self._has_exchanged(finished))
            self._batches.replace(self._learner.shards)
        elif finished or len(leased) < self._settings.num_shards:
            self._ask_shards(finished)

    def _has_exchanged(self, returned: Mapping[int, int]) -> bool:
        leased = self._learner.shards
        return len(leased) >= self._num_shards_min and not returned.keys() & leased.keys()

    @property
    def _num_shards_min(self) -> int:
        """With fewer shards the next inner step is not taken."""
        return self._settings.num_shards if self._is_deterministic else 1

    def _wait_for_data(self, is_there: Callable[[], bool]) -> None:
        deadline = self._clock.now() + self._settings.join_timeout_seconds
        while not is_there() and not self._should_stop() and not self._learner.has_enough:
            if self._clock.now() >= deadline:
                raise UnreachableError(
                    f"learner {self._name} got no data shard within {self._settings.join_timeout_seconds:g} s: the "
                    "broker is away, or other learners hold all of them; start fewer, or lower worker.num_shards"
                )
            self._sleep(POLL_SECONDS)
            self._ask_shards({})

    def _ask_shards(self, returned: Mapping[int, int]) -> None:
        now = self._clock.now()
        if now - self._asked_at >= ASK_SHARDS_SECONDS:
            self._asked_at = now
            self._learner.request_shards(num_wanted=self._settings.num_shards, returned=dict(returned))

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
        """Makes the step last as long as it should: a crowded machine stands in for many."""
        end = started + self._settings.step_seconds
        while (left := end - self._clock.now()) > 0 and not self._should_stop():
            self._sleep(min(left, SLICE_SECONDS))
