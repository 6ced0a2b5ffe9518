"""The base of both loops of `Learner`: join, count each pass, set the rates, and end on the final weights.

Everything is collective, except `close` and the properties.
"""

# ruff: noqa: SLF001 - these loops are a part of Learner

from __future__ import annotations

import atexit
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from typing import Any, Final, Protocol

from isles.proto.errors import ScriptError, UnreachableError, UsageError
from isles.proto.run.record import Scalar
from isles.workers.integrations.loops.abandonment import is_unwinding
from isles.workers.integrations.loops.called_schedulers import CalledScheduler, Place
from isles.workers.integrations.loops.last_pass import unchanged, undone_steps
from isles.workers.integrations.loops.length import Length
from isles.workers.integrations.loops.passes import Passes
from isles.workers.integrations.loops.rate_watch import RateWatch, rate_share
from isles.workers.integrations.loops.save_turns import SaveTurns
from isles.workers.integrations.loops.script_loader import ScriptLoader
from isles.workers.integrations.loops.step_numbers import StepNumbers
from isles.workers.integrations.run_end import is_over, leave_run, wait_at_budget
from isles.workers.learner import Learner
from isles.workers.learner.leases import PeerStallWatch
from isles.workers.learner.loop.run_schedule import RunSchedule
from isles.workers.learner.loop.schedulers import cool_rates, restore_rates
from isles.workers.learner.session.last_work import FLUSH_SECONDS

UNSTEPPED_PASSES_MAX: Final = 10_000
"""Passes in a row without an optimizer step, after which the loop is taken to step another optimizer."""


class Stepper(Protocol):
    """The learner, or a reader of leased data that adds its cursors."""

    def step(self, tokens: int, *, metrics: Mapping[str, Any] | None = None) -> None: ...


class RunLoop(ABC):
    """The base of both loops. The constructor joins the run.

    Args:
        learner: A learner that has not started.
        length: The script's range.
        settings: Further task settings of a new run.
    """

    def __init__(self, learner: Learner, length: Length, settings: Mapping[str, Scalar]) -> None:
        options, schedule = learner._options, learner._schedule
        learner._check_not_started(f"learner.{length.kind} joins the run itself, so remove `with` or `start()`.")
        if options.privacy is not None:
            raise UsageError(f"learner.{length.kind} does not support privacy=. Call learner.step in your own loop.")
        self.learner, self.own_numbers = learner, length.numbers
        self.is_stepping = self.is_over = self.holds_final = self.is_in_last_pass = False
        self.metrics: dict[str, Any] = {}
        """From `Learner.report`, for the next step."""
        self.stepper: Stepper = learner
        self.numbers: StepNumbers
        self._schedulers = [CalledScheduler(one) for one in schedule.take_uncounted()]
        self._unreported = 0
        """The work since the last step."""
        self._has_unreported = self._has_begun = False
        self._cooldown: RunSchedule | None = None
        self._turns: SaveTurns | None = None
        self._stall, self._pid = PeerStallWatch(learner), os.getpid()
        self.passes, self.stated_accumulation = Passes(()), 0
        self._guards = ExitStack()
        self._peer_share: float | None = None
        given, new_run = None if options.new_run is None else options.new_run.budget, learner._new_run()
        assert new_run is not None
        new_run = replace(new_run, task_settings={**new_run.task_settings, **settings})
        options.new_run = length.for_new_run(new_run, given)
        learner._calls_step = False
        learner.start()
        try:
            self.length = length.in_run(learner.record)
            self._watch_script()
        except BaseException:
            learner.close()
            raise

    def _watch_script(self) -> None:
        learner, options, schedule = self.learner, self.learner._options, self.learner._schedule
        self._rates: RateWatch | None = None
        if schedule.is_hand_set:
            is_joining, may_differ = learner._work_done > 0, schedule.has_plateau
            self._rates = RateWatch(options.optimizers[0], is_joining=is_joining, may_differ=may_differ)
        if learner._local.is_started:
            self._turns = SaveTurns(options.model, learner._running.store)

    def count_in(self, stride: int, scale: float = 1.0) -> None:
        """Set the unit of the passes' numbers. See `StepNumbers`."""
        self.numbers = StepNumbers(self.learner, stride, scale, self._rate_share, self._compare_rates)

    # ------------------------------------------------------------------------------------------------------- iteration

    def __len__(self) -> int:
        return len(self.own_numbers)

    def __iter__(self) -> Iterator[int]:
        if self._has_begun:
            raise UsageError(f"learner.{self.length.kind} can be iterated only once. Put all training into one loop.")
        self._has_begun = True
        atexit.register(self.learner.close)
        self.passes = Passes(self.learner._options.optimizers, self.stated_accumulation)
        for scheduler in self._schedulers:
            scheduler.attach()
        return self._guarded()

    def _guarded(self) -> Iterator[int]:
        numbers = self._iterate()
        try:
            for number in numbers:  # noqa: UP028 - `yield from` would close it before this can tell why
                yield number
        except GeneratorExit:
            if os.getpid() != self._pid:
                raise
            if is_unwinding():
                self.learner.close()
            elif not self.is_over:
                self._break()
            raise
        except BaseException:
            self.learner.close()
            raise

    @abstractmethod
    def _iterate(self) -> Iterator[int]:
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
        """Set the rates of the next pass. Without schedulers to drive, it needs no `place`."""
        learner = self.learner
        self.end_turn()
        self.passes.begin()
        if place is not None:
            for scheduler in self._schedulers:
                scheduler.move_to(place)
        if learner.record.budget_cuts and not learner._schedule.is_driving and not self.is_over:
            self._cooldown = self._cooldown or RunSchedule(learner, learner._options.optimizers, (), int)
            self._cooldown.follow(step_min=0)
        if behind := [one.optimizer for one in self._schedulers if one.is_behind]:  # the first step shows their unit
            own, done = rate_share(self._schedulers[0].optimizer), learner._work_done / learner.record.budget.amount
            for optimizer in behind:
                cool_rates(optimizer, self._peer_share / own if own and self._peer_share is not None else 1 - done)

    @property
    def has_schedulers(self) -> bool:
        return bool(self._schedulers)

    @property
    def unit(self) -> object:
        """See `Place.unit`."""
        record = self.learner.record
        return self.passes.accumulation, record.budget.amount, len(record.rollbacks)

    def end_pass(self, number: int, work: int) -> None:
        """Count a pass with the work of all ranks, and synchronise if it has ended an optimizer step."""
        learner = self.learner
        self.add_work(work)
        if has_stepped := self.passes.end():
            for scheduler in self._schedulers:
                scheduler.end_step()
            if self._rates is not None and self._cooldown is None:
                self._rates.end_step(number, may_follow_progress=learner._schedule.is_progress_read)
        elif self.passes.num_unstepped >= UNSTEPPED_PASSES_MAX:
            raise _no_step_error()
        if has_stepped or self.passes.is_overdue:
            self.report_work()
        else:
            learner.poll()
            learner._exit_if_signalled()

    def add_work(self, work: int) -> None:
        self._unreported += work
        self._has_unreported = True

    def report_work(self) -> None:
        """Take a step of the learner with the work since the last one, if there is any."""
        if not self._has_unreported:
            return
        work, metrics = self._unreported, self.metrics
        self._unreported, self._has_unreported, self.metrics, self.is_stepping = 0, False, {}, True
        try:
            self.stepper.step(0 if self.learner.data_rank else work, metrics=metrics or None)
        finally:
            self.is_stepping = self.passes.has_stepped = False

    def end_batches(self) -> None:
        """Begin code that every worker runs, such as that between two epochs."""
        for scheduler in self._schedulers:
            scheduler.end_batches()
        if self._rates is not None:
            self._rates.end_epoch()
        if self._turns is not None:
            self._turns.begin()

    def end_epoch(self) -> None:
        """End the code of an epoch, after which others follow."""
        for scheduler in self._schedulers:
            scheduler.end_epoch()

    def end_turn(self) -> None:
        """Let the other workers save. After the run's end, the turn lasts until the learner closes."""
        if self._turns is not None and not self.is_over:
            self._turns.end()

    def _rate_share(self) -> float | None:
        if self._schedulers:
            return rate_share(self._schedulers[0].optimizer) if self.passes.has_ever_stepped else None
        return None if self._rates is None or self._cooldown is not None else self._rates.share

    def _compare_rates(self, own: float | None, peer: float) -> None:
        self._peer_share = peer
        if self._rates is not None and self._cooldown is None:
            self._rates.compare(own, peer, self.learner._work_done / self.learner.record.budget.amount)

    # --------------------------------------------------------------------------------------------------------- the end

    def needs_work(self) -> bool:
        """Return whether the run needs another pass. If not, leave it, with the final weights unless it was stopped."""
        learner = self.learner
        if self.is_over:
            return False
        is_stalled = learner.budget_reached and not wait_at_budget(learner)
        if not (is_stalled or is_over(learner)):
            return True
        self._leave(is_stalled=is_stalled)
        if not (self.holds_final or learner.stop_requested):
            raise UnreachableError(
                f"Worker {learner.name} did not receive the run's final weights, so its loop cannot end. Check that "
                "the broker and the outer run, and start the script again."
            )
        return False

    def idle(self) -> bool:
        """Submit the work and wait a moment, while the others have all that is left. Return whether some is lost."""
        learner = self.learner
        self.report_work()
        learner.flush(FLUSH_SECONDS)
        if (workload := learner.workload) is None or learner.budget_reached:
            return False
        is_idle = not (workload.num_training or workload.tokens_own or workload.tokens_peers)
        return is_idle or self._stall.is_stalled(learner.broadcast(time.monotonic()))

    def last_pass(self) -> AbstractContextManager[None]:
        """Keep the final weights in the model for a block."""
        self.is_in_last_pass = True
        options = self.learner._options
        return unchanged(options.model, options.optimizers, are_steps_hidden=self.passes.are_steps_hidden)

    def keep_final_weights(self) -> None:
        """Undo optimizer steps until the loop ends, such as one for an epoch's leftover gradients."""
        self._guards.enter_context(undone_steps(self.learner._options.optimizers))

    def _break(self) -> None:
        try:
            self._end_open_pass()
            self.report_work()
            self._leave()
        except BaseException:
            self.learner.close()
            raise

    def _leave(self, *, is_stalled: bool = False) -> None:
        self.is_over = True
        self.holds_final = leave_run(self.learner, is_stalled=is_stalled)
        if self.learner.num_steps and not self.passes.has_ever_stepped and self.passes.is_overdue:
            raise _no_step_error()
        if self._turns is not None:
            self._turns.begin()

    def end_loop(self) -> None:
        """Give the schedulers and the optimizers back to the script."""
        self.is_in_last_pass = False
        self._guards.close()
        self.passes.close()
        for scheduler in self._schedulers:
            restore_rates(scheduler.optimizer)
            scheduler.detach()

    def close(self) -> None:
        """Called by `Learner.close`. Idempotent."""
        self.is_over = True
        self.end_loop()
        if self._turns is not None:
            self._turns.end()
        atexit.unregister(self.learner.close)


def describe_site(learner: Learner, loader: ScriptLoader) -> None:
    """Give private data the size of the shared loader, unless the script has stated one. Call it before the join."""
    options, hello, num_ranks = learner._options, learner._options.hello, learner.data_world_size
    if options.private_data and not loader.is_stream:
        options.hello = hello.changed(
            num_examples=hello.num_examples or loader.epoch_examples(num_ranks),
            is_size_inferred=hello.is_size_inferred or not hello.num_examples,
            batch_size=hello.batch_size or loader.batch_size * num_ranks,
            tokens_per_epoch=loader.epoch_examples(num_ranks),
        )


def _no_step_error() -> ScriptError:
    return ScriptError("The loop does not step the optimizer that Learner was given. Pass the one that trains.")
