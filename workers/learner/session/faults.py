"""Detect what makes a learner's steps worthless or harmful: NaN, a changed model, and batches that peers also have."""

from __future__ import annotations

from collections.abc import Callable

from isles.workers.learner.checks.batch_watch import BatchWatch
from isles.workers.learner.checks.load_watch import LoadWatch
from isles.workers.learner.checks.model_watch import ModelWatch
from isles.workers.learner.checks.overflow_watch import OverflowWatch
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.options import Options
from isles.workers.learner.sync.events import StepReport
from isles.workers.learner.tensors.inspection import ModelTensors


class FaultDetector:
    """Owns the watches of one learner. Call its methods on the training thread; any thread may read their results.

    Args:
        options: The learner's configuration.
        tensors: The synchronised tensors.
        executor: Counts the skipped steps and failed deltas in `non_finite`, in the order in which it handles them.
        model_watch: None with several ranks, which each watch their own part.
        is_private: Whether the data is private. A checksum of its batches would confirm a guess of the examples.
    """

    def __init__(
        self,
        options: Options,
        tensors: ModelTensors,
        executor: SyncExecutor,
        model_watch: ModelWatch | None,
        *,
        is_private: bool,
    ) -> None:
        self.non_finite = executor.non_finite
        """The only record of whether the learner keeps computing NaN."""
        self.load_watch = LoadWatch(tensors, options.optimizers, executor.snapshots.finish)
        self.model_watch = model_watch
        self.batch_watch = BatchWatch(options.model)
        self._overflow_watch = OverflowWatch()
        self._optimizers = options.optimizers
        self._check_model = executor.check_model
        if is_private:
            self.batch_watch.close()

    def start(self) -> None:
        """Install the hooks on the model and its optimizers."""
        self._overflow_watch.start(self._optimizers)
        if self.model_watch is not None:
            self.model_watch.start()
        self.load_watch.start()

    def close(self) -> None:
        """Remove the hooks. Idempotent."""
        self._overflow_watch.close()
        if self.model_watch is not None:
            self.model_watch.close()
        self.batch_watch.close()
        self.load_watch.close()

    def check_end(self) -> None:
        """Check the whole model before the last work is submitted. Raises what `check_step` raises."""
        self.load_watch.check()
        self._check_model()

    def check_step(self, step: StepReport, has_bad_metrics: Callable[[], bool]) -> int:
        """Check an inner step before it is counted. Return its tokens, or 0 if a `GradScaler` keeps skipping steps.

        Args:
            step: The step as the loop has reported it.
            has_bad_metrics: Returns whether the latest loss or gradient norm is not finite. It may wait for the device,
                so it is called only after many skipped steps.

        Raises:
            UsageError: If weights from `load_state_dict` are in effect.
            ManifestError: If the run would lose some of the training, as that of a frozen parameter.
        """
        self.load_watch.check()
        if self.model_watch is not None:
            self.model_watch.observe_step()
            if self.model_watch.has_suspects:
                self._check_model()
        if step.cursor:  # the broker divides the data
            self.batch_watch.close()
        self.batch_watch.end_step()
        if step.tokens:
            self._overflow_watch.end_step()
            if not self._overflow_watch.is_stuck:
                return step.tokens
        if self.non_finite.is_check_due:
            self.non_finite.has_bad_metrics = has_bad_metrics() or self._overflow_watch.is_stuck
        return 0
