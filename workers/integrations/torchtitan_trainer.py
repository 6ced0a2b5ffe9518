"""Make torchtitan's `Trainer` a learner of a run. It keeps its parallelism, schedule and checkpoints."""

import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final

from datasets import Dataset
from torch import Tensor, distributed, nn
from torch.utils.data import DataLoader
from torchtitan.config import ConfigManager
from torchtitan.hf_datasets.text_datasets import ChatDataLoader, HuggingFaceTextDataLoader
from torchtitan.observability.structured_logger import init_structured_logger
from torchtitan.tools.logging import init_logger
from torchtitan.trainer import Trainer

from isles.proto.errors import BrokerLostError, UsageError
from isles.workers.integrations.output_folders import own_folder
from isles.workers.integrations.packed_stream import PackedStream, RankDocuments
from isles.workers.integrations.script import Script
from isles.workers.integrations.session import FrameworkSession
from isles.workers.learner import private_names
from isles.workers.learner.rates.schedulers import DrivenScheduler
from isles.workers.learner.stop.signals import DeferredSignals, signal_exit
from isles.workers.learner.tensors.dtensors import local

MAP_STYLE_SHARDS: Final = 256
"""Parts of a data set that is not streamed. It gives cursors their meaning, so stored runs depend on it."""


def train_from_arguments() -> None:
    """Run the job that torchtitan's command-line arguments describe."""
    init_logger()
    config = ConfigManager().parse_args()
    _check_supported(config)
    config.dump_folder = own_folder(config.dump_folder)
    if config.checkpoint.folder.startswith("/") or "://" in config.checkpoint.folder:  # outside the dump folder
        config.checkpoint.folder = own_folder(config.checkpoint.folder)
    init_structured_logger("training", config.dump_folder, enable=config.debug.enable_structured_logging)
    trainer = IslesTrainer(config)
    try:
        trainer.train()
    finally:
        trainer.close()
    distributed.destroy_process_group()


class IslesTrainer(Trainer):  # type: ignore[misc]
    """Trains until the run is finished. `step` counts this learner's steps, and the schedule follows the run."""

    def __init__(self, config: Any) -> None:
        config.checkpoint.exclude_from_loading += ["dataloader", "lr_scheduler"]  # the run has both positions
        config.dataloader.num_workers = 0  # a worker process could not lease
        super().__init__(config)
        self._data = self._describe_data()
        self._batches = self.batch_generator(self._data.loader)
        self._schedulers = [DrivenScheduler(scheduler) for scheduler in self.lr_schedulers]
        self._session: FrameworkSession | None = None
        self._signals = DeferredSignals(IslesTrainer.train.__code__)
        self._loss: Tensor | None = None
        self._exit: BaseException | None = None
        """Raised once torchtitan has saved its checkpoint."""

    def train(self) -> None:
        try:
            super().train()
            self.checkpointer.maybe_wait_for_saving()
        finally:
            self._signals.restore()
            if self._session is not None:
                self._session.close()
        if self._exit is not None:
            raise self._exit

    def should_continue_training(self) -> bool:
        return self._session is None or not self._session.is_over

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        session = self._session or self._join()  # only now has torchtitan loaded its checkpoint
        if not session.is_over:
            self._take_step(session)
        if session.stop_signal:
            self._exit = signal_exit(session.stop_signal)
        if session.holds_final_weights:  # make this the last step, which torchtitan then saves and validates
            self.config.training.steps = self.step
            if self.config.validator.enable:
                self.validator.config.freq = 1
        elif session.is_over:  # save a checkpoint to resume from
            self.checkpointer.interval = 1

    def forward_backward_step(self, **batch: Any) -> Tensor:
        loss: Tensor = super().forward_backward_step(**batch)
        if not self.parallel_dims.pp_enabled or self.pp_has_last_stage:
            share = local(loss.detach()) * self._data.num_ranks  # torchtitan sums over ranks, and isles averages
            self._loss = share if self._loss is None else self._loss + share
        return loss

    def _join(self) -> FrameworkSession:
        script = Script(
            _merge_stages(self.model_parts),
            list(self.optimizers),
            self._schedulers,
            self._data,
            first_step=self.step - 1,
            num_steps=self.config.training.steps,
            world_size=distributed.get_world_size(),
            tokenizer=self.tokenizer,
            folders=[self.config.dump_folder],
        )
        self._session = session = FrameworkSession(script, {}, read_signal=lambda: self._signals.received)
        self._signals.replace_sigterm(None)
        self._signals.install()
        session.tokens_per_example = 0  # count tokens, because learners may differ in their sequence length
        self.config.training.steps = sys.maxsize  # the run decides which step is the last
        return session

    def _take_step(self, session: FrameworkSession) -> None:
        batches = self._data.documents.take_step(self._batches, self._data.accumulation)
        self._loss = None
        super().train_step(iter(batches))
        num_states = self._count_optimizer_states()
        try:
            session.step(sum(labels.numel() for _, labels in batches), {"loss": self._loss})
        except BrokerLostError as error:
            self._exit = error
        # A rollback drops optimizer state until the next step, and torchtitan cannot load a checkpoint that lacks any.
        may_save = session.is_over or self.step % self.config.checkpoint.interval == 0
        is_incomplete = self._count_optimizer_states() < num_states and not session.holds_final_weights
        self.checkpointer.load_only = self.config.checkpoint.load_only or (
            may_save and self._data.documents.on_any_rank(is_incomplete)
        )

    def _count_optimizer_states(self) -> int:
        return sum(len(optimizer.state) for optimizer in self.optimizers)

    def _describe_data(self) -> PackedStream:
        """Build the job's loader for the whole data set, and make it pack this rank's leased documents instead."""
        own, length = self.dataloader, self.config.training.seq_len
        packer = self.config.dataloader.build(
            dp_world_size=1, dp_rank=0, tokenizer=self.tokenizer, seq_len=length, local_batch_size=own.batch_size
        ).dataset
        dataset = private_names.documents_of(packer)
        if isinstance(dataset, Dataset):
            dataset = dataset.to_iterable_dataset(min(len(dataset), MAP_STYLE_SHARDS))
        packer._data = documents = RankDocuments(own.dp_rank, own.dp_world_size)  # noqa: SLF001 - looked up above
        return PackedStream(
            dataset,
            DataLoader(packer, own.batch_size, collate_fn=own.collate_fn, pin_memory=own.pin_memory),
            own.batch_size,
            self.gradient_accumulation_steps * self.num_pipeline_parallel_microbatches,
            own.dp_world_size,
            is_dispatched=False,
            documents=documents,
            sequence_length=length,
        )


def _merge_stages(stages: Sequence[nn.Module]) -> nn.Module:
    """Return one module with the layers of a rank's pipeline stages, under their names in the whole model."""
    if len(stages) == 1:
        return stages[0]
    children = defaultdict(list)
    for stage in stages:
        for name, child in stage.named_children():
            children[name].append(child)
    return nn.ModuleDict({name: _merge_stages(parts) for name, parts in children.items()})


def _check_supported(config: Any) -> None:
    loader = type(config.dataloader)
    for is_used, what, remedy in (
        (type(config) is not Trainer.Config, type(config).__qualname__, "Use a configuration of the plain Trainer"),
        (
            loader not in (HuggingFaceTextDataLoader.Config, ChatDataLoader.Config),
            loader.__qualname__,
            "Use HuggingFaceTextDataLoader or ChatDataLoader, and mix sources with datasets.interleave_datasets",
        ),
        (config.parallelism.context_parallel_degree > 1, "context parallelism", "Use tensor parallelism"),
        (config.checkpoint.create_seed_checkpoint, "create_seed_checkpoint", "Create it with torchtitan.train"),
        (
            config.comm.mode in ("fake_backend", "local_tensor"),
            f"comm.mode={config.comm.mode}",
            "Do dry runs with torchtitan.train",
        ),
    ):
        if is_used:
            raise UsageError(f"isles.torchtitan does not support {what}. {remedy}.")
