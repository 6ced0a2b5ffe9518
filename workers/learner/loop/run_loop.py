"""The base of the loops of `Learner`: join, count each pass, set the rates, and end on the final weights.

Everything is collective, except the properties.
"""

import atexit
import os
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final

from isles.proto.errors import ScriptError, UnreachableError, UsageError
from isles.proto.run.record import Scalar
from isles.proto.run.strictness import CHECKS_0_16
from isles.workers.learner.budget import BudgetDriver
from isles.workers.learner.checks.counted_rate import counted_rate_refusal
from isles.workers.learner.checks.rate_watch import RateWatch
from isles.workers.learner.checks.schedulers import timm_refusal
from isles.workers.learner.checks.step_counter import step_counter_faults
from isles.workers.learner.checks.stored_length import stored_length_faults
from isles.workers.learner.checks.user_code import find_fault
from isles.workers.learner.data.leased_stream import LeasedStream
from isles.workers.learner.engine import Engine
from isles.workers.learner.loop.abandonment import is_unwinding, raise_in_caller, watch_caller
from isles.workers.learner.loop.constraint_watch import ConstraintWatch
from isles.workers.learner.loop.last_pass import unchanged
from isles.workers.learner.loop.length import Length
from isles.workers.learner.loop.passes import Passes
from isles.workers.learner.loop.restored_weights import RestoredWeights
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.loop.script_saves import guard_saves
from isles.workers.learner.loop.step_numbers import BLOCK_MIN, RUN_SHARE_MAX, StepNumbers
from isles.workers.learner.rates.called_schedulers import Place
from isles.workers.learner.script import ScriptDriver

UNSTEPPED_PASSES_MAX: Final = 10_000
"""Passes in a row without an optimizer step, after which the loop is taken to step another optimizer."""
RESUME_REMEDY: Final = "Other workers, or another start of this script, can finish the run."
UNCONSTRAINED_BREAK: Final = (
    "The script writes to its parameters after each step, but has left its loop before the last pass, so the merged "
    "model may not obey that constraint. Apply it once more after the loop, and save the model there."
)


class RunLoop(ABC):
    """The base of the loops in a run. The constructor joins the run.

    Args:
        script: The driver of a worker that has not started.
        length: The script's range.
        settings: Further task settings of a new run.
        refusal: Why this script may not start a run.
    """

    def __init__(self, script: ScriptDriver, length: Length, settings: Mapping[str, Scalar], refusal: str = "") -> None:
        engine, options = script.engine, script.engine.options
        self.engine, self.own_numbers = engine, length.numbers
        self.is_over = self.holds_final = self.is_in_last_pass = False
        self.metrics: dict[str, Any] = {}
        """From `Learner.report`, for the next step."""
        self.stepper: Engine | LeasedStream = engine
        """A stream adds its cursors to each step."""
        self.numbers: StepNumbers
        self.passes, self.stated_accumulation = Passes(()), 0
        self.rates = script.rates
        self._script, self._pid = script, os.getpid()
        self._budget = BudgetDriver(engine, before_flush=self._report_constraints)
        self._constraints = ConstraintWatch(())
        self._num_looks_judged, self._has_seen_constraints, self._has_shared_constraints = 0, False, False
        self._frozen, self._has_begun_last_pass = ExitStack(), False
        """The first undoes the training of a last pass."""
        self._unreported = 0
        """The work since the last step."""
        self._has_unreported = self._has_begun = False
        self._progress: tuple[object, float] = None, 0.0
        """The highest of the passes' numbers as a progress, and the `unit` in which it holds."""
        self._guards = ExitStack()
        """Gives the schedulers, the optimizers and the loaders back to the script when the loop ends."""
        refusal = refusal or (counted_rate_refusal() if self.rates.is_hand_set else "")
        newest_refusal = _newest_refusal(script, length)
        refusal = refusal or newest_refusal
        task_settings = {**options.unsized_run.task_settings, **settings}
        new_run = replace(options.unsized_run, task_settings=task_settings, refusal=refusal)
        options.new_run = length.for_new_run(new_run, None if options.new_run is None else options.new_run.budget)
        script.start(has_passes=True)
        with engine.closing_on_error():
            self.length = length.in_run(engine.record)
            if newest_refusal and engine.record.strictness >= CHECKS_0_16:
                raise ScriptError(newest_refusal)
            is_hand_set = self.rates.is_hand_set
            self._watch = RateWatch(options.optimizers[0], script.schedulers.has_plateau) if is_hand_set else None
            self._restored = RestoredWeights(engine)
            self._saves = guard_saves(engine, self._restored)
        engine.resources.callback(self._close)

    def count_in(self, stride: int, scale: float = 1.0) -> None:
        """Set the unit of the passes' numbers. See `StepNumbers`."""
        self.numbers = StepNumbers(self.engine, stride, scale, self.rates.share, self._compare_rates)

    @property
    def progress(self) -> float:
        """See `Learner.progress`. It jumps with the numbers, so that a rate that follows it passes `RateWatch`."""
        unit, progress = self._progress
        return self.engine.view.progress if self.is_over or unit is None else progress

    # ------------------------------------------------------------------------------------------------------- iteration

    def __len__(self) -> int:
        return len(self.own_numbers)

    def __iter__(self) -> Iterator[int]:
        if self._has_begun:
            raise UsageError(f"learner.{self.length.kind} can be iterated only once. Put all training into one loop.")
        self._has_begun = True
        atexit.register(self.engine.close)
        self.passes = Passes(self.engine.options.optimizers, self.stated_accumulation)
        self._guards.callback(self.passes.close)
        self._constraints = ConstraintWatch(self.engine.options.optimizers)
        self._guards.callback(self._constraints.close)
        self.rates.begin_passes(self._guards, self.own_numbers.start if self.length.kind == "epochs" else None)
        return self._guarded()

    def _guarded(self) -> Iterator[int]:
        numbers = self._iterate()
        watch_caller()
        try:
            for number in numbers:  # `yield from` would close it before this can tell why
                self.engine.loop_number = number
                yield number
            self.share_constraints()
        except GeneratorExit:
            if os.getpid() != self._pid:
                raise
            if is_unwinding():
                self.engine.close()
                raise
            try:
                with self.engine.closing_on_error():
                    if not self.is_over:
                        self._break()
                    self.share_constraints()
            except BaseException as error:  # noqa: BLE001 - Python would ignore it here
                raise_in_caller(error)
            raise
        except BaseException:
            self.engine.close()
            raise
        finally:
            numbers.close()
            self._end_loop()

    @abstractmethod
    def _iterate(self) -> Generator[int]:
        """Yield the script's numbers."""

    @abstractmethod
    def _end_open_pass(self) -> None:
        """Count the pass that the script has left with `break`, if it has taken its optimizer step."""

    @property
    @abstractmethod
    def step_number(self) -> int:
        """See `Learner.step_number`."""

    # ---------------------------------------------------------------------------------------------------------- passes

    def begin_pass(self, place: Place | None) -> None:
        """Set the rates of the next pass. Without schedulers that the script calls, it needs no `place`."""
        self.end_turn()
        self.passes.begin()
        self.rates.begin_pass(place)
        unit, before = self._progress
        progress = self.engine.record.schedule_position(self.numbers.progress)
        self._progress = self.unit, max(progress, before if unit == self.unit else 0.0)
        if not self.is_over:
            self._constraints.begin_pass(self.numbers.progress)

    @property
    def unit(self) -> object:
        """See `Place.unit`."""
        record = self.engine.record
        return self.passes.accumulation, record.budget.amount, len(record.rollbacks)

    def end_pass(self, number: int, work: int) -> None:
        """Count a pass with the work of all ranks, and synchronise if it has ended an optimizer step."""
        engine = self.engine
        self.add_work(work)
        if has_stepped := self.passes.end():
            self._constraints.end_step()
            self.rates.end_step()
            if self._watch is not None and not self.rates.is_cooling:
                self._watch.end_step(number)
        elif self.passes.num_unstepped >= UNSTEPPED_PASSES_MAX:
            raise _no_step_error()
        if has_stepped or self.passes.is_overdue:
            self.report_work()
        else:
            engine.poll()
            engine.exit_if_signalled()

    def add_work(self, work: int) -> None:
        self._unreported += work
        self._has_unreported = True

    def report_work(self) -> None:
        """Take a step of the learner with the work since the last one, if there is any."""
        if not self._has_unreported:
            return
        work, metrics = self._unreported, self.metrics
        self._unreported, self._has_unreported, self.metrics = 0, False, {}
        try:
            self.stepper.step(0 if self.engine.data_rank else work, metrics=metrics or None)
        finally:
            self.passes.has_stepped = False

    def end_batches(self) -> None:
        """Begin code that every worker runs, such as that between two epochs."""
        for scheduler in self.rates.called:
            scheduler.end_batches()
        if self._watch is not None:
            self._watch.end_epoch()
        if self._saves is not None:
            self._saves.begin()

    def end_epoch(self) -> None:
        """End the code of an epoch, after which others follow."""
        for scheduler in self.rates.called:
            scheduler.end_epoch()
        self._script.schedulers.after_epoch()

    def end_turn(self) -> None:
        """Let the other workers save. After the run's end, the turn lasts until the learner closes."""
        if self._saves is not None and not self.is_over:
            self._saves.end()

    def _compare_rates(self, own: float | None, peer: float) -> None:
        if not self.rates.adopt(own, peer) and self._watch is not None and own is not None:
            self._watch.compare(own, peer, self.engine.view.work_done / self.engine.record.budget.amount)

    # --------------------------------------------------------------------------------------------------------- the end

    def needs_work(self) -> bool:
        """Return whether the run needs another pass. If not, leave it, with the final weights unless it was stopped."""
        engine = self.engine
        if self.is_over:
            return False
        if self._budget.needs_step():
            return True
        self._leave()
        if not (self.holds_final or engine.stop_requested):
            raise UnreachableError(
                f"Worker {engine.view.name} did not receive the run's final weights, so its loop cannot end. Check "
                "that the broker and the outer run, and start the script again."
            )
        return False

    def idle(self) -> bool:
        """Submit the work and wait a moment, while the others have all that is left. Return whether some is lost."""
        engine = self.engine
        self.report_work()
        is_stalled = self._budget.idle()
        if (workload := engine.view.workload) is None or engine.view.budget_reached:
            return False
        return is_stalled or not (workload.num_training or workload.tokens_own or workload.tokens_peers)

    def await_numbers(self) -> None:
        """Wait a moment for a number to become free, and have those of lost work given out again."""
        if self.idle() and self.engine.view.is_connected:
            self.numbers.go_back()

    @contextmanager
    def last_pass(self) -> Iterator[None]:
        """Keep the final weights in the model for a block, apart from what the script's constraints do to them."""
        self.is_in_last_pass = True
        with self._frozen:
            self.begin_last_pass()
            yield

    def begin_last_pass(self) -> None:
        """Undo the training from now on, until the loop ends."""
        if not self._has_begun_last_pass:
            self._has_begun_last_pass, self.passes.has_stepped = True, False
            self._freeze()

    def _freeze(self) -> None:
        options, are_steps_hidden = self.engine.options, self.passes.are_steps_hidden
        self._frozen.enter_context(unchanged(options.model, options.optimizers, are_steps_hidden=are_steps_hidden))

    @property
    def has_constraints(self) -> bool:
        """Whether the model holds the final weights, and the script's constraints have yet to be applied to them."""
        is_known = self._has_seen_constraints or self.engine.view.has_constraints
        return self.holds_final and is_known and not self._has_shared_constraints

    def needs_last_pass(self, num_done: int, *, is_wanted: bool = False) -> bool:
        """Return whether the constraints, or else the caller, need another last pass to reach an optimizer step."""
        has_stepped = num_done and self.passes.has_stepped
        return (self.has_constraints or is_wanted) and not has_stepped and num_done < self.passes.accumulation

    def share_constraints(self) -> None:
        """Make the result of one worker's last pass the model of the run and of all workers, if it has constraints."""
        if not self.has_constraints:
            return
        self._has_shared_constraints = True
        self._frozen.close()
        with self._restored.kept() as is_restored:
            has_run = self._has_begun_last_pass and not is_restored
            is_sure = has_run and self._has_seen_constraints and self.passes.has_stepped
            self.engine.session.share_constraints(is_sure=is_sure, may_offer=has_run)
        if self.is_in_last_pass:  # the script may take another step, for leftover gradients
            self._freeze()

    def _report_constraints(self) -> None:
        """Tell the broker of constraints before the model can become final, so that every worker hears of them."""
        watch, session = self._constraints, self.engine.session
        if not self._has_seen_constraints and watch.num_looks > self._num_looks_judged:
            self._num_looks_judged = watch.num_looks
            self._has_seen_constraints = session.call("constraints", any, lambda: watch.has_seen)
            if self._has_seen_constraints:
                session.report_constraints()

    def _break(self) -> None:
        with self.engine.closing_on_error():
            self._end_open_pass()
            self.report_work()
            is_ending = self.engine.view.budget_reached or self.engine.stop_requested or self.engine.has_called_finish
            self._leave(is_early=not is_ending)
            self.share_constraints()

    def _leave_early(self) -> bool:
        """Leave after a `break`, with the same weights as the others if they break too. Return whether the run is over.

        A limit on the run's steps stops each of them within the numbers that it has. The run stays open, since a limit
        on the time looks the same.
        """
        engine, view, budget = self.engine, self.engine.view, self.engine.record.budget.amount
        num_peers = view.num_peers
        in_blocks = 2 * BLOCK_MIN * (1 + num_peers) * self.passes.accumulation * self.numbers.stride
        reached = max(view.work_done, self.numbers.progress * budget)
        engine.session.expect_peers(reached + in_blocks + RUN_SHARE_MAX * budget)
        if engine.load_final_weights():
            return True
        if not (engine.view.is_at_rest and num_peers):
            text = (
                f"The script has left its loop, which ends only worker {view.name}. The others go on with the run. For "
                "early stopping, call learner.finish() before `break`."
            )
            engine.local.warn("loop.left", text)
            self._budget.warn_not_final(RESUME_REMEDY)
        if engine.view.is_at_rest and self._has_seen_constraints:
            engine.local.warn("weights.unconstrained", UNCONSTRAINED_BREAK)
        return False

    def _leave(self, *, is_early: bool = False) -> None:
        self._report_constraints()
        self.is_over = True
        self.holds_final = self._leave_early() if is_early else self._budget.leave(RESUME_REMEDY)
        if self.engine.view.num_steps and not self.passes.has_ever_stepped and self.passes.is_overdue:
            raise _no_step_error()
        if self._saves is not None:
            self._saves.begin()

    def _end_loop(self) -> None:
        self.is_in_last_pass = False
        self._frozen.close()
        self._guards.close()

    def _close(self) -> None:
        self.is_over = True
        self._end_loop()
        atexit.unregister(self.engine.close)


def describe_site(engine: Engine, loader: ScriptLoader) -> None:
    """Give private data the size of the shared loader, unless the script has stated one. Call it before the join."""
    options, hello, num_ranks = engine.options, engine.options.hello, engine.data_world_size
    if options.private_data and loader.is_sized:
        options.hello = hello.changed(
            num_examples=hello.num_examples or loader.epoch_examples(num_ranks),
            is_size_inferred=hello.is_size_inferred or not hello.num_examples,
            batch_size=hello.batch_size or loader.batch_size * num_ranks,
            tokens_per_epoch=loader.epoch_examples(num_ranks),
        )


def _newest_refusal(script: ScriptDriver, length: Length) -> str:
    """Return why the script may neither start a run nor join one of this release, or an empty string."""
    refusal = find_fault(step_counter_faults)
    if length.kind == "epochs":
        is_divided = not script.engine.options.private_data  # otherwise a site reads all of its batches
        refusal = refusal or (find_fault(stored_length_faults) if is_divided else "") or timm_refusal(script.rates)
    return refusal


def _no_step_error() -> ScriptError:
    return ScriptError("The loop does not step the optimizer that Learner was given. Pass the one that trains.")
