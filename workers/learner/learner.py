"""Connect a PyTorch training loop to an isles run.

Loop over `Learner.steps` or `Learner.epochs`, or call `Learner.step` after each optimizer step. Synchronisation runs in
the background. A step costs its checks, one subtraction when a version has arrived, and one fragment copy to the host
if no other thread can make it. During an outage, training continues for up to a fifth of the run, and the work is
submitted later.

`Learner` holds the public API and its documentation. It passes each call on to a session: `session.local` in a single
process, or `session.ranks` if several ranks train the model. `isles.Learner` is a subclass that adds the two loops,
in `isles.workers.integrations.loops.learner`, since they are built on the callbacks' leases.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, NoReturn, Self, SupportsFloat, SupportsInt

import msgpack
import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from isles.proto.client.route import Route
from isles.proto.errors import BrokerLostError, NonFiniteError, UsageError
from isles.proto.messages import Hello, ShardGroup, Workload
from isles.proto.observability.logs import Logger
from isles.proto.run.features import AUTO_OUTER_STEP, STEP_SCALING
from isles.proto.run.local_tensors import as_settings, parse_patterns
from isles.proto.run.manifest import Manifest
from isles.proto.run.record import Budget, RunRecord, Scalar, SyncSettings
from isles.proto.run.sites import InferredSize
from isles.proto.runtime.advice import advised
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import ClientTransport
from isles.workers.learner.checks.check import Check
from isles.workers.learner.checks.local_training import missing_folder
from isles.workers.learner.checks.owner import Checks
from isles.workers.learner.environment import (
    FROM_ENV,
    FromEnv,
    default_run,
    resolve_broker_timeout,
    resolve_connection,
    worker_settings,
)
from isles.workers.learner.identity import learner_seed, new_incarnation
from isles.workers.learner.loader_signals import protect_loader_workers
from isles.workers.learner.loop.average_tensors import AverageTensors
from isles.workers.learner.loop.averages import LATE_START, AverageHorizon, UndeclaredAverage
from isles.workers.learner.loop.generators import ScriptGenerators
from isles.workers.learner.loop.loader_hooks import LoaderHooks
from isles.workers.learner.loop.own_counts import OwnCounts
from isles.workers.learner.loop.own_schedule import OwnSchedule
from isles.workers.learner.loop.signals import DeferredSignals, close_gate, is_stop_due, stop_after_error, stop_loops
from isles.workers.learner.loop.step_gate import StepGate
from isles.workers.learner.optimizers.inner import as_optimizers
from isles.workers.learner.optimizers.step_scaling import StepScaler, rate_limit
from isles.workers.learner.privacy.budget import PrivacyBudget
from isles.workers.learner.privacy.guard import PrivacyGuard
from isles.workers.learner.seeding import DATA_SEEDS, script_seed
from isles.workers.learner.session.components import Components
from isles.workers.learner.session.interface import LearnerSession
from isles.workers.learner.session.local import LocalSession
from isles.workers.learner.session.options import (
    Options,
    check_names,
    is_async,
    resolve_checkpoint_dir,
    resolve_new_run,
    site_size,
)
from isles.workers.learner.session.ranks import RankSession
from isles.workers.learner.session.saved_state import parse_state
from isles.workers.learner.session.trial import TrialSession, is_trial
from isles.workers.learner.sync.counters import parse_shards
from isles.workers.learner.telemetry import read_metrics
from isles.workers.learner.tensors.local_tensors import find_local_tensors


class Learner:
    """Synchronises a PyTorch model with the other workers of a run, in the background.

    The constructor starts nothing. `steps` and `epochs` join the run, and end it with the final weights. A loop that
    calls `step` itself goes into a `with` block instead: entering it joins, and leaving it submits the remaining work.
    Arguments that default to `FROM_ENV` are read from the variables of `isles worker`. An explicit argument wins,
    even if it is None, and an empty variable counts as unset.

    If the broker has no run yet, a worker with a budget starts one, with its own weights as version 0. Otherwise
    the existing run's weights, settings and budget apply, with a warning if this worker's budget is larger.

    The ranks of a DDP or DTensor model form one worker. Create a `Learner` on each, and call `start`, `step`, `flush`,
    `request_shards`, `drain`, `load_final_weights`, `poll` and `broadcast` on all in the same order. Properties are
    then equal on all ranks, except `data_rank` and `data_seed`, and change only in those calls. The first rank leads:
    it talks to the broker and logs.

    Joining gives each worker its own random numbers, so that copies of a seeded script train on different batches. It
    reseeds torch, NumPy and `random`, and reshuffles each `DataLoader` that has a seed of its own. Make what must be
    equal on all workers, such as a validation split, before that. A worker stops if its batches still equal
    another's, if it has split the same rows differently, or if it orders a set under another `PYTHONHASHSEED`.

    Unless the script handles SIGTERM or SIGINT itself, the next `step` submits the remaining work, writes a checkpoint,
    and exits with 143 or 130. That stops every learner of the process, on any thread. If no step ends within 45 s of
    SIGTERM, the last one is saved if it is still intact, and the process exits. A second signal acts at once.

    In a new run, a low learning rate of Adam is multiplied by the effective number of workers inside
    `optimizer.step()`, so that they move the weights as far as one would on the same data.
    `sync=SyncSettings(step_scaling=False)` turns that off.

    The errors that its methods raise are in `isles.proto.errors`. All are subclasses of `isles.IslesError`.

    Example:
        Under `isles up`, or with `ISLES_WORKER__BROKER=tcp://host:7700`:

            learner = Learner(model, optimizer)
            for step in learner.steps(10_000):
                loss(model, next(batches)).backward()
                optimizer.step()
                optimizer.zero_grad()

    Args:
        model: The model to train, already on its device.
        optimizer: The inner optimizer, or a list of all of them. They must train only parameters of `model`.
        scheduler: The script's torch scheduler, or a list of all of them. The worker steps it by the run's progress,
            and the script's own `scheduler.step()` has no effect. `ReduceLROnPlateau` is left to the script.
        scheduler_steps: The length of the whole training in the scheduler's unit, steps or epochs, such as its `T_max`
            or `num_training_steps`. A list has one number for each scheduler. `steps` and `epochs` need none: there,
            the unit follows from where the script calls `scheduler.step()`. `"own"` leaves the rate to the script,
            unchecked, as for a schedule that is sized for this worker's own steps.
        ema: The script's moving average of the weights: a module, or a list or dict of tensors. The script keeps
            updating it. The worker adds the decay for the other workers' steps, and keeps it in its checkpoint.
        local_tensors: Names or shell-style patterns of modules, parameters and buffers that never leave this worker,
            such as `["head", "*.norm"]`. They train with `optimizer`, may differ in shape between workers, and are
            saved only in `checkpoint_dir`. Pass None for that if the script saves them itself, with `state_dict`. All
            workers of a run must give the same patterns.
        process_group: The ranks that form this worker. Defaults to those of the model's DDP wrapper or device meshes,
            or else this process alone. Required for pipeline stages.
        invite: File from `isles invite`, which provides `broker`, `key` and `region`. Defaults to
            `ISLES_WORKER__INVITE`.
        broker: The broker's address, or a `Route` with its own key and optional relay. Defaults to
            `ISLES_WORKER__BROKER` and `ISLES_WORKER__RELAY`, or else a broker on this machine.
        key: Key file from `isles keys`. Defaults to `ISLES_WORKER__KEY`, or else none. Ignored if `broker` is a
            `Route`.
        learner: Worker ID, unique in the run and stable across restarts. Defaults to `ISLES_WORKER__ID`. Without an
            ID, the broker assigns one if there is a key; otherwise a unique one is derived from the host name.
            Either is reused after a restart if there is a checkpoint folder.
        region: Region name for status output and relays. Defaults to `ISLES_WORKER__REGION`, or else `local`.
        run: Run name. Defaults to `ISLES_RUN__ID`. If empty, the worker joins the broker's run, or names a new one
            `main`.
        sync: Sync settings of a new run. Defaults to the `ISLES_SYNC__*` variables, or else automatic ones.
        budget: Length of a new run. Defaults to `ISLES_RUN__TOKENS` or `ISLES_RUN__ROUNDS`. `steps` and `epochs`
            set it themselves. Otherwise a worker without a budget waits for another one to start the run.
        seed: Seed to record for a new run. Defaults to `ISLES_RUN__SEED`, or else 1.
        num_shards: Number of data shards to request on joining. See `shards`.
        private_data: Each site trains on its own data. A new run then weighs sites by `num_examples`, whatever their
            speed, and slows one that would take more than its share of the steps. A site is the workers
            that share a key.
        num_examples: Number of training examples at this site, with `private_data`. None if unknown, as for a stream.
        batch_size: Examples per step over all ranks, with `private_data`. Used only to show the passes over the data.
        privacy: This site's limit on differential privacy, for a model and an optimizer from Opacus. Implies
            `private_data`, and `num_examples` defaults to the size of the data set.
        checkpoint_dir: Folder for the checkpoint that a restart resumes from. Defaults to
            `ISLES_WORKER__CHECKPOINT_DIR`, or else no checkpoints. If both this argument and `learner` are passed,
            the folder belongs to this worker alone. Otherwise each worker locks its own subfolder.
        checkpoint_seconds: Minimum time between checkpoints. It grows if copying would take over 1% of the time.
            Defaults to 10, or as long as it takes to write at most 3 MB/s on average. That limit does not apply in an
            outage, or with `private_data`, `local_tensors` or a deterministic run.
        join_timeout_seconds: Longest wait without progress while joining the run, and for the other ranks.
        drain_timeout_seconds: Longest wait without progress for the remaining work to be merged when leaving.
        broker_timeout_seconds: Longest time without a broker. `step` or `flush` then writes a checkpoint and
            raises `BrokerLostError`. Defaults to `ISLES_WORKER__BROKER_TIMEOUT_SECONDS`, or else 0: no limit.
        should_stop: Polled while waiting to join, for a round or for the final weights.
            True ends the wait and sets `stop_requested`.
        log: Receives log events. By default, warnings, errors, the progress of a long join and the start of step
            scaling go to standard error.

    Advanced:
        rejoin: Token issued with a broker-assigned ID, required to pass that ID as `learner`.
        task: Task name to record for a new run, so that workers and evaluators can build the same model.
        task_settings: Task settings to record for a new run.
        corpus_digest: Digest of the training data. A new run records it, and a worker with another one is refused.
        stated: Values that an existing run must match, by dotted key of the run record, such as
            `sync.interval_steps`.
        device_copies: `async` computes a round on the GPU. `blocking` copies the parameters to the host instead, in
            the training thread. Defaults to `ISLES_WORKER__DEVICE_COPIES`, or else `async`.
        connect: Creates a transport to use instead of ZeroMQ, for example in tests.
        clock: Source of time. Defaults to the system clock.

    Raises:
        ConfigError: If `learner`, `region` or `run` is not a valid name, a variable that is read or `scheduler_steps`
            is invalid, or nothing would save `local_tensors`.
    """

    _is_own_loop = True
    """False for the callbacks and the built-in trainer, which see to generators, schedulers and signals themselves."""
    _horizon: AverageHorizon | None = None
    _calls_step = True
    """Whether the script calls `step`. False once it has begun `steps` or `epochs`."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        scheduler: Any = None,
        scheduler_steps: int | Sequence[int] | Literal["own"] | None = None,
        ema: Any = None,
        local_tensors: str | Sequence[str] = (),
        process_group: ProcessGroup | None = None,
        invite: Path | str | FromEnv | None = FROM_ENV,
        broker: str | Route | FromEnv = FROM_ENV,
        key: Path | FromEnv | None = FROM_ENV,
        learner: str | FromEnv | None = FROM_ENV,
        rejoin: str = "",
        region: str | FromEnv = FROM_ENV,
        run: str | FromEnv = FROM_ENV,
        sync: SyncSettings | FromEnv | None = FROM_ENV,
        budget: Budget | FromEnv | None = FROM_ENV,
        seed: int | FromEnv = FROM_ENV,
        task: str = "",
        task_settings: Mapping[str, Scalar] | None = None,
        corpus_digest: str = "",
        stated: Mapping[str, Scalar] | None = None,
        num_shards: int = 0,
        checkpoint_dir: Path | str | FromEnv | None = FROM_ENV,
        checkpoint_seconds: float | None = None,
        join_timeout_seconds: float = 120.0,
        drain_timeout_seconds: float = 60.0,
        should_stop: Callable[[], bool] = lambda: False,
        log: Logger | None = None,
        connect: Callable[[], ClientTransport] | None = None,
        clock: Clock | None = None,
        device_copies: str | FromEnv = FROM_ENV,
        broker_timeout_seconds: float | FromEnv = FROM_ENV,
        private_data: bool = False,
        num_examples: int | None = None,
        batch_size: int | None = None,
        privacy: PrivacyBudget | None = None,
    ) -> None:
        name = (worker_settings("id").id or None) if isinstance(learner, FromEnv) else learner
        route, region = resolve_connection(invite, broker, key, region)
        run = default_run() if isinstance(run, FromEnv) else run
        check_names(learner=name, region=region, run=run or None)
        patterns = parse_patterns(local_tensors)
        task_settings = {**(task_settings or {}), **as_settings(patterns)}
        clock = clock or SystemClock()
        folder = resolve_checkpoint_dir(checkpoint_dir)
        if patterns and folder is None and checkpoint_dir is not None:
            raise missing_folder(patterns)
        self._schedule = OwnSchedule(
            as_optimizers(optimizer), scheduler, scheduler_steps if self._is_own_loop else "own"
        )
        self._signals = signals = DeferredSignals()
        guard = None if privacy is None else PrivacyGuard(privacy, model, as_optimizers(optimizer), clock)
        if guard is not None:
            optimizer, private_data = guard.inner_optimizer, True
            num_examples, batch_size = num_examples or guard.num_examples, batch_size or guard.batch_size
        self._checks = Checks(model, as_optimizers(optimizer), patterns)
        self._options = Options(
            model=model,
            optimizers=as_optimizers(optimizer),
            local_tensors=patterns,
            checks=self._checks,
            process_group=process_group,
            has_async_copies=is_async(device_copies),
            route=route,
            hello=Hello(
                role="worker",
                id=name or "",
                rejoin=rejoin,
                region=region,
                run=run,
                incarnation=new_incarnation(),
                stated=dict(stated or {}),
                num_examples=site_size("num_examples", num_examples, private_data=private_data),
                is_size_inferred=isinstance(num_examples, InferredSize),
                batch_size=site_size("batch_size", batch_size, private_data=private_data),
            ),
            new_run=resolve_new_run(
                run, sync, budget, seed, task, task_settings, corpus_digest, private_data=private_data
            ),
            num_shards=parse_shards(num_shards)[0],
            checkpoint_dir=folder,
            owns_checkpoint_dir=isinstance(learner, str) and not isinstance(checkpoint_dir, FromEnv),
            checkpoint_seconds=checkpoint_seconds,
            join_timeout_seconds=join_timeout_seconds,
            drain_timeout_seconds=drain_timeout_seconds,
            broker_timeout_seconds=resolve_broker_timeout(broker_timeout_seconds),
            should_stop=lambda: bool(signals.received) or should_stop(),
            log=log,
            connect=connect,
            clock=clock,
            privacy=guard,
            averages={} if ema is None else AverageTensors(model, ema),
            private_data=private_data,
            corpus_digest=corpus_digest,
        )
        self._new_run = partial(
            resolve_new_run,
            run,
            sync,
            Budget(tokens=1),
            seed,
            task,
            task_settings,
            corpus_digest,
            private_data=private_data,
        )
        """For a loop, which brings the budget."""
        self._local = LocalSession(self._options)
        self._session: LearnerSession = self._local
        """Replaced by a `RankSession` around `_local` if the model turns out to have other ranks."""
        self._scaler = StepScaler(self._options.optimizers)
        self._gate = StepGate(model, self._options.optimizers)
        protect_loader_workers(self)

    # ---------------------------------------------------------------------------------------------- joining and leaving

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if kind is None and not self._session.has_left:
                self.drain()
        finally:
            self.close()

    def start(self) -> None:
        """Join or start the run, and block until the model holds the newest parameters. `with` calls this.

        Raises:
            UnreachableError: On timeout or a stop request.
            RefusedError: If the broker refuses this worker.
            FencedError: If a newer process has the same worker ID.
            ManifestError: If the model or optimizer cannot be synchronised.
            ManifestMismatchError: If the model, or its LoRA scale, RoPE, token IDs or chat template, differ from the
                run's.
            ConfigError: If the checkpoint belongs to another worker, run or model, or the model exceeds a broker's
                limit, its disk or this machine's memory, or the checkpoint with `local_tensors` is lost.
            UsageError: If the worker was already started, or its checkpoint subfolder is locked or not writable,
                another rank of the model starts no `Learner`, or the optimizer has a scheduler that was not passed.
        """
        self._check_not_started("Create a new Learner to join again.")
        try:
            self._options.schedule = self._schedule.prepare(self) or self._options.schedule
            averages = self._check_averages()
            self._choose_session()
            has_ranks = self._session is not self._local
            if is_trial():
                self._session = TrialSession(self._options, self._session)
            self._session.start(self._wanted_budget)
            self._start_hooks()
            self._gate.open(self._session.label, self._leave_and_close, has_ranks=has_ranks)
            if self._is_own_loop:
                self._start_own_loop()
            if averages is not None and (self._options.averages or self.record.has_strict_checks):
                self._checks.add(averages)
        except BaseException:
            self.close()
            raise

    def drain(self, timeout_seconds: float | None = None) -> bool:
        """Submit all work, write a checkpoint, wait for the merge, and leave the run. No step may follow.

        Leaving the `with` block without an exception calls this. Raises the same errors as `step`.

        Args:
            timeout_seconds: Longest total wait for the merge. By default, the wait ends only after
                `drain_timeout_seconds` without progress.

        Returns:
            Whether all work was settled in time: merged, or discarded with a warning. Other work stays in the
            checkpoint.
        """
        self._check_not_validating()
        self._check_length()
        self._stop_hooks()
        is_settled = self._session.drain(timeout_seconds)
        self._exit_if_signalled()
        return is_settled

    def load_final_weights(self, timeout_seconds: float | None = None) -> bool:
        """Drain, wait for the other workers' last work, and load the run's final weights. Call it instead of `drain`.

        The model then equals the result of `isles export` bit for bit, and keeps its `local_tensors`. The wait ends
        early on a stop request, and with a warning if the budget was never reached, no worker is left to finish the
        run, or `drain_timeout_seconds` pass without progress. No step may follow, but `validation` may. Raises the same
        errors as `drain`.

        Args:
            timeout_seconds: Longest total wait.

        Returns:
            Whether the model holds the final weights. If not, it holds the newest global weights received, or its own
            if some of its work is still unmerged.
        """
        self._check_not_validating()
        session = self._session
        if session.holds_final is None and not (session.has_left and session.stop_requested):  # after a caught Ctrl-C
            if session.has_left:
                raise UsageError(
                    f"Worker {session.label} has already left the run. Call load_final_weights inside the `with` "
                    "block, instead of drain."
                )
            self._check_length()
            self._stop_hooks()
            session.drain(timeout_seconds, is_final_wanted=True)
            if self._horizon is not None:
                self._horizon.finish()
            self._exit_if_signalled()
        return bool(session.holds_final)

    def close(self) -> None:
        """Stop the background threads without submitting work. Idempotent; call `drain` first to keep the work."""
        if self._signals.is_deferring and self._signals.received:
            stop_after_error(self._signals.received, self._close)
        self._signals.restore()
        self._close()

    # --------------------------------------------------------------------------------------------------------- training

    def step(
        self,
        tokens: SupportsInt,
        cursor: Mapping[int, int] | None = None,
        *,
        metrics: Mapping[str, SupportsFloat | None] | None = None,
    ) -> None:
        """Record one inner step, apply new versions and submit the work that is due.

        Call it after each optimizer step. It waits for a round only if the run would otherwise get fewer than
        `sync.min_rounds`, if an outage has lasted for a fifth of this worker's steps in the run, or if a version is
        due in a deterministic run. `should_stop` ends such a wait. With `private_data`, it lengthens the steps of a
        site that is too fast for its share.

        In a loop that reads `budget_reached`, the step that reaches the budget waits until the other workers' work is
        merged. If some is lost, the loop goes on. That wait also ends if a peer pauses, in an outage, at a signal that
        the script handles, and after `drain_timeout_seconds` without progress.

        Args:
            tokens: Number of tokens in the step; 0 if the step was skipped. May be a torch or numpy scalar. Each
                rank passes its own; a batch that tensor or pipeline ranks share counts once.
            cursor: Data shard -> items consumed from it since the run began. The leader's counts.
            metrics: `loss` and up to 32 other numbers or one-element tensors, for `isles status` and the dashboard.
                Pass tensors as they are, without `.item()`. Values are averaged over about a second and over the
                ranks. Invalid ones are dropped with a warning.

        Raises:
            FencedError: If a newer process has the same worker ID.
            RefusedError: If the broker refuses this worker permanently.
            ManifestError: If the model's structure has changed, or a part of its state that is not synchronised.
            UnreachableError: If a background thread hangs, or a version that is due does not arrive.
            BrokerLostError: If the broker has not answered for `broker_timeout_seconds`. The worker has then written
                its checkpoint and left the run.
            UsageError: If an argument is out of range, other weights were loaded, the worker is not in a run, the
                model was wrapped for several ranks or got a scheduler after `start`, or another worker has the same
                batches.
            SystemExit: After SIGTERM or SIGINT, if the script has no handler. The worker has then left.
            ConfigError: If a checkpoint is due and the optimizer's state cannot be stored.
            NonFiniteError: If a parameter in `local_tensors` has become NaN or infinite, or if the other parameters or
                the `loss` of skipped steps keep doing so for 100 steps or more, or a `GradScaler` keeps skipping them.
                Except for `local_tensors`, the worker has then left.
        """
        self._check_not_validating()
        if (privacy := self._options.privacy) is not None:
            tokens, cursor, metrics = privacy.take_tokens(), None, metrics if "metrics" in privacy.share else None
            # How often a loop calls this between noisy steps may depend on the size of the batch.
            if not tokens and not self._session.has_left:
                self._session.poll()
                self._exit_if_signalled()
                return
        with self._gate:
            self._local.note_scaling(self._scaler)
            reading = self._local.metrics.add(metrics, self._options.clock.now())
            self._session.step(lambda: self._local.report_step(tokens, cursor, reading))
            self._gate.end_step()
            self._await_peers()
        self._follow_run()
        if self._session.view.stays_not_finite:
            self.drain()
            self.close()
            raise NonFiniteError(
                f"Worker {self._session.label} keeps computing a loss or gradient that is not finite. These steps "
                "were not sent. If other workers train well, check this device. Otherwise lower the learning rate "
                "(for the built-in trainer, with "
                + advised("change", "--learning-rate")
                + "), or check the data and the model. In fp16, the model may overflow: use bf16 or fp32 "
                "(`--precision`)."
            )

    def flush(self, timeout_seconds: float = 0.0) -> bool:
        """Submit all unmerged work and apply new versions, without leaving the run. Call it repeatedly while idle.

        Until the next `step`, no round's quorum waits for this worker. Raises what `step` raises.

        Args:
            timeout_seconds: Longest wait for a message from the broker.

        Returns:
            Whether none of this worker's work is left unmerged.
        """
        self._check_not_validating()
        with self._gate:
            is_merged = self._session.flush(timeout_seconds)
        self._follow_run()
        return is_merged

    @contextmanager
    def validation(self) -> Iterator[dict[str, SupportsFloat | None]]:
        """Hold the global parameters in the model for a `with` block, and report the metrics measured in it.

        Use it between steps, and after `load_final_weights` for the run's result. The worker's own values wait in host
        memory, and return bit for bit. Tensors that are not synchronised stay as they are. With several ranks, enter it
        on all of them; their metrics are averaged.

        The block gets an empty dict for up to 34 numbers or one-element tensors, with any names. They count for the run
        or, with private data, for this site, unless `privacy` withholds them. Only `loss` is judged, as by early
        stopping, and lower is better. `num_examples` is shown as the number of rows that the metrics cover.

        Example:
            Call `model.eval()` and `torch.no_grad()` as usual:

                if learner.is_validation_due:
                    with learner.validation() as metrics:
                        metrics["loss"] = held_out_loss(model)

        Raises:
            UsageError: If the worker is not in a run and has not loaded the final weights, or if the block steps,
                flushes or drains.
        """
        self._check_not_validating()
        metrics: dict[str, SupportsFloat | None] = {}
        try:
            with self._gate:
                self._gate.is_validating = True
                self._session.begin_validation()
            yield metrics
            reading = read_metrics(metrics)
        finally:
            with self._gate:
                self._session.end_validation()
                self._gate.is_validating = False
        self._session.report_validation(reading)

    def request_shards(
        self,
        num_wanted: int,
        returned: Mapping[int, int] | None = None,
        *,
        total: int = 0,
        groups: Sequence[ShardGroup] = (),
    ) -> None:
        """Ask the broker for data shards. Returns at once; `shards` changes when the answer arrives.

        With several ranks, call it on all of them. The leader's arguments count.

        Args:
            num_wanted: Number of shards to hold afterwards.
            returned: Shards to give back, with their cursors.
            total: Number of shards that the data set has; 0 means the broker's `num_shards` setting. At most 4096.
            groups: Divides `num_wanted` among ranges of shards. The built-in trainer has one for each data source.

        Raises:
            UsageError: If a number is out of range.
        """
        self._session.request_shards(*parse_shards(num_wanted, returned, total, groups), groups)

    def wait_for_snapshot(self) -> None:
        """Note the parameters' own values, before the script swaps in others, such as averaged weights to evaluate.

        The worker can then tell their return by `load_state_dict` from a load that would undo the run. It never waits.
        """
        self._checks.before_swap()

    def poll(self) -> None:
        """Refresh the properties on all ranks, without a step and without touching the parameters.

        Raises the error that has ended the connection, if any.
        """
        self._session.poll()

    def broadcast(self, value: Any) -> Any:
        """Return the leader's `value` on all ranks, for decisions that they must share. Also works before `start`.

        Args:
            value: Anything that msgpack can hold. Tuples come back as lists.
        """
        self._choose_session()
        return msgpack.unpackb(self._session.broadcast(lambda: msgpack.packb(value)), strict_map_key=False)

    def state_dict(self) -> dict[str, Any]:
        """Return the step and token counts and the data cursor, as JSON data, for your own checkpoint.

        It holds no tensors. Work that is unmerged at a crash is lost; `checkpoint_dir` keeps that too.
        """
        if not self._session.is_started and self._local.loaded is not None:
            return self._local.loaded.model_dump(mode="json")
        return deepcopy(self._session.view.state)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from your own checkpoint. Call it before `start`, as you load the model and the optimizer.

        `start` then sets the run's newest parameters, and fails if the broker has another run or none. A checkpoint in
        `checkpoint_dir` takes precedence.

        Args:
            state: The result of `state_dict`, from any number of ranks.

        Raises:
            UsageError: If the worker was started, or `state` is invalid.
        """
        self._check_not_started("Call load_state_dict before start.")
        self._local.loaded = parse_state(state)

    # ------------------------------------------------------------------------------------------------------- properties

    @property
    def name(self) -> str:
        """The worker ID. An automatically chosen one is available only after `start`."""
        return self._options.hello.id or self._session.view.name

    @property
    def record(self) -> RunRecord:
        """The run record: the settings, present budget and model manifest that all processes share."""
        return self._session.record

    @property
    def progress(self) -> float:
        """The fraction of the budget that all workers have trained on, merged or not, in [0, 1].

        It decreases only when the budget is raised or the run is rolled back. Equal to `merged_progress` in
        deterministic runs and with a budget in rounds. Once the budget is lowered, it is only the position in the
        learning-rate schedule: it does not jump, and rises faster to reach 1 at the new budget.
        """
        self._schedule.is_progress_read = self._schedule.is_end_read = True
        return self._session.view.progress

    @property
    def merged_progress(self) -> float:
        """The fraction of the budget that is in the versions held, in [0, 1]."""
        self._schedule.is_progress_read = self._schedule.is_end_read = True
        return self._session.view.merged_progress

    @property
    def budget_reached(self) -> bool:
        """Whether the budget is spent once all workers' work is merged, so that more steps would overshoot it.

        It becomes false again if some of that work is lost, or the budget is raised. A deterministic run counts no
        unmerged work of others. It is also true once this site has spent its `privacy` budget, and after an early stop.
        The first read after a `step` may leave out work that the others have reported since.
        """
        self._schedule.is_end_read = True
        return self._session.ends_loop()

    @property
    def is_finished(self) -> bool:
        """Whether the run's budget is spent by merged work alone, or the run has ended before that.

        Early stopping ends it, and so does every site having spent its privacy budget.
        """
        self._schedule.is_end_read, view = True, self._session.view
        return view.merged_progress >= 1.0 or view.is_cut_short

    @property
    def is_validation_due(self) -> bool:
        """Whether to enter `validation` now. With private data, all sites then validate about the same versions.

        It becomes true at the start, after each quarter of the budget, and in between as often as 5% of the time
        allows. With patience or `--save-best`, it also does so after each epoch or tenth of the budget.
        It is false while another worker validates for the run or, with private data, for this site. With a
        `ReduceLROnPlateau` on the optimizer, all workers validate.
        """
        if self._is_own_loop and self._local.is_started:
            self._running.validation.is_for_all = self._schedule.has_plateau
        self._options.asks_for_validation = not self._options.private_data
        return self._session.view.is_validation_due

    @property
    def best_loss(self) -> float:
        """The lowest `loss` of all workers' earlier validations, or infinity. With private data, only this worker's.

        Compare a new loss with it inside `validation`, so that a worse model does not replace a saved one.
        """
        return self._session.view.best_loss

    @property
    def stop_requested(self) -> bool:
        """Whether `should_stop` has been true, on any rank at a collective call. It stays true."""
        return self._session.stop_requested

    @property
    def num_steps(self) -> int:
        """This worker's inner steps, including those restored from a checkpoint."""
        return self._session.view.num_steps

    @property
    def tokens(self) -> int:
        """The tokens that this worker has trained on, including those restored from a checkpoint."""
        return self._session.view.tokens if self._session.is_started else self._local.tokens

    @tokens.setter
    def tokens(self, tokens: int) -> None:
        self._session.set_tokens(tokens)

    @property
    def seconds_blocked(self) -> float:
        """Seconds spent in `step`.

        Excludes pacing and `seconds_waited`.
        """
        return self._session.view.seconds_blocked if self._session.is_started else 0.0

    @property
    def seconds_waited(self) -> float:
        """Seconds for which `step` has waited in outages, or so that the run gets `sync.min_rounds`."""
        return self._session.view.seconds_waited if self._session.is_started else 0.0

    @property
    def is_connected(self) -> bool:
        """Whether the broker answers; false once a heartbeat has gone unanswered for five seconds."""
        return self._session.view.is_connected

    @property
    def versions(self) -> dict[int, int]:
        """Fragment -> version held."""
        return dict(self._session.view.versions)

    @property
    def shards(self) -> dict[int, int]:
        """Leased data shard -> items consumed from it so far by all workers."""
        return dict(self._session.view.shards)

    @property
    def is_awaiting_shards(self) -> bool:
        """Whether the last `request_shards` is still unanswered. Raises what `step` would if no answer can come."""
        self._session.raise_failure()
        return self._session.view.is_awaiting_shards

    @property
    def data_rank(self) -> int:
        """This rank's place among the worker's ranks that read different batches; 0 for a single process."""
        return self._session.data_place[0]

    @property
    def data_world_size(self) -> int:
        """The number of different batches in one step of this worker; 1 for a single process."""
        return self._session.data_place[1]

    @property
    def data_seed(self) -> int:
        """A 32-bit seed for the script's own generators, which differs between workers, restarts and data ranks.

        It is available after `start`, and constant from then on. It is random, except that in a deterministic run it
        follows from the run's seed. For a sampler that needs one seed on all ranks, pass it through `broadcast`.
        """
        return (self._session.view.data_seed + self.data_rank) % DATA_SEEDS

    # --------------------------------------------------------------------------------------------------------- advanced

    @property
    def workload(self) -> Workload | None:
        """The broker's latest count of the run's work; None if it has sent none.

        Advanced:
            The built-in trainer uses it to tell a slow worker from a hung one. `Workload` is a part of the wire
            protocol, in `isles.proto.messages`.
        """
        fields = self._session.view.workload
        return None if fields is None else Workload(**fields)

    def ignore_peers(self) -> None:
        """Stop counting the other workers' unmerged work, for example because one hangs and never submits it.

        Advanced:
            The built-in trainer calls it after five minutes without progress, and then does the remaining work itself.
        """
        self._local.ignore_peers()

    def count_repeats(self, num_examples: int, tokens: int) -> None:
        """Report that the last step trained on examples out of turn, to fill a budget of whole epochs.

        Args:
            num_examples: Their number, over all ranks.
            tokens: Their tokens.

        Advanced:
            The built-in trainer and `LeasedSampler` call it, so that the summary can count the missed examples.
        """
        if self._local.is_started and not self._running.executor.non_finite.is_failing:
            own_progress = self._running.own_progress
            own_progress.examples_repeated += num_examples
            own_progress.tokens_repeated += tokens

    # -------------------------------------------------------------------------------------------------------- internals

    @property
    def _work_done(self) -> float:
        return self._session.view.work_done

    def _check_length(self) -> None:
        session = self._session
        is_own_end = session.is_started and not (session.has_left or session.stop_requested)
        if is_own_end and self._calls_step and self.record.has_strict_checks:
            self._schedule.check_length()

    def _await_peers(self) -> None:
        """See `LearnerSession.await_peers`. Call it on all ranks."""
        self._session.await_peers()

    def _wanted_budget(self, own: Budget, _record: RunRecord, /) -> Budget:
        """Return the budget that the run would need for this learner's purpose. The callbacks override it."""
        return own

    def _shared_signal(self, number: int) -> int:
        """See `LearnerSession.shared_signal`. Call it on all ranks."""
        return self._session.shared_signal(number)

    @property
    def _has_shared_data(self) -> bool:
        return not self._options.has_private_data(self.record)

    def _offer_sample(self, sample: dict[str, str]) -> None:
        """Have the next shard request carry this sample of the data, and fetch `_first_sample`."""
        if self._local.is_started:
            self._running.comm_thread.data_sample = sample

    @property
    def _first_sample(self) -> dict[str, str] | None:
        """The run's sample of the data. Only the leader has it, once the broker has answered."""
        return self._running.comm_thread.first_sample if self._local.is_started else None

    def _warn(self, event: str, text: str) -> None:
        self._local.warn(event, text)

    @property
    def _running(self) -> Components:
        """The components of a single process or a leader, for tests and benchmarks to inspect."""
        return self._local.parts

    def _choose_session(self) -> None:
        """Connect to the model's other ranks, if it has any. The model may be wrapped for them until `start`."""
        if self._session is self._local and not self._local.is_started and (topology := self._local.find_topology()):
            if self._options.privacy is not None:
                raise UsageError("A worker with a privacy budget cannot have several ranks. Use one process.")
            self._session = RankSession(self._options, self._local, topology)

    def _start_hooks(self) -> None:
        """Start the checks and, if the run has these features, the decay's watch and step scaling. On all ranks."""
        record = self._session.record
        self._checks.start(self._session.tensors, record, is_private=not self._has_shared_data)
        if AUTO_OUTER_STEP in record.features:
            self._local.decay.start(Manifest.from_text(record.manifest), self._session.tensors.parameters)
        if STEP_SCALING in record.features:
            unscaled = find_local_tensors(self._options.model, self._options.local_tensors)
            limit = rate_limit(Manifest.from_text(record.manifest))
            self._scaler.start(limit, unscaled)
            self._scaler.follow(*self._session.view.scaling)

    def _start_own_loop(self) -> None:
        if self._options.privacy is None:  # whose guard keeps the generators secret
            self._reseed()
        self._checks.add(self._schedule)
        self._progress_at_start = self._session.view.merged_progress
        if self._calls_step and self.record.has_strict_checks:
            options = self._options
            self._checks.add(
                OwnCounts(lambda: self._session.view, self._schedule, options.optimizers[0], options.clock)
            )
        self._signals.install()

    def _check_averages(self) -> Check | None:
        """Return the check of the script's weight average. Call it before the join replaces the weights."""
        options = self._options
        if isinstance(options.averages, AverageTensors):
            self._horizon = AverageHorizon(options.averages, lambda: self._session.view)
            return self._horizon
        return (
            UndeclaredAverage(options.model, options.optimizers, self._spoils_averages) if self._is_own_loop else None
        )

    def _spoils_averages(self) -> bool:
        """Return whether this process has missed many of the run's steps, or will, in a loop that promises them all."""
        if not self._calls_step and self.workload is not None and self.workload.num_peers:
            return True
        return self._progress_at_start >= LATE_START

    def _reseed(self) -> None:
        """Give this learner its own numbers. The rounds make them new after a restart without a checkpoint."""
        record, is_private, state = self.record, not self._has_shared_data, torch.get_rng_state()
        rounds = 0 if record.sync.is_deterministic else sum(self.versions.values())
        start = f"{self.name} {self._session.view.data_seed if is_private else rounds}"
        derive = partial(script_seed, record, start, self.num_steps, is_private=is_private)
        seed = ScriptGenerators(self._options.model, self.broadcast).reseed(derive, self.data_rank)
        lasting_seed = learner_seed(record.seed, self.name, 0)
        seeds = seed % DATA_SEEDS, lasting_seed % DATA_SEEDS
        self._checks.add(LoaderHooks(self._options.model, state, *seeds, self.data_world_size))

    def _follow_run(self) -> None:
        """Set the rates of the next step, or leave because of a signal or a lost broker."""
        self._scaler.follow(*self._session.view.scaling)
        self._schedule.follow()
        if self._session.has_lost_broker():
            self._abandon_run()
        self._exit_if_signalled()

    def _exit_if_signalled(self) -> None:
        """Leave and raise SystemExit if any rank has deferred a signal, before the script saves an unfinished model."""
        signals, session = self._signals, self._session
        if signals.is_deferring:
            is_due = signals.received and (session.has_left or is_stop_due(self._gate))
            number = session.shared_signal(signals.received if is_due else 0)
            if not number and session.has_left:
                signals.restore()
                number = signals.received
            if number:
                stop_loops(number, self._gate, self._close)
        if session.has_left:
            close_gate(self._gate)

    def _leave_and_close(self, timeout_seconds: float | None) -> None:
        """Submit, save and close, for a signal. The caller may be another learner's step, or the deadline's thread."""
        try:
            self._stop_hooks()
            self._session.end_validation()
            self._session.drain(timeout_seconds)
        finally:
            self._close()

    def _close(self) -> None:
        self._stop_hooks()
        try:
            self._session.close()
        finally:
            close_gate(self._gate)
        if not self._session.is_started:  # another `start` connects the ranks again
            self._session = self._local

    def _stop_hooks(self) -> None:
        self._gate.begin_leaving()
        self._checks.close()
        self._local.decay.close()
        self._scaler.close()

    def _check_not_started(self, remedy: str) -> None:
        if self._session.is_started:
            raise UsageError(f"Worker {self._session.label} was already started. {remedy}")

    def _check_not_validating(self) -> None:
        if self._gate.is_validating:
            raise UsageError(
                f"The model of worker {self._session.label} holds the global parameters for a validation. Leave the "
                "`with learner.validation()` block first."
            )

    def _abandon_run(self) -> NoReturn:
        """Write a checkpoint, leave without waiting for the broker, and raise BrokerLostError."""
        options = self._options
        self.drain(timeout_seconds=0.0)
        self.close()
        kept = (
            "its checkpoint keeps its work" if options.checkpoint_dir else "without a checkpoint, unmerged work is lost"
        )
        text = (
            f"Worker {self._session.label} stopped because the broker at {options.route.address} has not answered "
            f"for broker_timeout_seconds = {options.broker_timeout_seconds:g}; {kept}. Start it again once the broker "
            "is reachable."
        )
        self._local.log_broker_timeout(text)  # an uncaught SystemExit prints nothing
        raise BrokerLostError(text)
