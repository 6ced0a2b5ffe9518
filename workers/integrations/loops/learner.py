"""`isles.Learner`: the learner, with the loops that keep a script's counters right."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, SupportsFloat, SupportsInt

from isles.proto.errors import ScriptError, UsageError
from isles.workers import learner as base
from isles.workers.integrations.loops.epoch_loop import EpochLoop
from isles.workers.integrations.loops.script_loader import ScriptLoader
from isles.workers.integrations.loops.shared_loader import SharedLoader
from isles.workers.integrations.loops.step_loop import StepLoop


class Learner(base.Learner):
    __doc__ = base.Learner.__doc__

    _loop: StepLoop | EpochLoop | None = None
    _shared: ScriptLoader | None = None

    def steps(self, start: int, stop: int | None = None, /) -> Iterable[int]:
        """Join the run, and return this worker's share of `range(start, stop)`. The range sets the run's budget.

        Each number goes to one worker, in consecutive blocks near the run's progress, so a rate or a save that follows
        it works as on one machine. A fault may repeat or skip some. The worker synchronises after each pass in which
        the optimizer has stepped.

        The last number goes to every worker. The model then holds the run's final weights, which that pass does not
        change. `break` submits this worker's work and ends only this worker. After an exception, it submits nothing.

        Args:
            start: The number of steps or, with `stop`, the first one.
            stop: The number after the last.

        Returns:
            An iterable with the length of the range. It can be iterated once, and raises what `step` raises.

        Raises:
            ScriptError: If the range contradicts a budget that was given, or the length of the run.
            UsageError: If the worker was started, or has `privacy`. Also raises what `start` raises.
        """
        numbers = range(start) if stop is None else range(start, stop)
        self._loop = StepLoop(self, numbers, self._shared)
        return self._loop

    def epochs(self, start: int, stop: int | None = None, /) -> Iterable[int]:
        """Join the run, and return the epochs of `range(start, stop)` in which this worker has batches.

        Call `share` first, and iterate over its loader once in each epoch. The workers divide each epoch's rows, and
        none waits for another until the last epoch. A worker that starts late skips the finished epochs.

        The code after the last epoch's batches sees the run's final weights, on every worker. One that has no rows in
        that epoch gets a single batch, which changes nothing. `break` and exceptions act as in `steps`.

        Args:
            start: The number of epochs or, with `stop`, the first one.
            stop: The number after the last.

        Returns:
            An iterable with the length of the range. It can be iterated once, and raises what `step` raises.

        Raises:
            UsageError: If no loader is shared, or it is a stream. Also raises what `steps` raises.
        """
        numbers = range(start) if stop is None else range(start, stop)
        self._loop = EpochLoop(self, numbers, self._shared)
        return self._loop

    def share(self, loader: Any) -> Any:
        """Return a training loader whose rows are divided among the workers. Call it before `steps` or `epochs`.

        It keeps the loader's length, attributes, `collate_fn`, worker processes and `drop_last`, and shuffles by the
        run's seed. With private data, or with a sampler that cannot be divided, such as a weighted one, each worker
        draws its own batches. Under `no_grad`, and outside the loop, it yields all of the loader's own batches.

        Args:
            loader: A `DataLoader`, or a wrapper around one, such as those of Accelerate and timm. With `steps`, its
                data set may be an `IterableDataset` of the datasets library.

        Raises:
            UsageError: If the worker was started or shares a loader already, or `loader` is of another kind.
        """
        self._check_not_started("Call share before steps or epochs.")
        if self._shared is not None:
            raise UsageError("A Learner shares one loader. Leave the others as they are, or use a ConcatDataset.")
        self._shared = ScriptLoader(loader)
        return SharedLoader(self._shared, lambda: self._loop)

    def report(self, **metrics: SupportsFloat | None) -> None:
        """Show metrics of the present step of `steps` or `epochs`, as in `learner.report(loss=loss)`.

        Args:
            **metrics: `loss` and others, such as `tokens`, as for `step`. Pass tensors as they are, without `.item()`.
        """
        self._running_loop("report").metrics.update(metrics)

    @property
    def step_number(self) -> int:
        """The run's count of steps, to replace a counter such as `global_step`. It grows by 1 at `optimizer.step()`.

        In `steps`, it begins each pass at that pass's number. In `epochs`, it counts optimizer steps as one machine
        would, and each number reaches about one worker.
        """
        return self._running_loop("step_number").step_number

    def step(
        self,
        tokens: SupportsInt,
        cursor: Mapping[int, int] | None = None,
        *,
        metrics: Mapping[str, SupportsFloat | None] | None = None,
    ) -> None:
        if self._loop is not None and not self._loop.is_stepping:
            raise ScriptError(
                "learner.steps and learner.epochs count the steps themselves. Remove the call of learner.step, and "
                "pass metrics to learner.report."
            )
        super().step(tokens, cursor, metrics=metrics)

    step.__doc__ = base.Learner.step.__doc__

    def _running_loop(self, member: str) -> StepLoop | EpochLoop:
        if self._loop is None:
            raise UsageError(f"learner.{member} belongs to a loop over learner.steps or learner.epochs. Start one.")
        return self._loop

    def _close(self) -> None:
        if self._loop is not None:
            self._loop.close()
        super()._close()
