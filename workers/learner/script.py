"""Start the engine for a script's own loop, with what a framework or the built-in trainer would see to itself."""

from functools import partial

import torch

from isles.proto.run.strictness import CHECKS_0_14, CHECKS_0_15
from isles.workers.learner.checks.own_counts import FallingRate, IgnoredEnd
from isles.workers.learner.checks.schedulers import SchedulerCheck
from isles.workers.learner.engine import Engine
from isles.workers.learner.identity import learner_seed
from isles.workers.learner.randomness.generators import ScriptGenerators
from isles.workers.learner.randomness.loader_hooks import LoaderHooks
from isles.workers.learner.rates.script_rates import ScriptRates
from isles.workers.learner.rates.shown_progress import ShownProgress
from isles.workers.learner.script_averages import prepare_averages
from isles.workers.learner.seeding import DATA_SEEDS, script_seed


class ScriptDriver:
    """Sees to the script's generators, rates, averages and signals."""

    def __init__(self, engine: Engine, rates: ScriptRates) -> None:
        self.engine, self.rates = engine, rates
        self.schedulers: SchedulerCheck
        self.progress = ShownProgress(lambda: engine.view)
        self._is_checking_length = False

    def start(self, *, has_passes: bool) -> None:
        """Join the run. `has_passes` is false if the script calls `Learner.step` itself."""
        engine, options, rates = self.engine, self.engine.options, self.rates
        engine.check_not_started("Create a new Learner to join again.")
        with engine.closing_on_error():
            options.schedule = rates.prepare(has_passes=has_passes, is_alone=options.is_alone)
            options.step_awaits_peers = not has_passes
            if options.is_alone:
                engine.start()
                self._start_rates()
                return
            self.schedulers = SchedulerCheck(rates)
            start_averages = prepare_averages(engine)
            engine.start()
            if options.privacy is None:  # whose guard keeps the generators secret
                self._reseed()
            self._start_rates()
            self.schedulers.refuses_idle = engine.record.strictness >= CHECKS_0_15
            options.checks.add(self.schedulers)
            if not has_passes and engine.record.strictness >= CHECKS_0_14:
                self._watch_counts()
            if engine.is_leader:
                engine.parts.validation.is_for_all = self.schedulers.has_plateau()
            start_averages()
            engine.signals.install()

    def end_steps(self) -> None:
        """Raise ScriptError if a loop around `Learner.step` has ended long before its schedule."""
        engine = self.engine
        is_stopped = engine.session.has_left or engine.stop_requested or engine.has_called_finish
        if self._is_checking_length and not is_stopped:
            self.schedulers.after_loop(engine.view.progress, engine.record.budget)

    def _start_rates(self) -> None:
        self.rates.start(self.engine, is_alone=self.engine.options.is_alone)
        self.engine.hooks.callback(self.rates.close)
        self.engine.after_sync.append(self.rates.follow)

    def _watch_counts(self) -> None:
        engine, options = self.engine, self.engine.options
        self._is_checking_length = True
        if engine.record.strictness < CHECKS_0_15:
            return
        options.checks.add(IgnoredEnd(lambda: engine.view, options.clock, lambda: bool(engine.signals.received)))
        if self.rates.is_hand_set:
            may_fall, has_plateau = self.progress.explains_fall, self.schedulers.has_plateau
            options.checks.add(FallingRate(lambda: engine.view, options.optimizers[0], may_fall, has_plateau))

    def _reseed(self) -> None:
        """Give this worker its own numbers. The rounds make them new after a restart without a checkpoint."""
        engine, view, model = self.engine, self.engine.view, self.engine.options.model
        record, is_private, state = engine.record, not engine.has_shared_data, torch.get_rng_state()
        rounds = 0 if record.sync.is_deterministic else sum(view.versions.values())
        start = f"{view.name} {view.data_seed if is_private else rounds}"
        derive = partial(script_seed, record, start, view.num_steps, is_private=is_private)
        seed = ScriptGenerators(model, engine.broadcast).reseed(derive, engine.data_rank)
        seeds = seed % DATA_SEEDS, learner_seed(record.seed, view.name, 0) % DATA_SEEDS
        LoaderHooks(model, state, *seeds, engine.data_world_size).start(engine.hooks)
