"""The loop of `Learner.epochs`, with the batches of its shared loader."""

import math
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

import torch

from isles.proto.errors import ScriptError, UsageError
from isles.proto.run.strictness import CHECKS_0_15
from isles.workers.learner.checks.own_index import drawing_loop_refusal, own_index_refusal
from isles.workers.learner.loop.batch_reader import divide
from isles.workers.learner.loop.epoch_pace import EpochPace
from isles.workers.learner.loop.epoch_rows import Batch, DividedRows, OwnRows
from isles.workers.learner.loop.last_pass import unchanged, undone_steps
from isles.workers.learner.loop.length import ROUNDING, Length
from isles.workers.learner.loop.run_loop import RunLoop, describe_site
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.loop.shared_loader import Load, own_loads
from isles.workers.learner.rates.called_schedulers import Place
from isles.workers.learner.script import ScriptDriver

SLOTS: Final = "script_loop_batches"
"""Key of the run record's task setting with the batches that the first worker's loader had."""


class EpochLoop(RunLoop):
    """Yields the run's epochs, as `EpochPace` chooses them. The constructor joins the run."""

    def __init__(self, script: ScriptDriver, numbers: range, loader: ScriptLoader) -> None:
        engine = script.engine
        if not loader.is_sized:
            what = "A stream" if loader.is_stream else "The loader's sampler"
            raise UsageError(
                f"{what} has no known length, so learner.epochs cannot count it. Use learner.steps, or share "
                "`range(batches_in_an_epoch)` instead, and take the loader's next batch for each of its numbers. "
                "Then shuffle the loader with learner.data_seed, since isles cannot divide it."
            )
        if not len(loader.original):
            raise UsageError("The shared loader has no batch. Lower the batch size, or unset drop_last.")
        if len(lengths := {len(one.original) for one in loader.group}) > 1:
            raise UsageError(
                f"The shared loaders have {sorted(lengths)} batches, so they cannot be read in step. Share only the "
                "one whose length is an epoch's."
            )
        num_ranks = engine.data_world_size
        self._loader, examples = loader, loader.epoch_examples(num_ranks)
        self._num_batches = math.ceil(len(loader.original) / loader.num_dealt(num_ranks))
        describe_site(engine, loader)
        refusal = own_index_refusal(checks_rate=not script.rates.is_own)
        settings = {} if engine.options.private_data else {SLOTS: self._num_batches}
        super().__init__(script, Length("epochs", numbers, examples), settings, refusal)
        self._sweep, self._epoch, self._num_epochs_run = -1, numbers.start, 0
        self._batch, self._count = Batch(0, 0, engine.view.work_done, 0), 0
        """The present batch, and how many this worker has begun in the epoch."""
        self._pace, self._num_rollbacks = EpochPace(), len(engine.record.rollbacks)
        self._spare_pass = self._guards.enter_context(ExitStack())
        self._num_last_passes = 0
        """The batches that this worker has got after its own in the last epoch, on the final weights."""
        self._counts_steps = False
        """Whether the script reads `step_number` after its steps. It then needs one at which that is the total."""
        self._has_batches = self._is_pass_open = self._is_enumerated = self._stops_by_itself = False
        """The last two say that the script uses `Learner.enumerate`, and that it reads no further than `len`."""
        self.stated_accumulation = loader.accumulation
        self._guards.callback(self._show_length, 0)
        with engine.closing_on_error():
            readers = divide(engine, loader) if engine.has_shared_data and not engine.view.is_finished else {}
        if engine.has_shared_data:  # the run may count an epoch by another loader, or in the unit of an earlier release
            examples = self.length.work
        if readers:
            if self._watch is not None:
                self._watch.has_divided_epochs = engine.record.strictness >= CHECKS_0_15
            num_slots = int(engine.record.task_settings.get(SLOTS) or self._num_batches)
        else:
            self._num_batches = len(loader.original)
            num_parts = max(1, loader.num_replicas // num_ranks) if loader.reads_rows_once else 1  # of `examples`
            num_slots = self._num_batches * num_parts
        stride = max(1, round(examples / num_slots))  # not the batch size: all sites need one scale
        self.count_in(stride, scale := stride * num_slots / examples)
        self.numbers.epoch_work = self.length.work
        self._rows = (
            DividedRows(self, readers, num_slots, stride) if readers else OwnRows(self, examples, num_slots, scale)
        )

    # ---------------------------------------------------------------------------------------------------------- epochs

    def _iterate(self) -> Generator[int]:
        engine, last = self.engine, self.length.numbers[-1]
        has_ended = False
        while self._await_sweep():
            work, begun = self._sweep * self.length.work, engine.now()
            self._epoch = self._number_of(self._sweep)
            self._batch, self._count, self._has_batches = Batch(self._sweep, 0, work, 0), 0, True
            if self._is_last_sweep:  # which no worker skips, so that a longer run need not begin with it
                self.numbers.end_epochs(self._sweep + 1)
            self._begin_epoch(0)
            yield self._epoch
            self.end_turn()
            self._num_epochs_run += 1
            has_ended = self.is_over and self._epoch == last
            if self._has_batches and not self._end_unfinished_iteration():
                return
            self._pace.end(self._sweep, 0.0 if self.is_over else engine.now() - begun)
            if not self.is_over:
                self._end_shared_code()
                self.end_epoch()
                if not self._is_rolled_back:
                    self.numbers.end_epochs(self._sweep + 1)
        if self.holds_final and not has_ended:
            with self.last_pass():
                for epoch in self._remaining_epochs():
                    self._epoch = epoch
                    self._begin_epoch(int(self._stops_by_itself))
                    yield self._epoch
                    self._num_epochs_run += 1

    def _await_sweep(self) -> bool:
        """Go on to this worker's next sweep. Leave the run if it is over."""
        while self.needs_work():
            own = self._rows.next_sweep()
            if self._is_rolled_back:
                self._pace, self._num_rollbacks = EpochPace(), len(self.engine.record.rollbacks)
            sweep = self._pace.choose(self._last_sweep if own is None else own, self.numbers.epochs_ended)
            if own is not None or sweep < self._last_sweep:
                self._sweep = min(sweep, self._last_sweep)
                return True
            self.await_numbers()
        return False

    def _remaining_epochs(self) -> list[int]:
        """Return the epochs that the run has trained while this worker was in an earlier one, and the last."""
        trained = min(self._last_sweep, int((self.engine.view.work_done + 0.5) // self.length.work))
        sweeps = range(self._pace.choose(trained, self.numbers.epochs_ended), trained)
        return sorted({*map(self._number_of, sweeps), self.length.numbers[-1]})

    def _number_of(self, sweep: int) -> int:
        length = self.length
        return (
            length.numbers[-1]
            if sweep >= self._last_sweep
            else length.number_at(self.engine.record, sweep * length.work)
        )

    def _begin_epoch(self, shown_length: int) -> None:
        self._show_length(shown_length)
        for loader in self._loader.group:
            loader.num_last_batches = 0
        self.rates.begin_epoch(self._epoch)
        self._move_schedulers()
        self.end_batches()

    def _end_shared_code(self) -> None:
        for call in self.engine.around_batches:
            call(self._sweep * self.length.work, (self._sweep + 1) * self.length.work)

    def _end_unfinished_iteration(self) -> bool:
        """Return True if it has left no batch. Take a `break` in the last epoch for this worker's end, or refuse it."""
        self._end_open_pass()
        if self._count and (self.is_over or not self._has_batch()):
            self._stops_by_itself = True
            self._end_batches()
            return True
        is_last = self._epoch == self.length.numbers[-1]
        if not (self.engine.has_called_finish or (is_last and self.passes.has_ever_stepped)):
            raise ScriptError(
                f"Epoch {self._epoch} ended before the end of the shared loader, so its other rows would be left out. "
                "Iterate over what learner.share has returned, without `break`, or use learner.steps."
            )
        self._break()
        return False

    @property
    def _last_sweep(self) -> int:
        return math.ceil(self.engine.record.budget.amount / self.length.work) - 1

    @property
    def _is_last_sweep(self) -> bool:
        return self._sweep >= self._last_sweep

    @property
    def _is_rolled_back(self) -> bool:
        return self._num_rollbacks != len(self.engine.record.rollbacks)

    # --------------------------------------------------------------------------------------------------------- batches

    def batches(self, loader: ScriptLoader) -> Iterator[Load]:
        """Yield one iteration of a shared loader. Of several, the first that is asked for a batch begins its pass."""
        if self.is_in_last_pass:
            self._move_schedulers()
            for count, load in enumerate(own_loads(loader), 1):
                yield load
                if not self.needs_last_pass(count):
                    break
            if self._epoch == self.length.numbers[-1]:
                self.share_constraints()
            self._show_length(count)
            self.end_batches()
        elif self._has_batches:
            if not self._count:
                self._check_index()
                self._end_shared_code()
                self._rows.begin(self._sweep)
            ordinal = self._count - (self._is_pass_open and not self.passes.has_stepped)  # which it has only looked at
            while ordinal < self._count or self._next_pass():
                yield partial(self._load, loader, ordinal)
                ordinal += 1
        else:
            loader.shown_length = 0
            for load in own_loads(loader):
                yield load
                if self.passes.has_stepped and not self.is_over:
                    raise ScriptError(
                        "The script trains on shared loaders twice in an epoch. Use more epochs, zip the loaders, or "
                        "join their rows in a ConcatDataset."
                    )

    def _check_index(self) -> None:
        is_due = not self._num_epochs_run and self._watch is not None and self._watch.has_divided_epochs
        if is_due and (refusal := drawing_loop_refusal()):
            raise ScriptError(refusal)

    def _load(self, loader: ScriptLoader, ordinal: int) -> Any:
        if self._num_last_passes:
            return next(own_loads(loader))()
        try:
            return self._rows.load(loader, ordinal)
        except Exception:
            if self._is_pass_open:  # the script may pass over this batch
                self._is_pass_open = False
                self._spare_pass.close()
                if not self._batch.is_spare:
                    self.add_work(self._batch.work)
            raise

    def _next_pass(self) -> bool:
        """End the present pass, and begin the next if this worker has another batch in the epoch."""
        self._end_open_pass()
        if not self._has_batches:
            return False
        if not self._await_batch():
            if self._count and self._is_last_sweep and self._needs_further_batch():
                self.begin_last_pass()
                self._count, self._num_last_passes = self._count + 1, self._num_last_passes + 1
                return True
            self._end_batches()
            return False
        before, self._batch, passes = self._batch, self._rows.take(self._count), self.passes
        self._count, self._is_pass_open = self._count + 1, True
        if self._batch.is_spare:
            self._begin_spare_pass()
        for loader in self._loader.group:
            loader.num_last_batches += self._batch.position == self._num_batches - 1
        if self._is_enumerated:
            passes.is_cut |= self._batch.position not in (0, (before.position + 1) % self._num_batches)
        elif passes.accumulation > 1 and not (passes.knows_accumulation and self._count % passes.accumulation == 0):
            is_last = not self._has_batch()  # so that `i + 1 == len(loader)` steps on the gradients that are left
            passes.is_cut |= is_last
            self._show_length(self._count * is_last)
        if self.rates.timm:
            self.rates.move_timm(self.step_number, is_of_earlier_epoch=self._batch.sweep < self._sweep)
        self._move_schedulers()
        return True

    def _needs_further_batch(self) -> bool:
        is_counting = self.holds_final and self.engine.session.call("counter", any, lambda: self._counts_steps)
        return self.needs_last_pass(self._num_last_passes, is_wanted=is_counting)

    def _begin_spare_pass(self) -> None:
        """Let the script train on a batch that another worker has, and undo that."""
        options, passes = self.engine.options, self.passes
        passes.is_cut = True
        self._spare_pass.callback(self.engine.forget_undone_steps)
        self._spare_pass.enter_context(
            unchanged(options.model, options.optimizers, are_steps_hidden=passes.are_steps_hidden)
        )

    def _end_spare_pass(self) -> None:
        """Count no step, since the length of a round and the weight of a delta go by the real ones."""
        self._spare_pass.close()
        if self.passes.end():
            self.rates.end_step()
        self.engine.poll()
        self.engine.exit_if_signalled()

    def _has_batch(self) -> bool:
        self._rows.sweep_max = math.inf if self._is_last_sweep else self._sweep
        return not self._is_rolled_back and self._rows.has_batch(self._count)

    def _await_batch(self) -> bool:
        """Return whether this epoch has another batch. Only the last one waits, for lost work or the final weights."""
        while not self._count or self.needs_work():
            if self._has_batch():
                self._show_length(0)
                return True
            if self._is_rolled_back or not (self._is_last_sweep and self._count):
                break
            self._drop_rest()
            self.await_numbers()
        return False

    def _drop_rest(self) -> None:
        if not (self.is_over or self._is_rolled_back) and (work := self._rows.drop_rest()):
            self.add_work(work)

    def _end_batches(self) -> None:
        self._has_batches = False
        self._rows.finish()
        self._drop_rest()
        self.passes.is_cut |= self.passes.num_unstepped > 0
        self._show_length(self._count)
        if self._num_last_passes:
            self.share_constraints()
            self._frozen.close()
        if self.holds_final:  # the script may take another step, for leftover gradients
            self._guards.enter_context(undone_steps(self.engine.options.optimizers))
        self.end_batches()

    def _end_open_pass(self) -> None:
        if self._is_pass_open:
            self._is_pass_open = False
            if self._batch.is_spare:
                self._end_spare_pass()
            else:
                self.end_pass(round(self._batch.done), self._batch.work)

    def _show_length(self, length: int) -> None:
        for loader in self._loader.group:
            loader.shown_length, loader.is_in_pass = length, self._is_pass_open

    def index_in_epoch(self, own: int) -> int:
        """See `Learner.enumerate`. `own` is the index that Python's would give."""
        if not (self._is_pass_open and torch.is_grad_enabled()):
            return own
        self._is_enumerated = True
        self._show_length(0)
        return self._batch.position

    # --------------------------------------------------------------------------------------------------------- numbers

    @property
    def step_number(self) -> int:
        total = (self.length.numbers.stop - self._origin) * self._steps_per_epoch
        if self.holds_final:
            return total - bool(self._num_last_passes and self._has_batches and not self.passes.has_stepped)
        self._counts_steps |= self._is_pass_open and self.passes.has_stepped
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
        return self.length.numbers.start + self.length.position(self.engine.record, self._batch.done)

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
        batch = None if self._is_enumerated else (self._count - 1, self._batch.position, len(self._loader.original))
        step, first_step = self._step_at(position), self._step_at(first)
        self.begin_pass(Place(step, first_step, position, missed, self.unit, from_one, batch))
