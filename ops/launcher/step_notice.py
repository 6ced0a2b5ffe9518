"""Tell how many optimizer steps a run has, from the step sizes that its workers report. Performs no I/O.

Only a worker knows its size: a host has as many ranks as GPUs, and a task may count tokens in its own way.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from statistics import fmean, median

from isles.ops.format import amount, counted
from isles.proto.messages import Status
from isles.proto.run.record import Budget
from isles.workers.learner.sync.short_run import MEASURED_STEPS_MIN, Batching, StepCount


class StepNotice:
    """Announces the count once, and again if a new budget or other workers change it."""

    def __init__(self, tokens_per_epoch: float) -> None:
        """`tokens_per_epoch` is 0 unless the user counts in epochs."""
        self.unit = "tokens"
        self.tokens_per_epoch = tokens_per_epoch
        self.warmup_fraction = 0.0
        self._num_announced: int | None = None
        self._num_workers_checked = 0
        self._unchecked: StepCount | None = None
        """A count whose warning waits for the first steps, which show how far step scaling helps."""

    def poll(
        self,
        budget: Budget,
        workers: Collection[str],
        tokens_per_step: Mapping[str, int],
        status: Status | None,
        batching: Mapping[str, Batching] = frozendict(),
    ) -> list[str]:
        """Return the lines to print now.

        Args:
            budget: The run's budget.
            workers: The workers that are expected to train.
            tokens_per_step: Worker -> the size of its steps, for those that have reported it.
            status: The broker's status, or None if there is no run yet.
            batching: Worker -> the flags that set that size.
        """
        return self._announce(budget, workers, tokens_per_step, status, batching) + self._warn(status)

    def _announce(
        self,
        budget: Budget,
        workers: Collection[str],
        tokens_per_step: Mapping[str, int],
        status: Status | None,
        batching: Mapping[str, Batching],
    ) -> list[str]:
        sizes = [tokens_per_step[name] for name in workers if name in tokens_per_step]
        progress = status.progress if status else 0.0
        # A slow host must not delay the first notice beyond the start of training.
        is_due = len(sizes) == len(workers) or (self._num_announced is None and _is_training(status))
        if not sizes or not is_due or (status is not None and status.has_ended):
            return []
        if budget.tokens:
            budget_per_step = fmean(sizes)
        elif status and status.sync:
            budget_per_step = len(status.fragments) / (status.sync.interval_steps * len(workers))
        else:
            return []
        flags = {batching[name] for name in workers if name in batching}
        shared = flags.pop() if len(flags) == 1 else Batching()  # no flag overrides the workers' own sizes
        count = StepCount(budget, budget_per_step, self.tokens_per_epoch, len(workers), shared)
        has_grown = len(workers) > self._num_workers_checked
        if count.num_steps == self._num_announced and not (has_grown and count.warning):
            return []
        text = _describe(count.num_steps, progress, len(workers), sizes, self.unit)
        num_warmup = round(self.warmup_fraction * count.num_steps)
        if self._num_announced is None and num_warmup and progress < self.warmup_fraction:
            text += f"; the warm-up takes {num_warmup:,} of the {count.num_steps:,}"
        self._num_announced, self._num_workers_checked = count.num_steps, len(workers)
        self._unchecked = count
        return [text]

    def _warn(self, status: Status | None) -> list[str]:
        learners = status.learners if status else ()
        scales = [one.scale_max for one in learners if one.scale_max or one.steps >= MEASURED_STEPS_MIN]
        count = self._unchecked
        if count is None or (count.num_workers > 1 and not scales):
            return []
        self._unchecked = None
        warning = replace(count, scale_max=median(scales or [1.0])).warning
        return [f"warning: {warning}"] if warning else []

    def poll_script(self, budget: Budget, workers: Collection[str], status: Status | None) -> list[str]:
        """Warn if copies of a script get too few steps. They report no size, so the broker's counts give it."""
        if status is None or status.sites or status.has_ended:
            return []
        if len(workers) <= max(1, self._num_workers_checked) or not budget.tokens:
            return []
        measured = [one for one in status.learners if one.is_live and one.steps >= MEASURED_STEPS_MIN and one.tokens]
        if not measured:
            return []
        self._num_workers_checked = len(workers)
        self._unchecked = StepCount(budget, fmean(one.tokens / one.steps for one in measured), num_workers=len(workers))
        return self._warn(status)


def _is_training(status: Status | None) -> bool:
    return status is not None and any(learner.is_live and learner.steps for learner in status.learners)


def _describe(num_steps: int, progress: float, num_workers: int, sizes: Collection[int], unit: str) -> str:
    size = amount(min(sizes)) + (f" to {amount(max(sizes))}" if max(sizes) > min(sizes) else "")
    parts = [f"the run has about {counted(num_steps, 'optimizer step')} of {size} {unit}"]
    num_left = round(num_steps * (1 - progress))
    if num_left < num_steps:
        parts.append(f"{amount(num_left)} still to go")
    if num_workers > 1:
        share = num_left / num_workers
        parts.append(f"{amount(share) if share >= 1 else 'at most 1'} for each of {num_workers} workers")
    return ", ".join(parts)
