"""The part of a callback that all frameworks share: join, count, follow the run's progress, and leave."""

from __future__ import annotations

import inspect
import time
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch import distributed
from torch.utils.data import DataLoader

from isles.proto.errors import UsageError
from isles.proto.run_record import Budget, Scalar
from isles.workers.environment import default_budget, worker_settings
from isles.workers.integrations.leased_batches import LeasedBatches
from isles.workers.integrations.loaders import (
    TokenCounter,
    check_prefetching,
    count_text_tokens,
    dataset_size,
    mean_tokens,
    with_batches,
)
from isles.workers.integrations.script import Script, ScriptData
from isles.workers.learner import Learner
from isles.workers.training.identity import learner_seed

FLUSH_SECONDS: Final = 0.05
"""Longest wait between checks for the end of the run."""

# Keys of the run record's task settings.
NUM_EXAMPLES: Final = "script_examples"
EXAMPLE_TOKENS: Final = "script_tokens_per_example"
START_FRACTION: Final = "script_start_fraction"


def check_options(options: Mapping[str, Any]) -> None:
    """Raise TypeError for a keyword that `Learner` does not take, before the script loads its data."""
    inspect.signature(Learner).bind(None, None, **options)


def own_folder(folder: str) -> str:
    """Append the environment's learner ID, if any, so that copies of one command do not save to one folder."""
    name = worker_settings("id").id
    return f"{folder.rstrip('/')}/{name}" if name and Path(folder).name != name else folder


class Session:
    """One call of a framework's training loop, as a learner. The constructor joins the run. Collective.

    Args:
        script: What the framework is about to train.
        options: Keyword arguments of `Learner`.
        count_tokens: Counts the tokens of a batch.
    """

    def __init__(
        self, script: Script, options: Mapping[str, Any], count_tokens: TokenCounter = count_text_tokens
    ) -> None:
        if hasattr(script.optimizer, "eval"):
            raise UsageError(
                f"The schedule-free optimizer {type(script.optimizer).__name__} swaps the weights for evaluation, "
                "which a callback cannot tell from training. Use another optimizer, or a Learner in your own loop."
            )
        self._script = script
        options = _with_new_run(script, options, count_tokens)
        if script.world_size > 1:
            options.setdefault("process_group", distributed.group.WORLD)
        default_timeout = inspect.signature(Learner).parameters["drain_timeout_seconds"].default
        self._timeout_seconds: float = options.get("drain_timeout_seconds", default_timeout)
        self.learner = learner = Learner(script.model, script.optimizer, **options)
        learner.start()
        self.is_over = False
        """Whether the learner has left the run, so that the framework must stop."""
        self.loader: DataLoader[Any] | None = None
        """The loader to use instead of the script's."""
        self._leased: LeasedBatches | None = None
        self._examples = 0
        try:
            recorded = learner.record.task_settings
            self.tokens_per_example = 0 if script.data is None else int(recorded.get(EXAMPLE_TOKENS) or 0)
            """What every example counts for if the budget came from a script; 0 if the batches must be counted."""
            self._start_fraction = float(recorded.get(START_FRACTION) or 0)
            self._first_progress = learner.progress
            self._first_tokens = learner.tokens
            self.reseed()
            if script.data is not None:
                self._divide(script.data)
            for scheduler in script.schedulers:
                scheduler.attach()
            self._follow_run(step_min=0)
        except BaseException:
            self.close()
            raise
        if learner.is_finished:
            warnings.warn(f"Run {learner.record.run} is already finished. Loaded its final weights.", stacklevel=2)

    def reseed(self) -> None:
        """Give each learner, data rank and restart its own dropout masks."""
        learner = self.learner
        step = max(learner.num_steps, self._script.first_step)
        torch.manual_seed(learner_seed(learner.record.seed, learner.name, step) + learner.data_rank)

    def end_batch(self, num_examples: int = 0) -> None:
        """Record a forward and backward pass. `num_examples` is used only if the script keeps its own loader."""
        self._examples += num_examples if self._leased is None else self._leased.deliver()

    def step(self, tokens: int | None, metrics: Mapping[str, Any] | None = None) -> None:
        """Record an optimizer step with this rank's tokens, or None to count its examples. May set `is_over`."""
        if self.tokens_per_example or tokens is None:
            tokens = self._examples * (self.tokens_per_example or 1)
        self._examples = 0
        try:
            (self._leased or self.learner).step(tokens, metrics=metrics)
            self._follow_run(step_min=1)  # a warm-up starts at rate 0, and progress may wait for the first round
        except BaseException:
            self.close()
            raise

    def leave(self, timeout_seconds: float | None = None) -> None:
        """Submit the remaining work and leave the run. Idempotent."""
        if self.is_over:
            return
        learner = self.learner
        try:
            learner.drain(timeout_seconds)
        finally:
            self.close()
        if not learner.is_finished and not learner.stop_requested:
            warnings.warn(
                f"Learner {learner.name} left with {learner.merged_progress:.1%} of the run merged, so its model is "
                "not the final one. Other learners, or another start of this script, can finish the run.",
                stacklevel=2,
            )

    def close(self) -> None:
        """Leave without submitting work. Idempotent, and not collective."""
        if not self.is_over:
            self.is_over = True
            for scheduler in self._script.schedulers:
                scheduler.detach()
            self.learner.close()

    def _divide(self, data: ScriptData) -> None:
        learner, size = self.learner, dataset_size(data.loader)
        if (expected := learner.record.task_settings.get(NUM_EXAMPLES, size)) != size:
            raise UsageError(
                f"The training set has {size} examples, but that of run {learner.record.run} has {expected}. Give all "
                "learners the same data set, or pass private_data=True to the callback."
            )
        if data.num_ranks != learner.data_world_size:
            raise UsageError(
                f"The framework divides batches among {data.num_ranks} ranks, but the learner has "
                f"{learner.data_world_size} data-parallel ranks. Use DDP or FSDP2 with the framework's default sampler."
            )
        check_prefetching(learner, data.loader, data.batch_size)
        self._leased = LeasedBatches(learner, size)
        self.loader = with_batches(data.loader, _EpochSampler(self, self._leased, data))

    def _follow_run(self, step_min: int) -> None:
        """Leave if the run is over, else set the learning rate of the next step."""
        learner = self.learner
        deadline = time.monotonic() + self._timeout_seconds
        # Wait for the peers' last work: the script saves the model next, and work that is lost must be replaced.
        while learner.budget_reached and not learner.is_finished and not learner.stop_requested:
            merged = learner.merged_progress
            learner.flush(FLUSH_SECONDS)
            if learner.merged_progress > merged:
                deadline = time.monotonic() + self._timeout_seconds
            if learner.broadcast(time.monotonic() >= deadline):
                self.leave(timeout_seconds=None if learner.is_connected else 0.0)  # an upload may be under way
                return
        if learner.is_finished or learner.stop_requested:
            self.leave()
            return
        progress = learner.progress
        if budget := learner.record.budget.tokens:  # in a deterministic run, `progress` moves only once per round
            progress = max(progress, self._first_progress + (learner.tokens - self._first_tokens) / budget)
        step = self._script.step_at(self._start_fraction + progress * (1 - self._start_fraction))
        for scheduler in self._script.schedulers:
            scheduler.advance_to(max(step, step_min))


class _EpochSampler:
    """A batch sampler over leased examples, with epochs as long as the script's own."""

    def __init__(self, session: Session, leased: LeasedBatches, data: ScriptData) -> None:
        self._session = session
        self._leased = leased
        self._data = data
        self.batch_size = data.batch_size
        self.num_processes = data.num_ranks
        """Accelerate computes the total batch size from this and `batch_size`."""

    def __len__(self) -> int:
        return self._data.num_batches

    def __iter__(self) -> Iterator[list[int]]:
        self._leased.rewind()
        for num_left in range(self._data.epoch_examples, 0, -self.batch_size):
            if self._session.is_over:
                return
            yield self._leased.draw(min(num_left, self.batch_size))


def _with_new_run(script: Script, options: Mapping[str, Any], count_tokens: TokenCounter) -> dict[str, Any]:
    """Add the budget and task settings that apply if this learner starts the run."""
    data, done, total = script.data, script.work_in(script.first_step), script.work_in(script.num_steps)
    settings: dict[str, Scalar] = dict(options.get("task_settings") or {})
    if data is not None:
        settings[NUM_EXAMPLES] = dataset_size(data.loader)
    if done and total:
        settings[START_FRACTION] = min(1.0, done / total)
    budget = options["budget"] if "budget" in options else default_budget()
    if budget is None and "budget" not in options:
        if data is None or not total:
            reason = "private_data=True" if data is None else "no limit of steps or epochs"
            raise UsageError(
                f"Cannot derive the run's budget from a script with {reason}. Pass budget=Budget(tokens=...) to the "
                "callback, or set ISLES_RUN__TOKENS."
            )
        # With a fixed count per example, the run ends after exactly the script's examples, whatever their lengths.
        settings[EXAMPLE_TOKENS] = tokens = mean_tokens(data.loader, data.batch_size, count_tokens)
        budget = Budget(tokens=max(1, total - done) * tokens)
    return {**options, "budget": budget, "task_settings": settings}
