"""The training loop of `isles worker`. It uses only the public API of `Learner`, as a custom loop would.

    learning rate from the run's progress -> batch -> loss -> backward -> clip -> inner step -> learner.step -> pace

The loop waits only when it has no unread data, or when the learners' unmerged work fills the budget. It then submits
its own work, and trains again if work that it counted on is lost.

With several ranks, each runs this loop and all must take the same branches. A branch may therefore depend only on the
learner's properties, the stream's cursors, a step's result and `_shared_now`, which are equal on all ranks.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer

from isles.proto.errors import NonFiniteError, UnreachableError
from isles.proto.observability.logs import Logger
from isles.proto.run_record import Budget
from isles.proto.runtime.clock import Clock
from isles.workers.data.sampler import ExampleSampler
from isles.workers.data.shards import NUM_SHARDS, ShardReader
from isles.workers.learner import Learner
from isles.workers.settings import WorkerSettings
from isles.workers.tasks.base import Batches, Task
from isles.workers.training.leases import ASK_SHARDS_SECONDS, ShardLeases
from isles.workers.training.parallel.model import LocalModel
from isles.workers.training.step import InnerStep, StepResult

SKIPPED_MAX: Final = 100
"""Consecutive non-finite steps before the worker fails; more than a burst of bad data causes."""

SLICE_SECONDS: Final = 0.05
"""Longest sleep between checks for a stop request."""

POLL_SECONDS: Final = 0.005
"""Poll interval while waiting for shard leases."""

STALL_SECONDS: Final = 300.0
"""Time without progress by any learner after which a waiting worker does the remaining work itself. This covers
the hung peers that the broker has not marked as stalled: those in their first step or in a flush."""


class Trainer:
    """The loop of one worker, around a learner that has been started."""

    def __init__(
        self,
        learner: Learner,
        task: Task,
        model: nn.Module | LocalModel,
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
        rate_fractions: Sequence[float],
        epochs: float | None = None,
        budget: Budget | None = None,
        is_private: bool = False,
        inner_step: InnerStep | None = None,
    ) -> None:
        """Set up the loop.

        Args:
            learner: A started learner around `model` and `optimizer`.
            task: Supplies the loss and the learning-rate schedule.
            model: The model to train.
            optimizer: Its inner optimizer.
            batches: The training data. It need not hold shards yet.
            settings: This worker's settings.
            name: The learner's ID.
            logger: Receives progress events.
            should_stop: Polled between steps and in every wait. Several ranks poll the learner's instead.
            clock: Source of time.
            sleep: Waits for the given seconds.
            is_deterministic: Exchange shards at repeatable steps.
            rate_fractions: Each parameter group's fraction of the scheduled learning rate.
            epochs: The token budget divided by the training set's tokens. An `ExampleSampler` reads further passes
                only to replace lost work. None sets no limit.
            budget: The budget that `epochs` refers to; by default the present one. If it is raised, they grow with it.
            is_private: Read all of this worker's own data, without leases or cursors at the broker.
            inner_step: Takes the optimizer steps. By default, one without a memory plan.
        """
        self.num_skipped = 0
        """Inner steps that were not taken because the loss or the gradient was not finite."""
        self._learner = learner
        self._task = task
        self._model = model if isinstance(model, LocalModel) else LocalModel(model)
        self._ranks = self._model.ranks
        self._optimizer = optimizer
        self._batches = batches
        self._settings = settings
        self._name = name
        self._logger = logger
        self._should_stop = should_stop if self._ranks.size == 1 else lambda: learner.stop_requested
        self._clock = clock
        self._sleep = sleep
        self._is_deterministic = is_deterministic
        self._rate_fractions = rate_fractions
        self._leases: ShardLeases | None = None
        if isinstance(batches, ExampleSampler) and not is_private:
            self._leases = ShardLeases(
                learner,
                batches,
                settings,
                name=name,
                epochs=epochs,
                budget=budget,
                is_deterministic=is_deterministic,
                num_ranks=self._ranks.size,
            )
        self._is_private = is_private
        self._inner_step = inner_step or InnerStep(task, model, optimizer, settings)
        self._has_data = False
        self._skipped_in_a_row = 0
        self._asked_at = -math.inf
        self._logged_at = clock.now()
        self._losses: list[float] = []

    def train(self) -> bool:
        """Train until the run is finished or a stop is requested.

        Returns:
            False if a stop ended training early. True if the run is finished, or if there is enough work but the
            broker or outer did not merge it within the drain timeout; the learner has then left the run.

        Raises:
            UnreachableError: If a stream other than an `ExampleSampler` gets no data shard in time.
            NonFiniteError: If the loss stays NaN or infinite.
        """
        self._model.module.train()
        if self._is_private:
            self._open_private_data()
        while self._await_work():
            started = self._clock.now()
            rate = self._set_learning_rate()
            try:
                batches, num_own = self._inner_step.draw(self._batches)
            except Exception:
                if self._ranks.size > 1 or not self._should_stop():
                    raise
                break  # a job-wide SIGTERM may also have killed processes that load the data
            result = self._take_inner_step(batches, num_own)
            self._learner.step(
                tokens=result.tokens if result.is_applied else 0,
                cursor={} if self._is_private else self._batches.cursors,
                metrics={"loss": result.loss, "learning_rate": rate, "gradient_norm": result.gradient_norm},
            )
            if self._leases is None and not self._is_private:
                self._exchange_shards()
            self._log_progress(rate)
            self._pace(started)
        return self._learner.is_finished or not self._should_stop()

    def _await_work(self) -> bool:
        """Wait until a step is needed and has data (True), or training is over (False)."""
        learner = self._learner
        progressed_at = healthy_at = math.inf
        last_seen = None
        while not self._should_stop() and not learner.is_finished:
            budget_reached = learner.budget_reached
            if not budget_reached and self._prepare_data():
                return True
            now, workload = self._shared_now(), learner.workload
            seen = learner.merged_progress, workload.tokens_peers if workload else 0
            if seen != last_seen:
                last_seen, progressed_at, healthy_at = seen, now, now
            elif now - progressed_at >= STALL_SECONDS:
                learner.ignore_peers()
                if self._leases is not None:
                    self._leases.allow_repeats()
            if not budget_reached and self._leases is not None and self._leases.is_asking:
                self._pause()
                continue
            is_merged = learner.flush(SLICE_SECONDS)
            # A round may wait for a peer that is in the middle of a long step.
            is_peer_training = workload is not None and workload.num_training > 0
            if not budget_reached or (learner.is_connected and (is_merged or is_peer_training)):
                healthy_at = now
            elif now - healthy_at >= self._settings.drain_timeout_seconds:
                learner.drain(timeout_seconds=None if learner.is_connected else 0.0)  # an upload may be under way
                break
        return False

    def _shared_now(self) -> float:
        return self._ranks.leader_time(self._clock.now())

    def _pause(self) -> None:
        """Wait briefly for the broker. With several ranks, the learner's properties change only when it is polled."""
        self._sleep(POLL_SECONDS)
        if self._ranks.size > 1:
            self._learner.poll()

    # ------------------------------------------------------------------------------------------------- the inner step

    def _set_learning_rate(self) -> float:
        rate = self._task.schedule.at(self._learner.progress)
        for group, share in zip(self._optimizer.param_groups, self._rate_fractions, strict=True):
            if isinstance(group.get("lr"), Tensor):
                group["lr"].fill_(rate * share)
            else:
                group["lr"] = rate * share
        return rate

    def _take_inner_step(self, batches: list[Any], num_own: int) -> StepResult:
        """Take one optimizer step, or skip it if it is not finite."""
        result = self._inner_step.train_on(batches, num_own)
        if not result.is_applied:
            self._count_skipped(result.loss, result.gradient_norm)
            return result
        self._skipped_in_a_row = 0
        self._losses.append(result.loss)
        return result

    def _count_skipped(self, loss: float, norm: float) -> None:
        self.num_skipped += 1
        self._skipped_in_a_row += 1
        self._logger.warning("step.skipped", learner=self._name, steps=self._learner.num_steps, loss=loss, norm=norm)
        if self._skipped_in_a_row >= SKIPPED_MAX:
            raise NonFiniteError(
                f"Learner {self._name} computed a loss or gradient that is not finite {SKIPPED_MAX} times in a row "
                f"(last loss {loss}, gradient norm {norm}). These steps were not sent. Lower the learning rate, or "
                "check the data and the model."
            )

    # -------------------------------------------------------------------------------------------------------- the data

    def _open_private_data(self) -> None:
        """Hold all data. The built-in streams resume at the step count of the learner's checkpoint."""
        if isinstance(self._batches, ExampleSampler | ShardReader):
            self._batches.seek(self._learner.num_steps * self._settings.gradient_accumulation * self._ranks.size)
        else:
            self._batches.replace(dict.fromkeys(range(NUM_SHARDS), 0))
        self._has_data = True

    def _prepare_data(self) -> bool:
        """Return whether the stream has data for the next step."""
        if self._leases is not None:
            return self._leases.prepare_step(self._shared_now())
        if not self._has_data:
            self._has_data = self._await_shards() and not self._should_stop()
        return self._has_data

    def _await_shards(self) -> bool:
        """Wait for the first shards. After that, training continues on them even without a broker."""
        self._ask_shards({})
        self._wait_for_data(lambda: len(self._learner.shards) >= self._num_shards_min)
        leased = self._learner.shards
        self._batches.replace(leased)
        return bool(leased)

    def _exchange_shards(self) -> None:
        """Adopt newly leased shards, and exchange finished ones."""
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
        """The number of shards required to take a step."""
        return self._settings.num_shards if self._is_deterministic else 1

    def _wait_for_data(self, is_there: Callable[[], bool]) -> None:
        deadline = self._shared_now() + self._settings.join_timeout_seconds
        while not is_there() and not self._should_stop() and not self._learner.budget_reached:
            if self._shared_now() >= deadline:
                raise UnreachableError(
                    f"Learner {self._name} got no data shard within {self._settings.join_timeout_seconds:g} s. The "
                    "broker is unreachable, or other learners hold all shards. Start fewer learners, or lower "
                    "worker.num_shards."
                )
            self._pause()
            self._ask_shards({})

    def _ask_shards(self, returned: Mapping[int, int]) -> None:
        now = self._shared_now()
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
        """Sleep until the step has lasted `step_seconds`, so that one machine can emulate many."""
        end = started + self._settings.step_seconds
        while (left := end - self._clock.now()) > 0 and not self._should_stop():
            self._sleep(min(left, SLICE_SECONDS))
