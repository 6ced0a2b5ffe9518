"""Make a `transformers.Trainer`, or a subclass such as TRL's `SFTTrainer`, a learner of a run."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any, Final

from accelerate.data_loader import BatchSamplerShard, DataLoaderShard, SeedableRandomSampler
from accelerate.optimizer import AcceleratedOptimizer
from torch.utils.data import IterableDataset
from transformers import TrainerCallback

from isles.proto.errors import UsageError
from isles.workers.integrations.loaders import check_divisible, indivisible
from isles.workers.integrations.schedulers import DrivenScheduler
from isles.workers.integrations.script import Script, ScriptData
from isles.workers.integrations.session import Session, check_options, own_folder
from isles.workers.learner import Learner

UNREPORTED_SUFFIXES: Final = ("epoch", "learning_rate", "num_input_tokens_seen", "_runtime", "_per_second")
"""Logged values that isles measures itself, or that mean nothing for the whole run."""


class IslesCallback(TrainerCallback):  # type: ignore[misc]
    """Makes a `transformers.Trainer` or TRL `SFTTrainer` a learner. All ranks of the trainer form one learner.

    The callback divides the data among learners, counts tokens, drives the script's scheduler by the run's progress,
    and stops the trainer when the run is finished. Without a budget, the learners share the script's `max_steps` or
    epochs. `train()` raises `UsageError` for a loader, scheduler or strategy that cannot work this way.

    Example:
        With `ISLES_WORKER__BROKER=tcp://host:7700`:

            Trainer(model, args, train_dataset=dataset, callbacks=[IslesCallback()]).train()

    Args:
        private_data: Keep the script's loader, because each learner has different data already. Requires a budget.
        options: Keyword arguments of `Learner`, such as `broker`, `learner`, `budget` and `sync`.
    """

    def __init__(self, *, private_data: bool = False, **options: Any) -> None:
        check_options(options)
        self._private_data = private_data
        self._options = options
        self._session: Session | None = None
        self._is_resuming = False
        self._logged: dict[str, float] = {}
        """What the trainer has logged since the last step. Callbacks see the loss only there."""
        self._tokens_seen: int | None = None
        """The trainer's token counter at the last step; None if examples are counted."""

    @property
    def learner(self) -> Learner:
        """The learner of the current or last `train()` call."""
        return self._started.learner

    def on_init_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        _use_own_folder(args)  # before `train` looks for the last checkpoint

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self._session is not None:  # the trainer tells no callback of an exception
            self._session.close()
        model, optimizer, loader = objects["model"], objects["optimizer"], objects["train_dataloader"]
        while isinstance(optimizer, AcceleratedOptimizer):
            optimizer = optimizer.optimizer
        _check_supported(args, state, optimizer)
        _use_own_folder(args)  # `add_callback` skips `on_init_end`
        self._is_resuming = state.global_step > 0
        script = Script(
            model,
            optimizer,
            [DrivenScheduler(objects["lr_scheduler"])],
            None if self._private_data else _describe_data(args, loader),
            first_step=state.global_step,
            num_steps=state.max_steps,
            world_size=args.world_size,
        )
        self._session = session = Session(script, self._options)
        if session.loader is not None:
            loader.base_dataloader = session.loader
            args.ignore_data_skip = True  # the broker knows the position
        self._tokens_seen = None
        if not session.tokens_per_example and getattr(model, "main_input_name", "input_ids") == "input_ids":
            args.include_num_input_tokens_seen = "non_padding"
            self._tokens_seen = state.num_input_tokens_seen
        control.should_training_stop |= session.is_over

    def on_step_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self._is_resuming:  # the trainer has restored the generators of a checkpoint that learners may share
            self._is_resuming = False
            self._started.reseed()

    def on_substep_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._started.end_batch(args.train_batch_size)

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if self._started.is_over:  # the trainer checks for a stop only after its first batch
            objects["model"].zero_grad(set_to_none=True)

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        session = self._started
        if not session.is_over:
            session.end_batch(args.train_batch_size)
            logged, self._logged = self._logged, {}
            session.step(self._count_tokens(args, state), logged)
        if session.is_over:  # end as the trainer does at max_steps
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps" and args.eval_delay <= state.global_step
            control.should_save |= args.save_strategy == "steps"
        self._leave_if_stopping(control)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **objects: Any) -> None:
        if self._session is not None and not self._session.is_over:
            self._logged |= {
                name: value
                for name, value in (logs or {}).items()
                if isinstance(value, int | float) and not name.endswith(UNREPORTED_SUFFIXES)
            }

    def on_epoch_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._leave_if_stopping(control)
        if not self._started.is_over:
            self.learner.wait_for_snapshot()  # the best checkpoint may be loaded before the next event

    def on_evaluate(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._leave_if_stopping(control)

    def on_save(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._leave_if_stopping(control)

    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        session = self._started
        if not session.is_over and args.load_best_model_at_end and state.best_model_checkpoint is not None:
            session.close()  # the jump to older weights must not be submitted as training
            warnings.warn(
                "The trainer loaded its best checkpoint before the last steps were submitted, so they are dropped. "
                "Put IslesCallback after the callback that stops training.",
                stacklevel=2,
            )
        session.leave()

    @property
    def _started(self) -> Session:
        if self._session is None:
            raise UsageError("IslesCallback has no learner yet. Call trainer.train() first.")
        return self._session

    def _leave_if_stopping(self, control: Any) -> None:
        """Leave as soon as a stop is known: `load_best_model_at_end` replaces the weights before `on_train_end`."""
        if control.should_training_stop and self._session is not None:
            self._session.leave()

    def _count_tokens(self, args: Any, state: Any) -> int | None:
        if self._tokens_seen is None:
            return None
        if not state.num_input_tokens_seen:  # the batches have no input_ids
            args.include_num_input_tokens_seen, self._tokens_seen = "no", None
            return None
        total, self._tokens_seen = state.num_input_tokens_seen - self._tokens_seen, state.num_input_tokens_seen
        # The trainer sums over all ranks, including those that share a batch.
        return int(total * self.learner.data_world_size // args.world_size) if self.learner.data_rank == 0 else 0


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


def _describe_data(args: Any, loader: Any) -> ScriptData:
    if isinstance(getattr(loader, "dataset", None), IterableDataset):
        raise indivisible("an IterableDataset")
    if type(loader) is not DataLoaderShard:
        raise indivisible(f"dispatch_batches or a custom loader ({type(loader).__name__})")
    batches, num_ranks, is_split = loader.batch_sampler, 1, False
    if isinstance(batches, BatchSamplerShard):
        if not batches.even_batches:
            raise indivisible("even_batches=False")
        batches, num_ranks, is_split = batches.batch_sampler, batches.num_processes, batches.split_batches
    check_divisible(loader.base_dataloader, batches, SeedableRandomSampler)
    if not len(loader):
        raise UsageError("The training set has no full batch. Lower the batch size, or unset dataloader_drop_last.")
    batch_size = batches.batch_size // (num_ranks if is_split else 1)
    return ScriptData(loader.base_dataloader, batch_size, len(loader), args.gradient_accumulation_steps, num_ranks)
