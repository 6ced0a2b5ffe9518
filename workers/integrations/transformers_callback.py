"""Make a `transformers.Trainer`, or a subclass such as TRL's `SFTTrainer`, a learner of a run."""

import inspect
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher, DataLoaderShard
from accelerate.optimizer import AcceleratedOptimizer
from torch.utils.data import IterableDataset
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback

from isles.proto.errors import BrokerLostError, UsageError
from isles.workers.integrations.callback import RunCallback, unless_passive
from isles.workers.integrations.loss_parameters import with_loss_parameters
from isles.workers.integrations.output_folders import own_folder
from isles.workers.integrations.script import Groups, Script, ScriptData
from isles.workers.integrations.session import FrameworkSession
from isles.workers.integrations.site_size import describe_site
from isles.workers.learner import private_names
from isles.workers.learner.comm.fingerprints import REFERENCE, SYNCED_REFERENCE, find_tokenizer
from isles.workers.learner.data.batch_rules import BatchRule
from isles.workers.learner.data.loaders import batch_rule, check_replaceable, indivisible, warn_if_sequential
from isles.workers.learner.data.own_samplers import is_from, is_plain
from isles.workers.learner.data.script_stream import ScriptStream
from isles.workers.learner.randomness.reshuffling import reshuffle, resume_order, warn_of_fixed_order
from isles.workers.learner.rates.schedulers import DrivenScheduler, follows_metric
from isles.workers.learner.stop.signals import DeferredSignals, signal_exit
from isles.workers.learner.tensors.sketches import model_sketch

UNREPORTED_SUFFIXES: Final = (
    "epoch",
    "learning_rate",
    "num_input_tokens_seen",
    "_runtime",
    "_per_second",
    "_preparation_time",
)
"""Logged values that isles measures itself, or that mean nothing for the whole run."""
ORDER_KEY: Final = "isles_data_order"
"""Keeps the seed of private data in the trainer's checkpoints. The trainer would rebuild a callback of this name."""


class IslesCallback(RunCallback, TrainerCallback):  # type: ignore[misc]
    """Makes a `transformers.Trainer`, or a subclass such as `GRPOTrainer`, a worker. Its ranks form one worker.

    The callback divides the data among workers, counts tokens, drives the script's scheduler by the run's progress,
    and stops the trainer when the run is finished. Without a budget, the workers share the script's `max_steps` or
    epochs. `train()` raises `UsageError` for a loader, scheduler or strategy that cannot work this way.

    Example:
        With `ISLES_WORKER__BROKER=tcp://host:7700`:

            Trainer(model, args, train_dataset=dataset, callbacks=[IslesCallback()]).train()

    Args:
        private_data: Keep the script's loader, because each worker has different data already. Requires a budget.
        options: Keyword arguments of `Learner`, such as `broker`, `learner`, `budget` and `sync`.
    """

    def __init__(self, *, private_data: bool = False, **options: Any) -> None:
        super().__init__(options, private_data=private_data)
        self._is_resuming = False
        self._logged: dict[str, float] = {}
        """What the trainer has logged since the last step. Callbacks see the loss only there."""
        self._tokens: _TokenCounter | None = None
        """None if examples are counted."""
        self._exit: BaseException | None = None
        """Raised once the trainer has saved its checkpoint, so that the script does not go on as if it had finished."""

    def on_init_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        _use_own_folder(args)  # before `train` looks for the last checkpoint

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self._session is not None:  # the trainer tells no callback of an exception
            self._session.close()
        self._restore_signals()
        self._exit = None
        model, optimizer, loader = objects["model"], objects["optimizer"], objects["train_dataloader"]
        while isinstance(optimizer, AcceleratedOptimizer):
            optimizer = optimizer.optimizer
        self.passive = None
        if self._is_alone():
            self._start_passive(model, optimizer, state.max_steps - state.global_step)
            return
        _check_supported(args, state, optimizer)
        _use_own_folder(args)  # `add_callback` skips `on_init_end`
        self._is_resuming = state.global_step > 0
        has_position = self._is_resuming and not args.ignore_data_skip
        script = Script(
            with_loss_parameters(model, optimizer, _calling_trainer(), args.world_size),
            optimizer,
            [] if follows_metric(objects["lr_scheduler"]) else [DrivenScheduler(objects["lr_scheduler"])],
            None if self._private_data else _describe_data(args, loader),
            first_step=state.global_step,
            num_steps=state.max_steps,
            world_size=args.world_size,
            on_rollback=_reset_patience,
            tokenizer=find_tokenizer(
                objects.get("processing_class"), getattr(_calling_trainer(), "data_collator", None)
            ),
            order_seed=state.stateful_callbacks.get(ORDER_KEY, 0) if has_position else None,
            fingerprints=self._describe_reference(args, model),
            folders=[] if args.save_strategy == "no" else [args.output_dir],
        )
        self._signals = signals = DeferredSignals(inspect.unwrap(Trainer.train).__code__)
        options = _describe_site(args, loader) | self._options if self._private_data else self._options
        self._session = session = FrameworkSession(script, options, read_signal=lambda: signals.received)
        signals.install()
        if (trainer := _calling_trainer()) is not None:  # a new list, since the trainer is going through the old one
            others = [one for one in trainer.callback_handler.callbacks if not isinstance(one, _LastCallback)]
            trainer.callback_handler.callbacks = [*others, _LastCallback(self._leave_if_stopping)]
        if session.loader is not None:
            loader.base_dataloader = session.loader
            args.ignore_data_skip = True  # the broker knows the position
        elif session.order_seed:
            state.stateful_callbacks[ORDER_KEY] = session.order_seed
            num_batches = self.learner.num_steps * args.gradient_accumulation_steps * args.world_size
            is_new = reshuffle(loader, session.order_seed, args.world_size)
            if not (is_new or has_position or resume_order(loader, num_batches)):
                warn_of_fixed_order()
        self._tokens = None
        if not session.tokens_per_example and getattr(model, "main_input_name", "input_ids") == "input_ids":
            self._tokens = _TokenCounter(args, state, script.data)
        control.should_training_stop |= session.is_over
        if args.eval_on_start:
            session.validation.begin()

    @unless_passive
    def on_step_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._started.validation.end()
        if self._is_resuming:  # the trainer has restored the generators of a checkpoint that learners may share
            self._is_resuming = False
            self._started.reseed()

    @unless_passive
    def on_substep_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._started.end_batch(args.train_batch_size)

    @unless_passive
    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self._started.is_over:  # the trainer checks for a stop only after its first batch
            objects["model"].zero_grad(set_to_none=True)

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self.passive is not None:
            self.passive.step(1)
            return
        session = self._started
        if not session.is_over:
            session.end_batch(args.train_batch_size)
            logged, self._logged = self._logged, {}
            try:
                session.step(self._count_tokens(args, state), logged)
            except BrokerLostError as error:
                self._exit = error
        if session.stop_signal:
            self._exit = signal_exit(session.stop_signal)
        if self._exit is not None:
            control.should_training_stop, control.should_evaluate = True, False
            control.should_save = args.save_strategy != "no"
        elif session.is_over:  # end as the trainer does at max_steps, which this learner's steps may be far from
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps" and args.eval_delay <= state.max_steps
            control.should_save |= args.save_strategy == "steps"
        self._leave_if_stopping(control)
        if control.should_evaluate:
            session.validation.begin()

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **objects: Any) -> None:
        if self._session is not None and not self._session.is_over:
            self._logged |= _reported(logs)

    @unless_passive
    def on_epoch_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self._exit is not None:
            self._started.close()
            self._restore_signals()
            raise self._exit
        self._started.validation.end()
        if self._started.is_over and self.learner.budget_reached:
            control.should_evaluate |= args.eval_strategy == "epoch" and args.eval_delay <= state.num_train_epochs
        self._leave_if_stopping(control)
        if not self._started.is_over:
            self.learner.wait_for_snapshot()  # the best checkpoint may be loaded before the next event
        if control.should_evaluate:
            self._started.validation.begin()

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any = None, **objects: Any) -> None:
        if self._session is not None:
            self._session.validation.add(_reported(metrics))

    @unless_passive
    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        session = self._started
        session.validation.end()
        session.leave()
        session.close()
        self._restore_signals()
        if self._signals is not None and self._signals.received:  # it came after the last step
            raise signal_exit(self._signals.received)

    def _describe_reference(self, args: Any, model: Any) -> dict[str, str]:
        """Identify TRL's reference model. With an adapter there is none: the frozen weights serve, and are compared."""
        reference = getattr(_calling_trainer(), "ref_model", None)
        is_untrained = self._session is None and not self._is_resuming and not hasattr(model, "peft_config")
        if reference is None and is_untrained and getattr(args, "precompute_ref_log_probs", False):
            reference = model
        if getattr(args, "sync_ref_model", False):
            return {SYNCED_REFERENCE: ""}
        return {} if reference is None else {REFERENCE: model_sketch(reference)}

    def _leave_if_stopping(self, control: Any) -> None:
        """Leave as soon as a stop is known: `load_best_model_at_end` replaces the weights before `on_train_end`."""
        if control.should_training_stop and self._session is not None:
            self._session.leave()

    def _restore_signals(self) -> None:
        if self._signals is not None:
            self._signals.restore()

    def _count_tokens(self, args: Any, state: Any) -> int | None:
        if self._tokens is None:
            return None
        if not state.num_input_tokens_seen:  # the batches have no input_ids
            args.include_num_input_tokens_seen, self._tokens = "no", None
            return None
        total = self._tokens.take_step(state.num_input_tokens_seen)
        # The trainer sums over all ranks, including those that share a batch.
        return int(total * self.learner.data_world_size // args.world_size) if self.learner.data_rank == 0 else 0


class _LastCallback(TrainerCallback):  # type: ignore[misc]
    """The trainer's last callback, which sees a stop by any other before the best checkpoint is loaded."""

    def __init__(self, on_event: Callable[[Any], None]) -> None:
        self._on_event = on_event

    def on_epoch_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._on_event(control)

    on_evaluate = on_save = on_epoch_end


class _TokenCounter:
    """Divides the trainer's `num_input_tokens_seen` among the optimizer steps.

    TRL's online trainers add prompts and completions to it when they generate, and may then train on them for several
    steps. Each of those gets an equal share, because a step without tokens would have no weight in a merge.
    """

    def __init__(self, args: Any, state: Any, data: ScriptData | ScriptStream | None) -> None:
        if isinstance(data, ScriptData) and data.groups is not None:
            num_repeats = data.groups.num_repeats
        else:  # also for a stream, which has no sampler
            num_repeats = (getattr(args, "steps_per_generation", 0) or 0) * getattr(args, "num_iterations", 1)
        if not num_repeats:
            args.include_num_input_tokens_seen = "non_padding"
        self._steps_per_generation: int = math.ceil(num_repeats / args.gradient_accumulation_steps)
        self._seen: int = state.num_input_tokens_seen
        self._counted: int = self._seen
        self._steps_left = 0

    def take_step(self, seen: int) -> int:
        """Return the tokens of the step that has just ended, given the trainer's counter."""
        if seen != self._seen:
            self._seen, self._steps_left = seen, self._steps_per_generation
        share: int = (seen - self._counted) // max(1, self._steps_left)
        self._counted += share
        self._steps_left -= 1
        return share


def _calling_trainer() -> Trainer | None:
    """Return the trainer whose event is being handled. It passes neither itself nor its loss to callbacks."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(caller := frame.f_locals.get("self"), Trainer):
            return caller
        frame = frame.f_back
    return None


def _reset_patience() -> None:
    trainer = _calling_trainer()
    for callback in () if trainer is None else trainer.callback_handler.callbacks:
        if isinstance(callback, EarlyStoppingCallback):
            callback.early_stopping_patience_counter = 0


def _reported(logs: Any) -> dict[str, float]:
    return {
        name: value
        for name, value in (logs or {}).items()
        if isinstance(value, int | float) and not name.endswith(UNREPORTED_SUFFIXES)
    }


def _use_own_folder(args: Any) -> None:
    args.output_dir = own_folder(str(args.output_dir))
    if args.should_save:
        Path(args.output_dir).mkdir(parents=True, exist_ok=True)


def _check_supported(args: Any, state: Any, optimizer: Any) -> None:
    parallelism, name = args.parallelism_config, type(optimizer).__name__
    for is_used, what, remedy in (
        (args.deepspeed_plugin is not None, "DeepSpeed", "Use DDP or FSDP2"),
        (
            parallelism is not None and (parallelism.cp_enabled or parallelism.sp_enabled),
            "context or sequence parallelism",
            "Use DDP or FSDP2",
        ),
        (args.auto_find_batch_size, "auto_find_batch_size", "Set the batch size"),
        (state.is_hyper_param_search, "hyperparameter_search", "Start a run for each trial"),
        (
            name in {"LayerWiseDummyOptimizer", "Lomo", "AdaLomo"},
            f"{name}, which updates weights during the backward pass",
            "Use another optimizer",
        ),
    ):
        if is_used:
            raise UsageError(f"IslesCallback does not support {what}. {remedy}.")


def _describe_site(args: Any, loader: Any) -> dict[str, int]:
    accumulation = args.gradient_accumulation_steps
    return describe_site(loader, args.train_batch_size, accumulation=accumulation, num_ranks=args.world_size)


def _describe_data(args: Any, loader: Any) -> ScriptData | ScriptStream:
    if isinstance(getattr(loader, "dataset", None), IterableDataset):
        return _describe_stream(args, loader)
    if type(loader) is not DataLoaderShard:
        raise indivisible(f"dispatch_batches or a custom loader ({type(loader).__name__})")
    batches, num_ranks, is_split = loader.batch_sampler, 1, False
    if isinstance(batches, BatchSamplerShard):
        if not (batches.even_batches or batches.drop_last):  # the ranks' last batches may differ
            raise indivisible("even_batches=False")
        batches, num_ranks, is_split = batches.batch_sampler, batches.num_processes, batches.split_batches
    sampler = getattr(batches, "sampler", None)
    if is_grouped := is_plain(batches) and is_from("trl", "RepeatSampler", sampler):
        check_replaceable(loader.base_dataloader)
    rule = BatchRule() if is_grouped else batch_rule(loader.base_dataloader, batches)
    if not len(loader):
        raise UsageError("The training set has no full batch. Lower the batch size, or unset dataloader_drop_last.")
    batch_size, groups = batches.batch_size // (num_ranks if is_split else 1), None
    if is_grouped:
        batch_size, groups = args.train_batch_size, _describe_groups(sampler, batch_size * num_ranks)
    return ScriptData(
        loader.base_dataloader, batch_size, len(loader), args.gradient_accumulation_steps, num_ranks, groups, rule
    )


def _describe_stream(args: Any, loader: Any) -> ScriptStream:
    """Take the data set from the trainer, because the loader may have only this rank's part."""
    trainer = _calling_trainer()
    if trainer is None or not is_from("datasets", "IterableDataset", trainer.train_dataset):
        raise indivisible("an IterableDataset that is not from the datasets library")
    if type(trainer).get_train_dataloader is not Trainer.get_train_dataloader:
        raise indivisible(f"an IterableDataset in the custom loader of {type(trainer).__name__}")
    if private_names.node_split_of(trainer.train_dataset) is not None:
        raise indivisible("split_dataset_by_node")
    batch_size = args.train_batch_size // (args.world_size if trainer.accelerator.split_batches else 1)
    return ScriptStream(
        trainer.train_dataset,
        loader.base_dataloader,
        batch_size,
        args.gradient_accumulation_steps,
        args.world_size,
        is_dispatched=type(loader) is DataLoaderDispatcher,
    )


def _describe_groups(sampler: Any, num_rows: int) -> Groups:
    """Read TRL's `RepeatSampler`, of which all ranks together load `num_rows` at a time."""
    groups = Groups(sampler.batch_size, sampler.mini_repeat_count, sampler.repeat_count)
    if groups.num_rows != num_rows:
        raise indivisible(f"generation batches of {groups.num_rows} completions that are loaded {num_rows} at a time")
    warn_if_sequential(sampler)
    return groups
