"""The part of a callback that all frameworks share: join, count, follow the run's progress, and leave."""

import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from torch import distributed
from torch.utils.data import DataLoader

from isles.proto.errors import UsageError
from isles.proto.run.record import Budget, RunRecord
from isles.proto.run.script_differences import LENGTH
from isles.workers.integrations.epoch_sampler import EpochSampler
from isles.workers.integrations.output_folders import claim_folders
from isles.workers.integrations.script import Script, ScriptData
from isles.workers.integrations.site_validation import CallbackValidation
from isles.workers.learner.budget import BudgetDriver
from isles.workers.learner.data.data_settings import check_same_data, data_settings, is_legacy
from isles.workers.learner.data.leased_batches import LeasedBatches
from isles.workers.learner.data.leased_stream import LeasedStream
from isles.workers.learner.data.loaders import (
    TokenCounter,
    check_prefetching,
    count_text_tokens,
    dataset_size,
    mean_tokens,
    with_batches,
)
from isles.workers.learner.data.script_stream import ScriptStream
from isles.workers.learner.environment import default_budget
from isles.workers.learner.learner import Learner
from isles.workers.learner.loader_signals import shield_spawned_workers
from isles.workers.learner.optimizers.inner import as_optimizers
from isles.workers.learner.randomness.generators import ScriptGenerators
from isles.workers.learner.rates.driver import RateDriver
from isles.workers.learner.rates.schedulers import restore_rates
from isles.workers.learner.script_averages import prepare_averages
from isles.workers.learner.seeding import script_seed
from isles.workers.learner.session.options import Options

# Keys of the run record's task settings.
EXAMPLE_TOKENS: Final = "script_tokens_per_example"
START_FRACTION: Final = "script_start_fraction"


class FrameworkSession:
    """One call of a framework's training loop, as a learner. The constructor joins the run. Collective.

    Args:
        script: What the framework is about to train.
        options: Keyword arguments of `Learner`.
        count_tokens: Counts the tokens of a batch.
        read_signal: Returns the stop signal that this process has received, or 0. One acts as `should_stop` does.
    """

    def __init__(  # noqa: PLR0915 - one statement per attribute
        self,
        script: Script,
        options: Mapping[str, Any],
        count_tokens: TokenCounter = count_text_tokens,
        read_signal: Callable[[], int] = lambda: 0,
    ) -> None:
        if hasattr(script.optimizer, "eval"):
            raise UsageError(
                f"The schedule-free optimizer {type(script.optimizer).__name__} swaps the weights for evaluation, "
                "which a callback cannot tell from training. Use another optimizer, or a Learner in your own loop."
            )
        self._script, optimizers = script, as_optimizers(script.optimizer)
        for optimizer in optimizers:
            restore_rates(optimizer)  # the framework's checkpoint may be from a cooldown
        is_derived = "budget" not in options and default_budget() is None
        options = _with_new_run(script, options, count_tokens)
        should_stop = options.get("should_stop", lambda: False)
        options["should_stop"] = lambda: bool(read_signal()) or should_stop()
        self._read_signal = read_signal
        if script.world_size > 1:
            options.setdefault("process_group", distributed.group.WORLD)
        self.learner = learner = Learner(script.model, script.optimizer, **options)
        self._engine = engine = learner.engine
        _declare(engine.options, script, script.work_in(script.num_steps) if is_derived else 0)
        start_averages = prepare_averages(engine)
        engine.start()
        self._budget = BudgetDriver(engine)
        self.is_over = False
        """Whether the learner has left the run, so that the framework must stop."""
        self.holds_final_weights = False
        self.stop_signal = 0
        """The signal, to any rank, because of which it has left, or 0. Equal on all ranks."""
        self.loader: DataLoader[Any] | None = None
        """The loader to use instead of the script's."""
        self._leased: LeasedBatches | None = None
        self._sampler: EpochSampler | None = None
        self._stream: LeasedStream | None = None
        self._examples = 0
        self._steps_left = script.num_steps - script.first_step
        self.validation = CallbackValidation(learner)
        try:
            if not engine.options.is_alone:
                start_averages()
            claim_folders(engine, script.folders)
            recorded = learner.record.task_settings
            self.tokens_per_example = 0 if script.data is None else int(recorded.get(EXAMPLE_TOKENS) or 0)
            """What every example counts for if the budget came from a script; 0 if the batches must be counted."""
            self._start_fraction = float(recorded.get(START_FRACTION) or 0)
            self._generators = ScriptGenerators(script.model, learner.broadcast)
            self.order_seed = self._choose_order()
            """The seed for reshuffling the script's own loader, equal on all ranks; 0 to keep its order."""
            self.reseed()
            if script.data is not None:
                self._divide(script.data)
            self._schedule = RateDriver(engine, optimizers, script.schedulers, self._step_at, script.on_rollback)
            engine.hooks.callback(self._schedule.close)
            self._follow_run(step_min=0)
        except BaseException:
            self.close()
            raise
        if learner.is_finished:
            warnings.warn(f"Run {learner.record.run} is already finished. Loaded its final weights.", stacklevel=2)

    def _choose_order(self) -> int:
        if self._script.data is not None or self.learner.record.sync.is_deterministic:
            return 0
        saved = self._script.order_seed
        return int(self.learner.broadcast(self.learner.data_seed if saved is None else saved))

    def reseed(self) -> None:
        """Give each learner, data rank and restart its own random numbers, as secret as the script's own seed."""
        learner = self.learner
        step = max(learner.num_steps, self._script.first_step)
        is_private = self._script.data is None

        def derive(state: str) -> int:
            return script_seed(learner.record, learner.name, step, state, is_private=is_private) + self.order_seed

        self._generators.reseed(derive, learner.data_rank, divides_torch=True)

    def end_batch(self, num_examples: int = 0) -> None:
        """Record a forward and backward pass. `num_examples` is used only if the script keeps its own loader."""
        if self._stream is not None and (data := self._script.data) is not None:
            num_examples = data.batch_size
            self._stream.deliver(num_examples * data.num_ranks)
        self._examples += num_examples if self._sampler is None else self._sampler.deliver()

    def step(self, tokens: int | None, metrics: Mapping[str, Any] | None = None) -> None:
        """Record an optimizer step with this rank's tokens, or None to count its examples. May set `is_over`."""
        self._steps_left -= 1
        if not self._steps_left and self._sampler is not None and self.tokens_per_example:
            self._examples += self._sampler.num_missing  # short batches must not leave a lone learner's run unfinished
        if self.tokens_per_example or tokens is None:
            tokens = self._examples * (self.tokens_per_example or 1)
        self._examples = 0
        try:
            (self._leased or self._stream or self._engine).step(tokens, metrics=metrics)
            self._follow_run(step_min=1)  # a warm-up starts at rate 0, and progress may wait for the first round
            self._read_ahead()
        except BaseException:
            self.close()
            raise

    def leave(self) -> None:
        """Submit the remaining work, leave the run, and load its final weights if it is ending. Idempotent."""
        if self.is_over:
            return
        remedy = "Other workers, or another start of this script, can finish the run."
        if self._engine.record.rollbacks:
            remedy += " A rollback does not restore the trainer's own step count, so start without its checkpoint."
        try:
            self.validation.end()
            self.holds_final_weights = self._budget.leave(remedy)
            self.stop_signal = self._engine.session.shared_signal(self._read_signal())  # it may come in that wait
        finally:
            self.is_over = True
            awaits_last_evaluation = self.holds_final_weights and self.validation.is_counted
            if not awaits_last_evaluation or self.stop_signal:
                self.close()

    def close(self) -> None:
        """Leave without submitting work. Idempotent, and not collective."""
        self.is_over = True
        try:
            self.learner.close()  # first, so that the model keeps its present weights
        finally:
            self.validation.abandon()

    def _divide(self, data: ScriptData | ScriptStream) -> None:
        learner = self.learner
        check_same_data(data if isinstance(data, ScriptStream) else data.loader, learner.record)
        if data.num_ranks != learner.data_world_size:
            raise UsageError(
                f"The framework divides batches among {data.num_ranks} ranks, but the worker has "
                f"{learner.data_world_size} data-parallel ranks. Use DDP or FSDP2 with the framework's default sampler."
            )
        if isinstance(data, ScriptStream):
            self._stream = data.lease(self._engine, is_legacy=is_legacy(learner.record))
            self.loader = data.leased_loader(self._stream, learner.data_rank)
            self._read_ahead()
            return
        check_prefetching(self._engine, data.loader, data.batch_size)
        self._leased = LeasedBatches(self._engine, dataset_size(data.loader), data.rule)
        self._leased.compare_data(data.loader)
        self._sampler = EpochSampler(learner, self._leased, data, lambda: self.is_over)
        self.loader = with_batches(data.loader, self._sampler)
        shield_spawned_workers(self.loader)

    def _read_ahead(self) -> None:
        """Read a stream for the next step. Its loader may run on one rank alone, which could not lease a shard."""
        if self._stream is not None and isinstance(data := self._script.data, ScriptStream) and not self.is_over:
            self._stream.read_ahead(data.examples_ahead)

    def _follow_run(self, step_min: int) -> None:
        """Leave if the run is over, else set the learning rate of the next step."""
        if self._leased is not None:
            self._leased.await_data()
        if self._budget.needs_step():
            self._schedule.follow(step_min)
        else:
            self.leave()

    def _step_at(self, progress: float) -> int:
        return self._script.step_at(self._start_fraction + progress * (1 - self._start_fraction))


def _declare(options: Options, script: Script, num_examples: int) -> None:
    """State what the join compares with the run. `num_examples` is the script's length, or 0 if a budget was given."""
    schedule = script.schedulers[0].fingerprints(script.num_steps) if script.schedulers else {}
    if num_examples:
        schedule[LENGTH] = f"{num_examples} examples"
        options.wanted_budget = partial(_wanted_budget, num_examples)
    options.tokenizer, options.schedule = script.tokenizer, {**schedule, **script.fingerprints}
    options.is_resumed_by_script = script.first_step > 0
    if isinstance(script.data, ScriptData):
        options.epoch_steps = max(1, script.data.num_batches // script.data.accumulation)


def _wanted_budget(num_examples: int, own: Budget, record: RunRecord) -> Budget:
    """Return the budget for a script's length. A run that began from its checkpoint covers only the rest."""
    settings, first = record.task_settings, (*record.past_budgets, record.budget)[0]
    tokens, start = int(settings.get(EXAMPLE_TOKENS) or 0), float(settings.get(START_FRACTION) or 0)
    if not (tokens and first.tokens and start < 1):
        return own
    return Budget(tokens=max(1, num_examples * tokens - round(first.tokens * start / (1 - start))))


def _with_new_run(script: Script, options: Mapping[str, Any], count_tokens: TokenCounter) -> dict[str, Any]:
    """Add the budget and task settings that apply if this learner starts the run."""
    data, done, total = script.data, script.work_in(script.first_step), script.work_in(script.num_steps)
    rows = data.loader if isinstance(data, ScriptData) else data
    settings = {**(options.get("task_settings") or {}), **({} if rows is None else data_settings(rows))}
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
        if isinstance(data, ScriptStream):
            tokens = data.mean_tokens(count_tokens)
        else:
            tokens = mean_tokens(data.loader, data.batch_size, count_tokens)
        settings[EXAMPLE_TOKENS] = tokens
        budget = Budget(tokens=max(1, total - done) * tokens)
    return {**options, "budget": budget, "task_settings": settings, "private_data": data is None}
