"""The loop of `Learner.epochs` without a shared loader: each epoch goes to one worker, which syncs after each step.

The last step of the last epoch waits for the run's final weights, so that epoch both trains and saves them. If that
fails, as after a fault or an early end, the last epoch is run once more, and changes nothing.
"""

from collections.abc import Generator
from contextlib import ExitStack
from functools import partial
from typing import Final

import torch

from isles.proto.errors import ScriptError
from isles.workers.learner.checks.epoch_changes import USE_SHARE, EpochChanges, changing_line_refusal
from isles.workers.learner.checks.overflow_watch import ORDINARY_SKIPS
from isles.workers.learner.environment import expected_workers
from isles.workers.learner.loop.epoch_meter import EpochMeter
from isles.workers.learner.loop.epoch_numbers import EpochNumbers
from isles.workers.learner.loop.length import EPOCH_WORK, Length
from isles.workers.learner.loop.run_loop import RunLoop
from isles.workers.learner.loop.training_loader import TrainingLoader
from isles.workers.learner.optimizers.adapter import Subscriber, add_cleanup, has_hooks, nested_optimizers
from isles.workers.learner.optimizers.replays import has_changed, is_capturing, sample_state
from isles.workers.learner.rates.called_schedulers import Place
from isles.workers.learner.rates.epoch_scheduler import EpochScheduler
from isles.workers.learner.script import ScriptDriver
from isles.workers.learner.session.trial import is_trial

EPOCHS_PER_WORKER_MIN: Final = 3
"""With this many, equal workers idle for at most a quarter of the run, while the last epochs end."""
PRIVATE: Final = f"With private data, every site must train in every epoch. Please {USE_SHARE}."
HIDDEN: Final = f"isles sees no call of `step` on the optimizer that Learner was given. Pass that one, or {USE_SHARE}."


class WholeEpochLoop(RunLoop):
    """Yields this worker's epochs. The constructor joins the run."""

    def __init__(self, script: ScriptDriver, numbers: range) -> None:
        engine, options = script.engine, script.engine.options
        if not any(map(has_hooks, nested_optimizers(options.optimizers))):
            raise ScriptError(HIDDEN)
        if refusal := PRIVATE if options.private_data else changing_line_refusal():
            raise ScriptError(refusal)
        script.rates.make_called = EpochScheduler
        refusal = _few_epochs(numbers, expected_workers())
        super().__init__(script, Length("epochs", numbers, EPOCH_WORK, is_whole=True), {}, refusal)
        self._epochs = EpochNumbers(engine, self.rates.share, self._compare_rates)
        self._meter = EpochMeter(EPOCH_WORK)
        self._changes = EpochChanges(options.model, options.optimizers)
        self._loader = TrainingLoader(self._guards)
        self._epoch, self._is_last = numbers.start, False
        self._num_begun = self._num_stepless = 0
        self._stepped: set[int] = set()
        """The optimizers that have stepped since the last sync."""
        self._closing: int | None = None
        """The optimizer whose step ends a step of the script."""
        self._frozen = self._guards.enter_context(ExitStack())
        with engine.closing_on_error():
            if not engine.has_shared_data:
                raise ScriptError(PRIVATE)
            if script.schedulers.has_plateau():
                raise ScriptError(f"A scheduler that follows validations needs all on each worker. Please {USE_SHARE}.")

    @property
    def step_number(self) -> int:
        origin = int(self.length.numbers.start == 1)
        if self.holds_final and not self.is_in_last_pass:
            return (self.length.numbers.stop - origin) * self._epoch_steps
        return (self._epoch - origin) * self._epoch_steps + self._meter.num_steps

    @property
    def progress(self) -> float:
        if self.is_over:
            return self.engine.view.progress
        share = min(1.0, self._meter.num_steps / (self._meter.expected or self._meter.num_steps + 1))
        return (self._epoch - self.length.numbers.start + share) / len(self.length.numbers)

    @property
    def _epoch_steps(self) -> int:
        """The length of the earlier epochs. If none has ended, and no loader tells it, that of this one so far."""
        return self._epochs.epoch_steps or self._meter.expected or self._meter.num_steps

    # ---------------------------------------------------------------------------------------------------------- epochs

    def _iterate(self) -> Generator[int]:
        engine, last = self.engine, self.length.numbers[-1]
        has_had_last = has_ended = False
        self._follow_steps()
        while self._needs_epoch():
            if (taken := self._epochs.take()) is None or engine.stop_requested:
                self._idle()
                continue
            if not (self._num_begun or self._epochs.epoch_steps) and (
                refusal := _few_epochs(self.length.numbers, 1 + engine.view.num_peers)
            ):
                raise ScriptError(refusal)
            self._is_last = taken == self._epochs.end - 1
            self._begin(last if self._is_last else self.length.number_at(engine.record, taken * EPOCH_WORK))
            may_hide_steps = self._num_stepless or not self.passes.has_ever_stepped
            before = sample_state(engine.options.optimizers) if may_hide_steps else None
            yield self._epoch
            has_had_last |= self._is_last
            has_ended = self.is_over and self._epoch == last
            if not self.is_over:
                self._end(before)
        self._frozen.close()
        has_other_last = self._num_begun and self._epochs.is_exhausted and not (has_had_last or self._is_cut_short)
        if self.holds_final and not (has_ended or has_other_last):
            self._begin(last)
            with self.last_pass():
                yield last

    def _needs_epoch(self) -> bool:
        """Extend `needs_work`: before the worker leaves, find out whether another one has the last epoch."""
        if not self.is_over and self.engine.view.budget_reached:
            self._epochs.look_ahead()
        return self.needs_work()

    @property
    def _is_cut_short(self) -> bool:
        return bool(self.engine.record.budget_cuts) or self.engine.view.merged_progress < 1

    def _idle(self) -> None:
        if self._meter.owed > 0:
            self.add_work(self._meter.owed)
            self._meter.owed = 0
        if self.idle() and self.engine.view.is_connected:
            self._epochs.go_back()

    def _begin(self, epoch: int) -> None:
        self._epoch, self._loader.position = epoch, (0, 0)
        self._num_begun += 1
        self._meter.begin(self._epochs.epoch_steps)
        self.rates.begin_epoch(epoch)
        self.rates.move_timm(self.step_number)
        self._set_rates()

    def _end(self, before: list[torch.Tensor] | None) -> None:
        """End an epoch. `before` has samples from its start, if its steps may be hidden."""
        engine, num_steps = self.engine, self._meter.num_steps
        self._num_stepless = 0 if num_steps else self._num_stepless + 1
        is_hidden = before is not None and not (num_steps or self._stepped)
        if self._num_stepless > ORDINARY_SKIPS or (is_hidden and has_changed(before or [], engine.options.optimizers)):
            raise ScriptError(HIDDEN)
        self._epochs.epoch_steps = max(self._epochs.epoch_steps, num_steps)
        self._meter.end()
        self.end_turn()
        self.end_epoch()
        if not self._is_last:
            checks_rate = self.rates.is_hand_set and not (self.rates.is_cooling or self.rates.timm)
            self._changes.end_epoch(self._epoch, checks_rate=checks_rate)
        start = (self._epoch - self.length.numbers.start) * EPOCH_WORK
        for call in engine.around_batches:
            call(start, start + EPOCH_WORK)
        engine.poll()
        engine.exit_if_signalled()

    def _end_open_pass(self) -> None:
        """Do nothing, since each step was counted at once."""

    # ----------------------------------------------------------------------------------------------------------- steps

    def _follow_steps(self) -> None:
        optimizers = self.engine.options.optimizers
        self._guards.enter_context(Subscriber(before=self._before_step).follow(nested_optimizers(optimizers)))
        for index, optimizer in enumerate(optimizers):
            after = partial(torch.compiler.disable(self._after_step), index)  # type: ignore[no-untyped-call]
            self._guards.enter_context(Subscriber(replayed=after).follow([optimizer]))
            self._guards.callback(add_cleanup(optimizer, after))  # a hook would see the settings that isles overrides

    def _before_step(self, _: object) -> None:
        if self.rates.is_cooling and not (torch.compiler.is_compiling() or is_capturing()):
            self._set_rates()  # the script may have set its own since

    def _after_step(self, index: int) -> None:
        has_stepped, self.passes.has_stepped = self.passes.has_stepped, False
        if not has_stepped or is_capturing():
            return
        if index in self._stepped or (self._closing is None and len(self._stepped) + 1 == len(self.rates.optimizers)):
            self._closing = index
        self._stepped.add(index)
        if index == self._closing:
            self._stepped.clear()
            self.rates.move_timm(self.step_number)  # which the script's next call is compared with
            self._count_step()
            self._set_rates()

    def _count_step(self) -> None:
        engine, meter = self.engine, self._meter
        work = meter.step(*engine.broadcast(self._loader.position))
        if is_trial() and not meter.expected:
            raise ScriptError("Without a DataLoader, a trial cannot tell the length of an epoch. Use learner.steps.")
        if not self.is_over:
            self._changes.end_step()
            self.passes.has_stepped = True
            self.end_pass(self.step_number, work)
            is_last_step = meter.num_steps == meter.expected
            if is_last_step and not self._is_last and self._epochs.epoch_steps:
                self._epochs.ask()  # the answer arrives while the script validates
            while self._needs_epoch() and self._is_last and is_last_step and not self.idle():
                pass
            if self.holds_final:
                self._frozen.enter_context(self.last_pass())
        if self.is_over and self._is_cut_short:
            self._loader.end()

    def _set_rates(self) -> None:
        missed = self._epoch - self.own_numbers.start
        first = missed * self._epoch_steps
        self.rates.begin_pass(Place(first + self._meter.num_steps, first, epochs_missed=missed, unit=self._num_begun))


def _few_epochs(numbers: range, num_workers: int) -> str:
    """Return why these workers may not begin a run, or an empty string."""
    if num_workers == 1 or len(numbers) >= EPOCHS_PER_WORKER_MIN * num_workers:
        return ""
    return (
        f"Each epoch goes to one worker, and {len(numbers)} epochs are too few to keep {num_workers} workers busy. "
        f"That needs {EPOCHS_PER_WORKER_MIN * num_workers}. Start fewer workers, or {USE_SHARE}."
    )
