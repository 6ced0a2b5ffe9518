"""The loop of `Learner.epochs`, with the batches of its shared loader."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from isles.proto.errors import ScriptError, UsageError
from isles.workers.learner.loop.epoch_rows import EpochRows, LeasedRows, OwnRows, work_undone
from isles.workers.learner.loop.length import ROUNDING, Length
from isles.workers.learner.loop.run_loop import RunLoop, describe_site
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.rates.called_schedulers import Place
from isles.workers.learner.script import ScriptDriver

LAG_MAX: Final = 0.5
"""Sweeps by which the run's work may be past a worker's sweep. After an outage, the leased rows are further behind."""


class EpochLoop(RunLoop):
    """Yields the run's epochs in which this worker has batches, and the last one. The constructor joins the run."""

    def __init__(self, script: ScriptDriver, numbers: range, loader: ScriptLoader | None) -> None:
        engine = script.engine
        if loader is None:
            raise UsageError("learner.epochs needs the training loader. Call `loader = learner.share(loader)` first.")
        if not loader.is_sized:
            what = "A stream" if loader.is_stream else "The loader's sampler"
            raise UsageError(f"{what} has no known length, so learner.epochs cannot count it. Use learner.steps.")
        if not len(loader.original):
            raise UsageError("The shared loader has no batch. Lower the batch size, or unset drop_last.")
        num_ranks = engine.data_world_size
        self._loader, self._num_batches, examples = loader, len(loader.original), loader.epoch_examples(num_ranks)
        describe_site(engine, loader)
        super().__init__(script, Length("epochs", numbers, examples), {})
        stride = max(1, round(examples / self._num_batches))  # not the batch size: all sites need one scale
        self._scale = stride * self._num_batches / examples
        self._pass_credit = min(loader.batch_size * num_ranks, examples / self._num_batches)
        self._sweep, self._epoch, self._num_epochs_run = -1, numbers.start, 0
        self._taken, self._credit = math.floor(engine.view.work_done * self._scale), self._pass_credit
        """The number of the present pass, and the examples that count towards the next. A short batch gives few."""
        self._has_batches = self._is_pass_open = self._is_making_up = False
        self.stated_accumulation = loader.accumulation
        self.count_in(stride, self._scale)
        with engine.closing_on_error():
            is_divided = engine.has_shared_data and loader.is_divisible and not engine.view.is_finished
            self._rows: EpochRows = (
                LeasedRows(engine, loader) if is_divided else OwnRows(engine, loader, self.length.work)
            )
        self.stepper = self._rows

    # ---------------------------------------------------------------------------------------------------------- epochs

    def _iterate(self) -> Iterator[int]:
        last = self.length.numbers[-1]
        has_ended = False
        try:
            while self._await_batch(may_go_on=True):
                work = self._sweep * self.length.work - work_undone(self.engine)
                self._epoch = last if self._is_last_sweep else self.length.number_at(self.engine.record, max(0, work))
                self._has_batches = True
                self._move_schedulers()
                self.end_batches()
                yield self._epoch
                self.end_turn()
                self._num_epochs_run += 1
                if self._has_batches:
                    self._leave_epoch_early()
                    return
                if not self.is_over:
                    self._end_shared_code()
                    self.end_epoch()
                has_ended = self.is_over and self._epoch == last
            if self.holds_final and not has_ended:
                self._epoch = last
                with self.last_pass():
                    self._move_schedulers()
                    self.end_batches()
                    yield last
        finally:
            self.end_loop()

    def _end_shared_code(self) -> None:
        start = self._sweep * self.length.work - work_undone(self.engine)
        for call in self.engine.around_batches:
            call(start, start + self.length.work)

    def _leave_epoch_early(self) -> None:
        """Take a `break` out of the last epoch's batches for the end of this worker, and refuse any other."""
        self._end_open_pass()
        # A script's `max_steps` may lie just after the last epoch's start, where some workers' numbers are already.
        is_last = self._is_last_sweep or self._step_at(self._position) >= self._step_at(self.length.numbers[-1])
        if not (self.engine.has_called_finish or (is_last and self.passes.has_ever_stepped)):
            raise ScriptError(
                f"Epoch {self._epoch} ended before the end of the shared loader, so its other rows would be left out. "
                "Iterate over what learner.share has returned, without `break`, or use learner.steps."
            )
        self._break()

    @property
    def _last_sweep(self) -> int:
        return math.ceil((self.engine.record.budget.amount + work_undone(self.engine)) / self.length.work) - 1

    @property
    def _is_last_sweep(self) -> bool:
        return self._sweep >= self._last_sweep

    @property
    def _sweep_min(self) -> int:
        done = self.engine.view.work_done + work_undone(self.engine)
        return min(self._last_sweep, math.floor(done / self.length.work - LAG_MAX))

    def _await_batch(self, *, may_go_on: bool) -> bool:
        """Return whether this sweep, or with `may_go_on` a later one, has a batch. Leave the run if it is over."""
        rows = self._rows
        while self.needs_work():
            self._is_making_up &= self._is_last_sweep
            if self._sweep >= self._sweep_min and rows.has_batch(None if self._is_making_up else self._sweep):
                return True
            later: int | None = self._sweep_min
            if self._sweep >= self._sweep_min:
                if work := rows.drop_rest():
                    self.add_work(work)
                later = None if self._is_last_sweep else rows.later_sweep(self._sweep)
            if later is None and self.idle() and rows.is_read(self._last_sweep):  # only lost work is left
                later, self._is_making_up = self._last_sweep, True
                if later <= self._sweep:
                    continue
            if later is not None:
                if not may_go_on:
                    return False
                self._sweep = min(later, self._last_sweep)
        return False

    # --------------------------------------------------------------------------------------------------------- batches

    def batches(self) -> Iterator[Any]:
        """Yield one iteration of the shared loader."""
        if self.is_in_last_pass:
            self._move_schedulers()
            yield from islice(self._loader.original, 1)
            self.end_batches()
        elif self._has_batches:
            yield from self._train_batches()
        else:
            for batch in self._loader.original:
                yield batch
                if self.passes.has_stepped and not self.is_over:
                    raise ScriptError("The script trains on the shared loader twice in an epoch. Use more epochs.")

    def _train_batches(self) -> Iterator[Any]:
        if self._is_pass_open:  # the script has left an earlier iteration
            self._end_open_pass()
            self._has_batches = self._await_batch(may_go_on=False)
        else:
            self._end_shared_code()
        while self._has_batches:
            for batch in self._rows.batches():
                self._begin()
                yield batch
                self._end()
                if self.engine.view.budget_reached or self.engine.stop_requested or self._sweep < self._sweep_min:
                    break
            self._has_batches = self._await_batch(may_go_on=False)
        if self.holds_final:
            self.keep_final_weights()
        self.end_batches()

    def _begin(self) -> None:
        if self._credit >= self._pass_credit - ROUNDING:
            taken = self.numbers.take(self.passes.accumulation)
            self._taken, self._credit = self._taken if taken is None else taken, self._credit - self._pass_credit
        self._is_pass_open = True
        self._move_schedulers()

    def _end(self) -> None:
        self._is_pass_open = False
        work = self._rows.finish_batch()
        self._credit += work
        self.end_pass(self._taken, work)

    def _end_open_pass(self) -> None:
        if self._is_pass_open and self.passes.has_stepped:
            self._end()
        elif self._is_pass_open:  # the script has only looked at the batch
            self._is_pass_open, self._credit = False, self._credit + self._pass_credit

    # --------------------------------------------------------------------------------------------------------- numbers

    @property
    def step_number(self) -> int:
        total = (self.length.numbers.stop - self._origin) * self._steps_per_epoch
        if self.holds_final:
            return total
        return min(total - 1, self._step_at(self._position - self._origin) + self.passes.has_stepped)

    @property
    def _origin(self) -> int:
        """The number of the script's first epoch. A run that begins later than 1 resumes the script's checkpoint."""
        return int(self.length.numbers.start == 1)

    @property
    def _steps_per_epoch(self) -> int:
        return math.ceil(self._num_batches / self.passes.accumulation)

    @property
    def _position(self) -> float:
        """The present pass, in epochs since 0."""
        return self.length.numbers.start + self.length.position(self.engine.record, self._taken / self._scale)

    def _step_at(self, epochs: float) -> int:
        epoch, batch = divmod(math.floor(epochs * self._num_batches + ROUNDING), self._num_batches)
        return epoch * self._steps_per_epoch + batch // self.passes.accumulation

    def _move_schedulers(self) -> None:
        if not self.rates.called:
            self.begin_pass(None)
            return
        first = self.own_numbers.start
        position = self.length.numbers.stop - 1 / self._num_batches if self.is_over else self._position
        missed = self._epoch - first - self._num_epochs_run
        from_one = self._epoch if self._origin else None
        self.begin_pass(Place(self._step_at(position), self._step_at(first), position, missed, self.unit, from_one))
