"""Make a Lightning `Trainer` a learner of a run."""

# Lightning has no public way to replace a loader, to defer SIGTERM or to trigger a checkpoint callback.
# `private_names` lists the members that this file uses.
# ruff: noqa: SLF001

import inspect
import math
import signal
from collections.abc import Callable
from typing import Any, Final

from lightning.pytorch import Callback, callbacks, strategies
from lightning.pytorch.utilities.data import extract_batch_size
from lightning.pytorch.utilities.exceptions import SIGTERMException
from lightning.pytorch.utilities.model_helpers import is_overridden

from isles.proto.errors import UsageError
from isles.workers.integrations.callback import RunCallback, unless_passive
from isles.workers.integrations.output_folders import own_folder
from isles.workers.integrations.script import Script, ScriptData
from isles.workers.integrations.session import FrameworkSession
from isles.workers.integrations.site_size import describe_site
from isles.workers.integrations.staged_training import check_stages
from isles.workers.learner.comm.fingerprints import find_tokenizer
from isles.workers.learner.data.loaders import batch_rule, count_text_tokens, indivisible
from isles.workers.learner.loader_signals import FORKING, protect_loader_workers
from isles.workers.learner.private_names import LIGHTNING_CHECKPOINT, LIGHTNING_TRAINER, member
from isles.workers.learner.randomness.reshuffling import reshuffle, resume_order, warn_of_fixed_order
from isles.workers.learner.rates.schedulers import DrivenScheduler, follows_metric
from isles.workers.learner.stop.signals import DeferredSignals, signal_exit

STRATEGIES: Final = (strategies.SingleDeviceStrategy, strategies.DDPStrategy, strategies.ModelParallelStrategy)
"""Matched exactly, because the DeepSpeed and XLA strategies are subclasses."""

CONFLICTING_CALLBACKS: Final = (
    callbacks.GradientAccumulationScheduler,
    callbacks.ModelPruning,
    callbacks.StochasticWeightAveraging,
    callbacks.WeightAveraging,
)
"""These change the size of a step, or the weights outside the optimizer."""


class IslesLightningCallback(RunCallback, Callback):  # type: ignore[misc]
    """Makes a `lightning.Trainer` a worker. All ranks of the trainer form one worker.

    It does what `IslesCallback` does for `transformers`. `fit()` raises `UsageError` for a loader, scheduler or
    strategy that cannot work this way.

    Example:
        With `ISLES_WORKER__BROKER=tcp://host:7700`:

            Trainer(max_epochs=3, callbacks=[IslesLightningCallback()]).fit(module, loader)

    Args:
        private_data: Keep the script's loader, because each worker has different data already. Requires a budget.
        count_tokens: Returns the tokens in one rank's batch. By default, a batch with `input_ids` counts those that
            are not padding, and any other batch counts its examples.
        options: Keyword arguments of `Learner`, such as `broker`, `learner`, `budget` and `sync`.
    """

    def __init__(
        self, *, private_data: bool = False, count_tokens: Callable[[Any], int] | None = None, **options: Any
    ) -> None:
        super().__init__(options, private_data=private_data)
        self._count_tokens = count_tokens or count_text_tokens
        self._global_step = self._first_step = 0
        self._is_validated = False
        """Whether a validation has seen the present weights."""
        self._metrics_before: dict[str, Any] = {}
        """The trainer's metrics before a validation, which replaces those that it logs."""
        self._losses: list[Any] = []
        """Detached losses of the batches since the last optimizer step."""
        self._tokens: int | None = None
        """Tokens since the last optimizer step; None if examples are counted."""

    def __getstate__(self) -> dict[str, Any]:
        """Omit the learner, so that the trainer can be copied or sent to a spawned process."""
        return {**vars(self), "_session": None, "_signals": None, "passive": None}

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        if self._is_alone():
            return
        protect_loader_workers(self)  # Lightning starts the first workers before `on_train_start`
        FORKING.add(self)
        for saver in trainer.checkpoint_callbacks:
            if stage == "fit" and isinstance(saver, callbacks.ModelCheckpoint):
                saver.setup(trainer, module, stage)  # resolves the default folder
                folder = own_folder(str(saver.dirpath))
                if saver.save_last and folder != str(saver.dirpath):  # ckpt_path="last" is resolved before any hook
                    raise UsageError(
                        f"With save_last, workers would resume from each other's checkpoints in {saver.dirpath}. "
                        "Pass dirpath=Path(folder, os.environ['ISLES_WORKER__ID']) to ModelCheckpoint."
                    )
                saver.dirpath = folder

    def on_train_start(self, trainer: Any, module: Any) -> None:
        limit = trainer.estimated_stepping_batches
        num_steps = int(limit) if 0 < limit < math.inf else 0
        self._global_step = self._first_step = trainer.global_step
        self.passive = None
        if self._is_alone():
            self._start_passive(module, trainer.optimizers, num_steps - trainer.global_step)
            return
        _check_supported(trainer, module)
        check_stages(trainer, module)
        counting = [config for config in trainer.lr_scheduler_configs if not follows_metric(config.scheduler)]
        script = Script(
            module,
            trainer.optimizers[0],
            [_drive(trainer, config, num_steps) for config in counting],
            None if self._private_data else _describe_data(trainer),
            first_step=trainer.global_step,
            num_steps=num_steps,
            world_size=trainer.world_size,
            on_rollback=lambda: _reset_patience(trainer),
            tokenizer=_tokenizer_of(trainer, module),
            folders=[str(one.dirpath) for one in trainer.checkpoint_callbacks if getattr(one, "dirpath", None)],
        )
        # Lightning's own handler stops the ranks at different points, from which they cannot submit their work.
        script_handler = trainer._signal_connector._original_handlers.get(signal.SIGTERM)
        self._signals = signals = DeferredSignals(inspect.unwrap(type(trainer.fit_loop).run).__code__)
        signals.replace_sigterm(script_handler)  # Lightning restores the script's handlers when `fit` ends
        options = _describe_site(trainer) | self._options if self._private_data else self._options
        self._session = session = FrameworkSession(
            script, options, self._count_tokens, lambda: signals.received or signal.SIGTERM * trainer.received_sigterm
        )
        signals.install()
        self._tokens = None
        if session.loader is not None:
            _start_loaders(trainer, [session.loader])
        elif session.order_seed:
            _reshuffle_loaders(trainer, session.order_seed, self.learner.num_steps)
        trainer.should_stop |= session.is_over

    @unless_passive
    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, batch_idx: int) -> None:
        self._started.validation.end()
        # Counted before training_step, which may remove entries from the batch.
        tokens = None if self._started.tokens_per_example else self._count_tokens(batch)
        if tokens is None and self._private_data:
            tokens = extract_batch_size(batch)
        if tokens is not None:
            self._tokens = (self._tokens or 0) + int(tokens)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if self.passive is not None:
            if trainer.global_step > self._first_step + self.passive.num_steps:
                self.passive.step(1)
            return
        session = self._started
        session.end_batch()
        if outputs and (loss := outputs.get("loss")) is not None:
            self._losses.append(loss.detach().float() * trainer.accumulate_grad_batches)  # Lightning has divided it
        if trainer.global_step != self._global_step:
            losses, self._losses = self._losses, []
            loss = sum(losses) / len(losses) if losses else None
            session.step(self._tokens, {**trainer.callback_metrics, "loss": loss})
            self._global_step, self._tokens, self._is_validated = trainer.global_step, None, False
            if session.stop_signal:  # Lightning now raises SIGTERMException, at the same point on all ranks
                trainer._signal_connector.received_sigterm = True
            else:
                trainer.should_stop |= session.is_over

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        if self._session is not None and not trainer.sanity_checking:
            self._metrics_before = dict(trainer.callback_metrics)
            self._session.validation.begin()

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        self._is_validated = True
        if self._session is not None:
            before, metrics = self._metrics_before, trainer.callback_metrics
            self._session.validation.add(
                {name: metrics[name] for name in metrics if metrics[name] is not before.get(name)}
            )

    @unless_passive
    def on_train_end(self, trainer: Any, module: Any) -> None:
        session = self._started
        was_over = session.is_over
        session.leave()
        if session.stop_signal:
            raise SIGTERMException
        if self.learner.budget_reached and trainer.global_step > self._first_step:
            self._validate_and_save(trainer, has_new_weights=not was_over)
        session.validation.end()
        session.close()
        if self._signals is not None and self._signals.received:  # it came after the last step
            raise SIGTERMException

    def teardown(self, trainer: Any, module: Any, stage: str) -> None:
        FORKING.remove(self)

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        if self._session is not None:
            # Lightning raises this between batches, but not at the same point on all ranks.
            if isinstance(exception, SIGTERMException) and trainer.world_size == 1:
                self._session.leave()
            self._session.close()
            number = self._session.stop_signal or (self._signals.received if self._signals else 0)
            if isinstance(exception, SIGTERMException) and number:  # it would exit with 0, as if it had finished
                exception.code = signal_exit(number).code
        FORKING.remove(self)

    def _validate_and_save(self, trainer: Any, *, has_new_weights: bool) -> None:
        """Validate and save the run's last weights, which the script's intervals in epochs or steps may have missed."""
        if trainer.enable_validation and (has_new_weights or not self._is_validated):
            trainer.validating = True
            trainer.fit_loop.epoch_loop.val_loop.run()
            trainer.training = True
        for saver in trainer.checkpoint_callbacks:
            if isinstance(saver, callbacks.ModelCheckpoint):
                _save_once(trainer, saver, has_new_weights=has_new_weights)


def _start_loaders(trainer: Any, loaders: list[Any]) -> None:
    """Lightning has no hook that replaces a loader, and has already started to iterate the script's."""
    fetcher = trainer.fit_loop._data_fetcher
    fetcher.teardown()
    fetcher.combined_loader.flattened = loaders
    iter(fetcher)


def _reshuffle_loaders(trainer: Any, seed: int, num_steps: int) -> None:
    """Reshuffle also after resuming, because Lightning restores the position only of a loader with a `state_dict`."""
    loaders = trainer.fit_loop._data_fetcher.combined_loader.flattened
    if any(hasattr(loader, "state_dict") for loader in loaders):  # it is restored before a callback could reseed it
        if not trainer.global_step:
            warn_of_fixed_order()
        return
    num_batches = num_steps * trainer.accumulate_grad_batches
    are_reshuffled = [reshuffle(one, seed, trainer.world_size) or resume_order(one, num_batches) for one in loaders]
    if any(are_reshuffled):
        _start_loaders(trainer, loaders)
    if not all(are_reshuffled):
        warn_of_fixed_order()


def _reset_patience(trainer: Any) -> None:
    for callback in trainer.early_stopping_callbacks:
        callback.wait_count = 0


def _save_once(trainer: Any, saver: Any, *, has_new_weights: bool) -> None:
    """Offer the present weights to a `ModelCheckpoint` that has an interval and has not saved them yet."""
    has_interval = saver.every_n_epochs or saver._every_n_train_steps or saver._train_time_interval is not None
    if has_interval and (has_new_weights or saver._last_global_step_saved != trainer.global_step):
        metrics = saver._monitor_candidates(trainer)
        saver._save_topk_checkpoint(trainer, metrics)
        saver._save_last_checkpoint(trainer, metrics)


def _check_supported(trainer: Any, module: Any) -> None:
    for path in LIGHTNING_TRAINER:
        member("lightning", path, trainer)
    for saver in trainer.checkpoint_callbacks:
        for path in LIGHTNING_CHECKPOINT if isinstance(saver, callbacks.ModelCheckpoint) else ():
            member("lightning", path, saver)
    strategy = type(trainer.strategy)
    conflicts = [type(one).__name__ for one in trainer.callbacks if isinstance(one, CONFLICTING_CALLBACKS)]
    for is_used, what, remedy in (
        (strategy not in STRATEGIES, strategy.__name__, "Use one device, DDPStrategy or ModelParallelStrategy"),
        (not module.automatic_optimization, "manual optimization", "Call a Learner from training_step instead"),
        (is_overridden("lr_scheduler_step", module), "a custom lr_scheduler_step", "Use a torch LRScheduler"),
        (
            "dataloader_iter" in inspect.signature(module.training_step).parameters,
            "training_step(dataloader_iter)",
            "Take a batch instead",
        ),
        (trainer.min_epochs or trainer.min_steps, "min_epochs or min_steps", "Remove it: the run decides when to stop"),
        (trainer.fast_dev_run or trainer.overfit_batches, "fast_dev_run or overfit_batches", "Debug without isles"),
        (conflicts, f"the callback {', '.join(conflicts)}", "Remove it"),
    ):
        if is_used:
            raise UsageError(f"IslesLightningCallback does not support {what}. {remedy}.")


def _drive(trainer: Any, config: Any, num_steps: int) -> DrivenScheduler:
    epoch_steps = trainer.num_training_batches / trainer.accumulate_grad_batches
    if num_steps and config.interval == "step" and config.frequency == 1:
        return DrivenScheduler(config.scheduler)
    if num_steps and config.interval == "epoch" and epoch_steps < math.inf:
        return DrivenScheduler(config.scheduler, math.ceil(epoch_steps) * config.frequency)
    raise UsageError(
        f"Cannot map the scheduler {type(config.scheduler).__name__} (interval={config.interval!r}, "
        f"frequency={config.frequency}) to the run's progress. Set max_steps, and use interval='step' with frequency=1."
    )


def _tokenizer_of(trainer: Any, module: Any) -> object:
    """Lightning has no place for a tokenizer, so look where scripts keep one."""
    parts = (getattr(trainer.train_dataloader, name, None) for name in ("collate_fn", "dataset"))
    return find_tokenizer(module, trainer.datamodule, *parts)


def _describe_site(trainer: Any) -> dict[str, int]:
    loader = trainer.train_dataloader
    batch_size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
    return describe_site(loader, batch_size, accumulation=trainer.accumulate_grad_batches, num_ranks=trainer.world_size)


def _describe_data(trainer: Any) -> ScriptData:
    if trainer.reload_dataloaders_every_n_epochs:
        raise indivisible("reload_dataloaders_every_n_epochs")
    loader = trainer.train_dataloader
    rule = batch_rule(loader, getattr(loader, "batch_sampler", None))
    batches = loader.batch_sampler
    num_ranks = getattr(batches.sampler, "num_replicas", 1)
    return ScriptData(
        loader, batches.batch_size, trainer.num_training_batches, trainer.accumulate_grad_batches, num_ranks, rule=rule
    )
