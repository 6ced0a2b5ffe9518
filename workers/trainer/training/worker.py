"""The `isles worker` process: builds the task and model, joins the run, trains and drains."""

import gc
import os
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from threading import Event
from typing import Final, Literal

import torch
from torch import nn
from torch.optim import Optimizer

from isles.proto.config.loader import Config
from isles.proto.config.settings import RunSettings
from isles.proto.config.traits import Trait, names_with
from isles.proto.errors import ConfigError, FencedError, ManifestMismatchError, RefusedError, UnreachableError
from isles.proto.messages import Status
from isles.proto.observability.declaration import declare
from isles.proto.observability.disclosure import DataUse
from isles.proto.observability.forwarding import HOME_VARIABLE
from isles.proto.observability.logs import Logger, identify
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import KEPT_ELSEWHERE, Budget, RunRecord, SyncSettings
from isles.workers.learner.comm.learner_id import acquire_identity
from isles.workers.learner.comm.next_run import NextRun
from isles.workers.learner.comm.run_record import read_run_record, read_status
from isles.workers.learner.devices.memory import explain_out_of_memory
from isles.workers.learner.devices.room import release_cache
from isles.workers.learner.devices.selection import choose_device, choose_rank_device, log_device
from isles.workers.learner.identity import IdentityLock, learner_seed
from isles.workers.learner.learner import Learner
from isles.workers.learner.optimizers.inner import single_optimizer
from isles.workers.learner.seeding import worker_seed
from isles.workers.learner.session.trial import is_trial
from isles.workers.learner.settings import Precision, WorkerSettings
from isles.workers.sampling.stream import DataStream, as_stream
from isles.workers.trainer.models.overflow import Fp16OverflowError
from isles.workers.trainer.tasks.base import BaseTask
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import SOURCES, SPLIT_SKETCH, older_data_rules
from isles.workers.trainer.training.await_run import read_or_await
from isles.workers.trainer.training.batch_advice import BatchShape, batch_size_advice
from isles.workers.trainer.training.memory_fit import MemoryFit
from isles.workers.trainer.training.parallel.model import LocalModel, ReplicatedModel, ShardedModel
from isles.workers.trainer.training.parallel.ranks import SINGLE, Ranks, count_ranks, join_ranks
from isles.workers.trainer.training.precision import AUTOCAST_DTYPES, choose_precision
from isles.workers.trainer.training.private_order import Order, resume_order
from isles.workers.trainer.training.run_plan import (
    check_streaming_budget,
    plan_budget,
    plan_epochs,
    plan_sync,
    shared_tokens,
    site_tokens,
)
from isles.workers.trainer.training.run_task import (
    check_split,
    data_messages,
    explicit_settings,
    founding_task_settings,
    make_task,
    own_task_settings,
    shared_task_settings,
    task_kind,
    task_name,
)
from isles.workers.trainer.training.site_validation import SiteValidator
from isles.workers.trainer.training.step import InnerStep
from isles.workers.trainer.training.step_count import log_steps, plan_steps, token_unit
from isles.workers.trainer.training.threads import set_threads
from isles.workers.trainer.training.trainer import Trainer, TrainerRuntime, TrainerSettings

LOCKSTEP_SETTINGS: Final = set(names_with(WorkerSettings, Trait.LOCKSTEP))
"""Worker settings on which the training loop branches."""
MODEL_SETTINGS: Final = [name for pair in SOURCES.items() if pair[0] not in TaskSettings.data_fields() for name in pair]


def serve(config: Config, *, logger: Logger, should_stop: Event) -> int:
    """Run a worker until the run is finished or `should_stop` is set, then drain, leave and return 0.

    `config` has the sections worker, run, sync and task. The last three configure a new run. An existing run's record
    replaces them, and explicit settings must agree with it.

    Raises:
        UsageError: If the input or a setting (ConfigError) is invalid.
        RefusedError: If the broker refuses or fences (FencedError) this worker.
        UnreachableError: If the broker does not answer in time, or is lost for too long (BrokerLostError).
        NonFiniteError: If training diverges.
    """
    settings = config.section("worker", WorkerSettings)
    num_ranks = count_ranks(settings.parallel)
    device = choose_device(settings.device) if num_ranks == 1 else choose_rank_device(settings.device)
    try:
        with join_ranks(num_ranks, device) as ranks, explain_out_of_memory(device), ExitStack() as locks:
            set_threads(settings.threads, ranks)
            status = partial(read_status, settings.route, settings.join_timeout_seconds, should_stop.is_set)
            next_run = next_run_of(config, status, logger)
            identity = _share_identity(settings, should_stop, ranks, locks, next_run)
            identify(logger, name=identity.name + (f".rank{ranks.rank}" if ranks.rank else ""), region=settings.region)
            _Worker(config, settings, logger, should_stop, identity, next_run, device, ranks).work()
    except UnreachableError:
        if not should_stop.is_set():
            raise
    return 0


def next_run_of(config: Config, status: Callable[[], Status], logger: Logger) -> NextRun:
    settings, trusts_code = config.section("worker", WorkerSettings), own_task_settings(config).get("trust_remote_code")
    return NextRun(settings, status, logger, model_settings=MODEL_SETTINGS, trusts_code=bool(trusts_code))


def _share_identity(
    settings: WorkerSettings, should_stop: Event, ranks: Ranks, locks: ExitStack, next_run: NextRun
) -> IdentityLock:
    """Lock the learner ID on rank 0 until `locks` closes. Only that rank keeps the rejoin token."""
    held: list[IdentityLock] = []

    def lock() -> tuple[str, str]:
        identity = acquire_identity(
            settings.id,
            settings.checkpoint_dir,
            route=settings.route,
            region=settings.region,
            timeout_seconds=settings.join_timeout_seconds,
            should_stop=should_stop.is_set,
            on_locked=next_run.enter,
        )
        held.append(locks.enter_context(identity))
        return identity.name, identity.folder.name if identity.folder else ""

    name, subfolder = ranks.on_leader(lock)
    return held[0] if held else IdentityLock(name, settings.checkpoint_dir and settings.checkpoint_dir / subfolder)


_Outcome = Literal["done", "unfinished", "another run"]


@dataclass(frozen=True)
class _Worker:
    """One process: builds what the run trains, joins, trains, drains."""

    config: Config
    settings: WorkerSettings
    logger: Logger
    should_stop: Event
    identity: IdentityLock
    next_run: NextRun
    device: torch.device
    ranks: Ranks = SINGLE
    _logged_precisions: set[Precision] = field(default_factory=set)
    """Keeps a worker that prepares its task again from logging the same device twice, as if it had restarted."""

    def work(self) -> None:
        """Join or start the run and train to its end. Rejoin if rejected work leaves the budget unmet."""
        try:
            while self._join_and_train() == "unfinished":
                pass
        except Fp16OverflowError:
            if self.settings.precision != "auto":
                raise
        else:
            return
        # Outside the handler, whose traceback holds the model. The memory is planned again.
        text = "The model's activations overflow in fp16, and this GPU has no bf16, so it trains in fp32."
        self.logger.warning("model.prepared", text=text)
        replace(self, settings=self.settings.model_copy(update={"precision": "fp32"})).work()

    def _join_and_train(self) -> _Outcome:
        record = self._read_record()
        if record is not None:
            return self._train(record)
        try:
            outcome = self._train(None)
        except FencedError:
            raise
        except RefusedError, ManifestMismatchError:
            outcome = "another run"
        # Another worker started the run after the record was read, so its settings apply.
        return self._train(self._read_record()) if outcome == "another run" else outcome

    def _read_record(self) -> RunRecord | None:
        if is_trial():  # which has no broker
            return None

        def read() -> str:
            ask = partial(
                read_run_record,
                self.settings.route,
                self.settings.join_timeout_seconds,
                stated=explicit_settings(self.config),
                on_status=self.next_run.admit,
                should_stop=self.should_stop.is_set,
            )
            record = read_or_await(ask, self.config, self.logger, self.should_stop, self.next_run.must_await)
            return "" if record is None else record.model_dump_json()

        text = self.ranks.on_leader(read)
        return RunRecord.model_validate_json(text) if text else None

    def _train(self, record: RunRecord | None) -> _Outcome:
        """Train once. Return "another run" if a different worker's run record must be adopted first."""
        run = self.config.section("run", RunSettings)
        sync = self.config.section("sync", SyncSettings) if record is None else record.sync
        seed = run.seed if record is None else record.seed
        if sync.is_deterministic:
            make_deterministic()
        if record is None:
            check_streaming_budget(self.config)
        gc.collect()  # an earlier attempt's model is in reference cycles
        fit = MemoryFit(self.settings, self.device, self.ranks, self.identity.folder, self.logger)
        task = self._prepare_task(record, fit)
        if record is None and self._read_record() is not None:  # started while this worker prepared its data
            return "another run"
        budget = plan_budget(self.config, task) if record is None else record.budget
        sync = plan_sync(self.config, task, budget, self.ranks.size) if record is None else sync
        is_private = task.private_data
        data_seed = learner_seed(seed, self.identity.name, 0) if is_private else seed
        batches = as_stream(task.batches({}, data_seed))
        if self.ranks.size > 1:
            self._check_ranks(task, batches, seed, sync)
        model = self._build_model(task, seed)
        optimizer = single_optimizer(task.make_optimizer(model.module))
        shares = rate_fractions(optimizer)  # before a checkpoint overwrites the rates
        inner_step = InnerStep(task, model, optimizer, self.settings, fit.plan, fit.on_exceeded, fit.give_up_share)
        release_cache(self.device)  # loading and quantising leave blocks of sizes that no step uses
        for text in inner_step.notes:
            self.logger.info("model.prepared", text=text)
        with (
            closing(self._join(record, task, model.module, optimizer, sync, budget)) as learner,
            closing(self._reorder(task, learner, batches, data_seed)) as batches,
        ):
            found = learner.record
            if record is None and not _is_planned_run(found, task, sync, seed):
                return "another run"
            if record is None:
                check_split(found, task)  # another worker may have started the run
                self.next_run.note_created(found)
            self._log_run(task, learner, budget)
            if record is None:
                self._suggest_batch_size(task, found.budget, fit)
            own_seed = worker_seed(found, self.identity.name, learner.num_steps, is_private=is_private)
            torch.manual_seed(own_seed + self.ranks.rank)
            validator = SiteValidator(learner, task, model, self._precision(task), self.logger)
            trainer_settings = TrainerSettings(
                worker=self.settings,
                name=self.identity.name,
                rate_fractions=shares,
                is_deterministic=sync.is_deterministic,
                is_private=is_private,
                epochs=None if is_private else _epochs(task, batches, found.budget),
                budget=found.budget,
            )
            trainer = Trainer(
                learner,
                task,
                model,
                optimizer,
                batches,
                trainer_settings,
                TrainerRuntime(self.logger, self.should_stop.is_set),
                inner_step=inner_step,
                validator=validator if PRIVATE_SITES in found.features else None,
            )
            budget_reached = trainer.train()
            if not learner.drain() and budget_reached:
                # After a supervisor restarts this worker, it submits the checkpoint's work.
                raise UnreachableError(
                    f"The budget is reached, but the last work of worker {self.identity.name} was not merged within "
                    f"{self.settings.drain_timeout_seconds:g} s. Restart this worker once the broker and outer are "
                    "running."
                )
            if learner.is_finished:
                self.next_run.note_finished()
            return "unfinished" if budget_reached and not learner.is_finished else "done"

    def _log_run(self, task: BaseTask, learner: Learner, planned: Budget) -> None:
        """Say where the joined run differs from what a new one would be."""
        found = learner.record
        if any(learner.versions.values()) and (text := older_data_rules(found.task, found.task_settings)):
            self.logger.warning("data.older_rules", text=text)
        if found.budget != planned:
            log_steps(self.config, task, found.budget, self.ranks.size, self.logger, found)

    def _reorder(self, task: BaseTask, learner: Learner, batches: DataStream, public_seed: int) -> DataStream:
        """Return the data in the order of this start. Only the join shows whether a checkpoint applies."""
        if not task.private_data or learner.record.sync.is_deterministic:
            return batches
        batches.close()
        new = Order(seed=learner.data_seed, first_step=learner.num_steps, step_examples=self._examples_per_step(task))
        folder = self.identity.folder if batches.can_skip else None
        return as_stream(task.batches({}, self.ranks.on_leader(partial(resume_order, folder, new, public_seed))))

    def _suggest_batch_size(self, task: BaseTask, budget: Budget, fit: MemoryFit) -> None:
        settings = self.settings
        if self.device.type != "cuda" or (splitter := task.micro_batching) is None or settings.micro_batch_size:
            return
        num_learners = self.config.section("run", RunSettings).learners
        batches_at_once = settings.gradient_accumulation * self.ranks.size * num_learners
        tokens_per_batch = task.tokens_per_batch
        num_steps = (budget.tokens or 0) // (tokens_per_batch * batches_at_once)
        shape = BatchShape(splitter.config.batch_size, tokens_per_batch, splitter.example_tokens_max)
        if text := batch_size_advice(shape, num_steps, fit.fits_size):
            self.logger.info("model.prepared", text=text)

    def _check_ranks(self, task: BaseTask, batches: DataStream, seed: int, sync: SyncSettings) -> None:
        """Ranks on other machines have their own command lines and files, but must advance one stream in lockstep."""
        own = self.settings.model_dump(include=LOCKSTEP_SETTINGS) | sync.model_dump(mode="json")
        own |= {"seed": seed, "data digest": task.corpus_digest, "precision": self._precision(task)}
        own |= batches.lockstep_settings()
        self.ranks.check_equal({**shared_task_settings(task), "batch_size": task.settings.get("batch_size"), **own})

    def _precision(self, task: BaseTask) -> Precision:
        return choose_precision(self.settings.precision, self.device, task)

    def _build_model(self, task: BaseTask, seed: int) -> LocalModel:
        if self.ranks.size > 1 and self.settings.parallel == "fsdp":
            dtype = AUTOCAST_DTYPES.get(self._precision(task))
            # A custom task may fill its tensors in ways that torch does not see, such as through a numpy array.
            is_built_in = task.micro_batching is not None
            model = ShardedModel(lambda: task.build_model(seed), self.ranks, self.device, dtype, may_defer=is_built_in)
            for text in model.notes:
                self.logger.info("model.prepared", text=text)
            return model
        module = task.build_on(seed, self.device)
        return ReplicatedModel(module, self.ranks) if self.ranks.size > 1 else LocalModel(module)

    def _prepare_task(self, record: RunRecord | None, fit: MemoryFit) -> BaseTask:
        """Tokenise, plan the memory and download. This worker has no session yet, so no timeout is running."""

        def before_weights(task: BaseTask) -> None:
            self._declare_data(record, task)
            if (precision := self._precision(task)) not in self._logged_precisions:
                self._logged_precisions.add(precision)
                log_device(self.device, self.logger, precision=precision)
            summary, warnings = data_messages(task)
            budget = plan_budget(self.config, task) if record is None else record.budget
            log_steps(self.config, task, budget, self.ranks.size, self.logger, record)
            if summary:
                self.logger.info("data.prepared", text=summary)
            for text in warnings:
                self.logger.warning("data.warning", text=text)
            fit.choose(task)

        self._declare_data(record)
        task = make_task(record, task_name(self.config), own_task_settings(self.config), before_weights)
        epochs = self.config.section("run", RunSettings).epochs
        if record is not None and epochs is not None and not task.private_data:
            tokens = plan_budget(self.config, task).tokens
            if difference := record.first_difference({"budget.tokens": tokens}):
                raise ConfigError(f"--epochs {epochs:g} is not the budget of run {record.run}: " + difference)
        return task

    def _declare_data(self, record: RunRecord | None, task: BaseTask | None = None) -> None:
        """Tell a supervisor whether errors may quote private data. Call it before and after the task is built.

        Away from home, a worker's own files are private unless they have the run's digest, which building checks.
        """
        own = own_task_settings(self.config)
        is_private = own.get("private_data") if task is None else task.private_data
        is_home = self.settings.invite is None and (self.settings.key is None or HOME_VARIABLE in os.environ)
        has_own_files = not is_home and any(own.get(name) for name in ("data", "eval_data", "corpus"))
        if is_private or (record and (record.has_private_data or (has_own_files and not record.corpus_digest))):
            declare(DataUse.PRIVATE)
        elif task is None and (has_own_files or not task_kind(self.config).is_built_in):
            declare(DataUse.UNCHECKED)
        elif record is not None or is_home:  # another site's worker may just be early for a private run
            declare(DataUse.SHARED)

    def _examples_per_step(self, task: BaseTask) -> int | None:
        batch_size = task.settings.get("batch_size")
        batches_at_once = self.settings.gradient_accumulation * self.ranks.size
        return batch_size * batches_at_once if isinstance(batch_size, int) else None

    def _join(
        self,
        record: RunRecord | None,
        task: BaseTask,
        model: nn.Module,
        optimizer: Optimizer,
        sync: SyncSettings,
        budget: Budget,
    ) -> Learner:
        run = self.config.section("run", RunSettings)
        learner = Learner(
            model,
            optimizer,
            process_group=torch.distributed.group.WORLD if self.ranks.size > 1 else None,
            broker=self.settings.route,
            learner=self.identity.name,
            rejoin=self.identity.rejoin,
            region=self.settings.region,
            run=run.id if record is None else record.run,
            sync=sync,
            budget=budget,
            seed=run.seed,
            task=task_name(self.config) if record is None else record.task,
            task_settings=founding_task_settings(task) if record is None else shared_task_settings(task),
            corpus_digest=(record or task).corpus_digest,  # `make_task` has compared them, except for a demo
            private_data=task.private_data,
            num_examples=task.num_train_examples if task.private_data else None,
            batch_size=self._examples_per_step(task) if task.private_data else None,
            stated=explicit_settings(self.config),
            device_copies=self.settings.device_copies,
            checkpoint_dir=self.identity.folder,
            checkpoint_seconds=self.settings.checkpoint_seconds,
            join_timeout_seconds=self.settings.join_timeout_seconds,
            drain_timeout_seconds=self.settings.drain_timeout_seconds,
            broker_timeout_seconds=self.settings.broker_timeout_seconds,
            should_stop=self.should_stop.is_set,
            log=self.logger,
        )
        options = learner.engine.options
        assert options.new_run is not None
        options.new_run = replace(options.new_run, stretch_tokens=shared_tokens(task), token_unit=token_unit(task))
        options.hello = options.hello.changed(store=self.next_run.store)  # whose record the task was built from
        options.planned_steps = plan_steps(self.config, task, budget, self.ranks.size, record)
        if task.private_data:  # the broker adds up the sites
            tokens, epochs = site_tokens(task), plan_epochs(self.config, task)
            options.hello = options.hello.changed(tokens_per_epoch=tokens)
            options.new_run = replace(options.new_run, tokens_per_epoch=tokens, epochs=epochs)
        learner.engine.start(is_script=False)
        return learner


def _is_planned_run(record: RunRecord, task: BaseTask, sync: SyncSettings, seed: int) -> bool:
    """Return whether the run that a worker has joined is the one that it would have created."""
    # The join may have chosen the fragments.
    recorded_sync = sync.model_copy(update=dict.fromkeys(KEPT_ELSEWHERE) | {"num_fragments": record.sync.num_fragments})
    return (
        record.seed == seed
        and record.sync.fixed_values() == recorded_sync.fixed_values()
        and {name: value for name, value in record.task_settings.items() if name != SPLIT_SKETCH}
        == shared_task_settings(task)
        and record.corpus_digest == task.corpus_digest
    )


def _epochs(task: BaseTask, batches: DataStream, budget: Budget) -> float | None:
    """Return the budget in passes over the data, if the stream can count them."""
    tokens_per_epoch = task.tokens_per_epoch if batches.has_epochs else None
    return budget.tokens / tokens_per_epoch if budget.tokens and tokens_per_epoch else None


def rate_fractions(optimizer: Optimizer) -> list[float]:
    """Return each parameter group's learning rate as a fraction of the highest."""
    rates = [float(group.get("lr") or 0.0) for group in optimizer.param_groups]
    highest = max(rates)
    return [rate / highest if highest else 1.0 for rate in rates]


def make_deterministic() -> None:
    """Make results bit-reproducible, with deterministic kernels and one thread for a fixed summation order."""
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True)
    torch.set_num_threads(1)
