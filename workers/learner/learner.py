"""`Learner`, which connects a PyTorch training loop to a run.

    learner = Learner(model, optimizer)
    for step in learner.steps(10_000):  # was range(10_000)
        loss(model, next(batches)).backward()
        optimizer.step()
        optimizer.zero_grad()

This file holds the public API and its documentation. `engine` joins the run and synchronises in the background, `loop`
has `steps` and `epochs`, and `budget` ends them. `checks` refuses what would spoil the run.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, Self, SupportsFloat, SupportsInt

from torch import nn
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from isles.proto.client.route import Route
from isles.proto.config.settings import DEFAULT_RUN
from isles.proto.errors import ScriptError, UsageError
from isles.proto.messages import Hello, ShardGroup, Workload
from isles.proto.observability.logs import Logger
from isles.proto.run.local_tensors import as_settings, parse_patterns
from isles.proto.run.record import Budget, RunRecord, Scalar, SyncSettings
from isles.proto.run.sites import InferredSize
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import ClientTransport
from isles.workers.learner.averages.tensors import AverageTensors
from isles.workers.learner.checks.local_training import missing_folder
from isles.workers.learner.checks.owner import Checks
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.engine import Engine
from isles.workers.learner.environment import (
    FROM_ENV,
    FromEnv,
    default_budget,
    default_run,
    default_seed,
    default_sync,
    resolve_broker_timeout,
    resolve_connection,
    worker_settings,
)
from isles.workers.learner.identity import new_incarnation
from isles.workers.learner.local_runs import find_local_run, is_configured
from isles.workers.learner.loop.alone_loop import AloneLoop
from isles.workers.learner.loop.epoch_loop import EpochLoop
from isles.workers.learner.loop.library_loaders import adapt_libraries
from isles.workers.learner.loop.script_loader import ScriptLoader
from isles.workers.learner.loop.script_saves import guard_saves
from isles.workers.learner.loop.shared_loader import SharedLoader
from isles.workers.learner.loop.step_loop import StepLoop
from isles.workers.learner.optimizers.inner import as_optimizers
from isles.workers.learner.privacy.budget import PrivacyBudget
from isles.workers.learner.privacy.guard import PrivacyGuard
from isles.workers.learner.rates.script_rates import ScriptRates
from isles.workers.learner.script import ScriptDriver
from isles.workers.learner.session.options import (
    Options,
    check_names,
    is_async,
    resolve_checkpoint_dir,
    site_size,
)
from isles.workers.learner.session.saved_state import parse_state
from isles.workers.learner.stop.signals import DeferredSignals
from isles.workers.learner.sync.counters import parse_shards


class Learner:
    """Synchronises a PyTorch model with the other workers of a run, in the background.

    The constructor starts nothing. `steps` and `epochs` join the run, and end it with the final weights. A loop that
    calls `step` itself goes into a `with` block instead: entering it joins, and leaving it submits the remaining work.
    Arguments that default to `FROM_ENV` are read from the variables of `isles worker`. An explicit argument wins,
    even if it is None, and an empty variable counts as unset.

    With no address and no run beside it, the script trains alone, as it would without isles: `steps` and `epochs` count
    like `range`, and `share` returns the loader itself.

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
            In `epochs`, also pass a scheduler of timm.
        scheduler_steps: The length of the whole training in the scheduler's unit, steps or epochs, such as its `T_max`
            or `num_training_steps`. A list has one number for each scheduler. `steps` and `epochs` need none: there,
            the unit follows from where the script calls `scheduler.step()`. `"own"` leaves the rate to the script,
            unchecked, as for a schedule that is sized for this worker's own steps.
        ema: The script's exponential or equal average of the weights: a module, or a list or dict of tensors. The
            script keeps updating it. The worker adds any decay for the other workers' steps, and keeps it in its
            checkpoint.
        local_tensors: Names or shell-style patterns of modules, parameters and buffers that never leave this worker,
            such as `["head", "*.norm"]`. They train with `optimizer`, may differ in shape between workers, and are
            saved only in `checkpoint_dir`. Pass None for that if the script saves them itself, with `state_dict`. All
            workers of a run must give the same patterns.
        process_group: The ranks that form this worker. Defaults to those of the model's DDP wrapper or device meshes,
            or else this process alone. Required for pipeline stages.
        invite: File from `isles invite`, which provides `broker`, `key` and `region`. Defaults to
            `ISLES_WORKER__INVITE`.
        broker: The broker's address, or a `Route` with its own key and optional relay. Defaults to
            `ISLES_WORKER__BROKER` and `ISLES_WORKER__RELAY`. Beside a local run, it is a broker on this machine.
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
        rates, signals = ScriptRates(as_optimizers(optimizer), scheduler, scheduler_steps), DeferredSignals()
        guard = None if privacy is None else PrivacyGuard(privacy, model, as_optimizers(optimizer), clock)
        if guard is not None:
            optimizer, private_data = guard.inner_optimizer, True
            num_examples, batch_size = num_examples or guard.num_examples, batch_size or guard.batch_size
        options = Options(
            model=model,
            optimizers=as_optimizers(optimizer),
            local_tensors=patterns,
            checks=Checks(model, as_optimizers(optimizer), patterns),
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
            unsized_run=NewRun(
                run=run or DEFAULT_RUN,
                sync=(default_sync() if isinstance(sync, FromEnv) else sync) or SyncSettings(),
                budget=Budget(tokens=1),
                seed=default_seed() if isinstance(seed, FromEnv) else seed,
                task=task,
                task_settings=task_settings,
                corpus_digest=corpus_digest,
                private_data=private_data,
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
        if (budget := default_budget() if isinstance(budget, FromEnv) else budget) is not None:
            options.new_run = replace(options.unsized_run, budget=budget)
        ways = {"broker": broker, "invite": invite, "key": key, "run": run, "rejoin": rejoin, "connect": connect}
        if not is_configured(ways):
            options.local_run = find_local_run(folder)
            options.is_alone = options.local_run is None
        if not options.is_alone:
            adapt_libraries()  # `accelerator.prepare(learner.share(loader))` looks the method up before it shares
        self.engine = Engine(options, signals)
        """For the callbacks and the built-in trainer, which drive it themselves. Not a part of the public API."""
        self._script = ScriptDriver(self.engine, rates)
        self._loop: StepLoop | EpochLoop | AloneLoop | None = None
        self._shared: ScriptLoader | None = None

    # ------------------------------------------------------------------------------------------------------------ loops

    def steps(self, start: int, stop: int | None = None, /) -> Iterable[int]:
        """Join the run, and return this worker's share of `range(start, stop)`. The range sets the run's budget.

        Each number goes to one worker, in consecutive blocks near the run's progress, so a rate or a save that follows
        it works as on one machine. A fault may repeat some. The worker synchronises after each pass in which
        the optimizer has stepped.

        The last number goes to every worker. The model then holds the run's final weights, which that pass does not
        change, except by a constraint that the script applies after the optimizer's step, such as a mask. `break`
        submits this worker's work, and waits a bounded time for the others: if all break, they hold the same weights.
        After an exception, it submits nothing.

        Args:
            start: The number of steps or, with `stop`, the first one.
            stop: The number after the last.

        Returns:
            An iterable with the length of the range. It can be iterated once, and raises what `step` raises.

        Raises:
            ScriptError: If the range contradicts a budget that was given, or the length of the run.
            UsageError: If the worker was started, or has `privacy`. Also raises what `start` raises.
        """
        numbers = range(start) if stop is None else range(start, stop)
        return self._begin_loop("steps", numbers)

    def epochs(self, start: int, stop: int | None = None, /) -> Iterable[int]:
        """Join the run, and return the epochs of `range(start, stop)`. The range sets the run's budget.

        Call `share` first, and iterate over its loader once in each epoch. The workers divide each epoch, and none
        waits for another until the last one. A worker without a batch in an epoch gets one that changes nothing.

        The code after the last epoch's batches sees the run's final weights, and so does that after the loop. A worker
        that starts late or falls far behind skips epochs, but only those that another has run to their end. `break`
        and exceptions act as in `steps`.

        Args:
            start: The number of epochs or, with `stop`, the first one.
            stop: The number after the last.

        Returns:
            An iterable with the length of the range. It can be iterated once, and raises what `step` raises.

        Raises:
            UsageError: If the shared loader is a stream. Also raises what `steps` raises.
            ScriptError: If `share` was not called.
        """
        numbers = range(start) if stop is None else range(start, stop)
        return self._begin_loop("epochs", numbers)

    def share(self, loader: Any) -> Any:
        """Return a loader that gives this worker some of each epoch's batches. Call it before `steps` or `epochs`.

        They are the batches that the loader itself would make, under generators that the run's seed and the epoch
        determine. Share all loaders that are read in step. With private data, or with a loader that has an `__iter__`
        of its own, each worker draws its own batches. Under `no_grad`, and outside the loop, it yields all batches.

        In `epochs`, its length after this worker's batches is their number, so that a mean over it is right.

        Args:
            loader: A `DataLoader`, or a wrapper around one, such as those of Accelerate, Fabric and timm. With `steps`,
                its data set may be an `IterableDataset` of the datasets library. Or a sequence with one item for each
                batch, such as a list or `range(0, rows, size)`, or any other iterable with a length.

        Raises:
            UsageError: If the worker was started, `loader` is of another kind, or one of several is a stream.
        """
        self.engine.check_not_started("Call share before steps or epochs.")
        shared = ScriptLoader(loader)
        if self._shared is None:
            self._shared = shared
        elif shared.is_stream or self._shared.is_stream:
            raise UsageError("A stream must be the only shared loader. Leave the others as they are.")
        else:
            self._shared.group.append(shared)
        if self.engine.options.is_alone:
            return loader
        adapt_libraries()
        return SharedLoader(shared, lambda: self._loop)

    def enumerate[T](self, batches: Iterable[T], start: int = 0) -> Iterator[tuple[int, T]]:
        """Number the batches of a shared loader in `epochs` as one machine would. Elsewhere it is `enumerate`.

        Python's `enumerate` counts only this worker's batches. Use this for a rate, or for a file's name.

        Args:
            batches: The shared loader, also inside `zip` or a progress bar.
            start: The index of an epoch's first batch.
        """
        for own, batch in enumerate(batches):
            yield start + (self._loop.index_in_epoch(own) if isinstance(self._loop, EpochLoop) else own), batch

    def report(self, **metrics: SupportsFloat | None) -> None:
        """Show metrics of the present step of `steps` or `epochs`, as in `learner.report(loss=loss)`.

        Args:
            **metrics: `loss` and others, such as `tokens`, as for `step`. Pass tensors as they are, without `.item()`.
        """
        self._running_loop("report").metrics.update(metrics)

    @property
    def step_number(self) -> int:
        """The run's count of steps, to replace a counter such as `global_step`. It grows by 1 at `optimizer.step()`.

        In `steps`, it begins each pass at that pass's number. In `epochs`, it counts optimizer steps as one machine
        would, and each number reaches about one worker.
        """
        return self._running_loop("step_number").step_number

    # ---------------------------------------------------------------------------------------------- joining and leaving

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if kind is None and not self.engine.session.has_left:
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
        self._script.start(has_passes=False)
        guard_saves(self.engine)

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
        self._script.end_steps()
        if self.engine.has_called_finish and not self.engine.session.has_left:
            self.engine.load_final_weights(timeout_seconds)
        return self.engine.drain(timeout_seconds)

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
        self._script.end_steps()
        return self.engine.load_final_weights(timeout_seconds)

    def close(self) -> None:
        """Stop the background threads without submitting work. Idempotent; call `drain` first to keep the work."""
        self.engine.close()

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

        In a loop that calls this itself, the step that reaches the budget waits until the other workers' work is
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
        if self._loop is not None:
            raise ScriptError(
                "learner.steps and learner.epochs count the steps themselves. Remove the call of learner.step, and "
                "pass metrics to learner.report."
            )
        self.engine.step(tokens, cursor, metrics=metrics)

    def flush(self, timeout_seconds: float = 0.0) -> bool:
        """Submit all unmerged work and apply new versions, without leaving the run. Call it repeatedly while idle.

        Until the next `step`, no round's quorum waits for this worker. Raises what `step` raises.

        Args:
            timeout_seconds: Longest wait for a message from the broker.

        Returns:
            Whether none of this worker's work is left unmerged.
        """
        return self.engine.flush(timeout_seconds)

    def validation(self) -> AbstractContextManager[dict[str, SupportsFloat | None]]:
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
        return self.engine.validation()

    def is_best(self, score: SupportsFloat, *, greater_is_better: bool = False, metric: str = "score") -> bool:
        """Return whether a score improves on the run's earlier ones. Save or copy the model if it does.

        It replaces a variable such as `best_loss`, which would cover only one process, and you can count patience by
        it. It may be true on several workers in one epoch, but a worse model never replaces a better one's file. NaN
        is never the best. Call it on the first rank or on all; the first one's score counts. Before the loop, it only
        notes a score, such as that of a checkpoint, and returns False.

        Example:
            With any metric:

                if learner.is_best(accuracy, greater_is_better=True):
                    torch.save(model.state_dict(), "best.pt")

        Args:
            score: A number, or a tensor with one element.
            greater_is_better: Whether the highest score is the best, and not the lowest.
            metric: A name, if the script keeps several best models.
        """
        return self.engine.is_best(score, greater_is_better=greater_is_better, metric=metric)

    def finish(self) -> None:
        """End the run for all workers, as `isles finish` does. Call it where the script stops early.

        Every loop then ends on the run's final weights, also this one if it is left with `break`. Weights that the
        script has loaded since its last step, such as its best ones, stay in this worker's model instead. With several
        ranks, call it on all of them.
        """
        self.engine.finish()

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
        self.engine.request_shards(num_wanted, returned, total=total, groups=groups)

    def wait_for_snapshot(self) -> None:
        """Note the parameters' own values, before the script swaps in others, such as averaged weights to evaluate.

        The worker can then tell their return by `load_state_dict` from a load that would undo the run. It never waits.
        """
        self.engine.options.checks.before_swap()

    def poll(self) -> None:
        """Refresh the properties on all ranks, without a step and without touching the parameters.

        Raises the error that has ended the connection, if any.
        """
        self.engine.poll()

    def broadcast(self, value: Any) -> Any:
        """Return the leader's `value` on all ranks, for decisions that they must share. Also works before `start`.

        Args:
            value: Anything that msgpack can hold. Tuples come back as lists.
        """
        return self.engine.broadcast(value)

    def state_dict(self) -> dict[str, Any]:
        """Return the step and token counts and the data cursor, as JSON data, for your own checkpoint.

        It holds no tensors. Work that is unmerged at a crash is lost; `checkpoint_dir` keeps that too.
        """
        if not self.engine.session.is_started and self.engine.local.loaded is not None:
            return self.engine.local.loaded.model_dump(mode="json")
        return deepcopy(self.engine.view.state)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from your own checkpoint. Call it before `start`, as you load the model and the optimizer.

        `start` then sets the run's newest parameters, and fails if the broker has another run or none. A checkpoint in
        `checkpoint_dir` takes precedence.

        Args:
            state: The result of `state_dict`, from any number of ranks.

        Raises:
            UsageError: If the worker was started, or `state` is invalid.
        """
        self.engine.check_not_started("Call load_state_dict before start.")
        options, loaded = self.engine.options, parse_state(state)
        if options.is_alone and loaded.store:
            if self._shared is not None:
                raise UsageError(f"The state is from run {loaded.run}. Resume that with `isles up`, or its address.")
            options.is_alone = False
        if options.is_alone or loaded.store:  # what a script has trained alone is only the start of a new run
            self.engine.local.loaded = loaded

    # ------------------------------------------------------------------------------------------------------- properties

    @property
    def name(self) -> str:
        """The worker ID. An automatically chosen one is available only after `start`."""
        return self.engine.options.hello.id or self.engine.view.name

    @property
    def record(self) -> RunRecord:
        """The run record: the settings, present budget and model manifest that all processes share."""
        return self.engine.record

    @property
    def progress(self) -> float:
        """The fraction of the budget that all workers have trained on, merged or not, in [0, 1].

        It decreases only when the budget is raised or the run is rolled back. Equal to `merged_progress` in
        deterministic runs and with a budget in rounds. Once the budget is lowered, it is only the position in the
        learning-rate schedule: it does not jump, and rises faster to reach 1 at the new budget. In `steps` and
        `epochs`, it follows the number of the present step.
        """
        return self._script.progress.read("progress") if self._loop is None else self._loop.progress

    @property
    def merged_progress(self) -> float:
        """The fraction of the budget that is in the versions held, in [0, 1]."""
        return self._script.progress.read("merged_progress")

    @property
    def budget_reached(self) -> bool:
        """Whether the budget is spent once all workers' work is merged, so that more steps would overshoot it.

        It becomes false again if some of that work is lost, or the budget is raised. A deterministic run counts no
        unmerged work of others. It is also true once this site has spent its `privacy` budget, and after an early stop.
        After a `step`, it may leave out work that the others have reported since, until that is merged.
        """
        return self.engine.session.ends_loop()

    @property
    def is_finished(self) -> bool:
        """Whether the run's budget is spent by merged work alone, or the run has ended before that.

        Early stopping ends it, and so does every site having spent its privacy budget.
        """
        return self.engine.view.is_finished

    @property
    def is_validation_due(self) -> bool:
        """Whether to enter `validation` now. With private data, all sites then validate about the same versions.

        It becomes true at the start, after each quarter of the budget, and in between as often as 5% of the time
        allows. With patience or `--save-best`, it also does so after each epoch or tenth of the budget.
        It is false while another worker validates for the run or, with private data, for this site. With a
        `ReduceLROnPlateau` on the optimizer, all workers validate.
        """
        return self.engine.view.is_validation_due

    @property
    def best_loss(self) -> float:
        """The lowest `loss` of all workers' earlier validations, or infinity. With private data, only this worker's.

        Compare a new loss with it inside `validation`, so that a worse model does not replace a saved one.
        """
        return self.engine.view.best_loss

    @property
    def stop_requested(self) -> bool:
        """Whether `should_stop` has been true, on any rank at a collective call. It stays true."""
        return self.engine.stop_requested

    @property
    def num_steps(self) -> int:
        """This worker's inner steps, including those restored from a checkpoint."""
        return self.engine.view.num_steps

    @property
    def tokens(self) -> int:
        """The tokens that this worker has trained on, including those restored from a checkpoint."""
        return self.engine.view.tokens if self.engine.session.is_started else self.engine.local.tokens

    @tokens.setter
    def tokens(self, tokens: int) -> None:
        self.engine.session.set_tokens(tokens)

    @property
    def seconds_blocked(self) -> float:
        """Seconds spent in `step`.

        Excludes pacing and `seconds_waited`.
        """
        return self.engine.view.seconds_blocked if self.engine.session.is_started else 0.0

    @property
    def seconds_waited(self) -> float:
        """Seconds for which `step` has waited in outages, or so that the run gets `sync.min_rounds`."""
        return self.engine.view.seconds_waited if self.engine.session.is_started else 0.0

    @property
    def is_connected(self) -> bool:
        """Whether the broker answers; false once a heartbeat has gone unanswered for five seconds."""
        return self.engine.view.is_connected

    @property
    def versions(self) -> dict[int, int]:
        """Fragment -> version held."""
        return dict(self.engine.view.versions)

    @property
    def shards(self) -> dict[int, int]:
        """Leased data shard -> items consumed from it so far by all workers."""
        return dict(self.engine.view.shards)

    @property
    def is_awaiting_shards(self) -> bool:
        """Whether the last `request_shards` is still unanswered. Raises what `step` would if no answer can come."""
        return self.engine.is_awaiting_shards

    @property
    def data_rank(self) -> int:
        """This rank's place among the worker's ranks that read different batches; 0 for a single process."""
        return self.engine.data_rank

    @property
    def data_world_size(self) -> int:
        """The number of different batches in one step of this worker; 1 for a single process."""
        return self.engine.data_world_size

    @property
    def data_seed(self) -> int:
        """A 32-bit seed for the script's own generators, which differs between workers, restarts and data ranks.

        It is available after `start`, and constant from then on. It is random, except that in a deterministic run it
        follows from the run's seed. For a sampler that needs one seed on all ranks, pass it through `broadcast`.
        """
        return self.engine.data_seed

    # --------------------------------------------------------------------------------------------------------- advanced

    @property
    def workload(self) -> Workload | None:
        """The broker's latest count of the run's work; None if it has sent none.

        Advanced:
            The built-in trainer uses it to tell a slow worker from a hung one. `Workload` is a part of the wire
            protocol, in `isles.proto.messages`.
        """
        return self.engine.view.workload

    def ignore_peers(self) -> None:
        """Stop counting the other workers' unmerged work, for example because one hangs and never submits it.

        Advanced:
            Every loop does so by itself after five minutes without progress, and then does the remaining work.
        """
        self.engine.ignore_peers()

    def count_repeats(self, num_examples: int, tokens: int) -> None:
        """Report that the last step trained on examples out of turn, to fill a budget of whole epochs.

        Args:
            num_examples: Their number, over all ranks.
            tokens: Their tokens.

        Advanced:
            The built-in trainer and `LeasedSampler` call it, so that the summary can count the missed examples.
        """
        self.engine.count_repeats(num_examples, tokens)

    def _begin_loop(self, kind: Literal["steps", "epochs"], numbers: range) -> Iterable[int]:
        self.engine.check_not_started(f"learner.{kind} joins the run itself, so remove `with` or `start()`.")
        if self.engine.options.privacy is not None:
            raise UsageError(f"learner.{kind} does not support privacy=. Call learner.step in your own loop.")
        if kind == "epochs" and self._shared is None:
            raise ScriptError(
                "learner.epochs divides each epoch's batches among the workers, but nothing is shared. Add "
                "`loader = learner.share(loader)` before the loop. It also takes a list of batches, or a range: "
                "`starts = learner.share(range(0, rows, size))`. If an epoch is a single step, use learner.steps."
            )
        if self.engine.options.is_alone:
            self._loop = AloneLoop(self._script, kind, numbers, self._shared)
        elif kind == "epochs" and self._shared is not None:
            self._loop = EpochLoop(self._script, numbers, self._shared)
        else:
            self._loop = StepLoop(self._script, numbers, self._shared)
        return self._loop

    def _running_loop(self, member: str) -> StepLoop | EpochLoop | AloneLoop:
        if self._loop is None:
            raise UsageError(f"learner.{member} belongs to a loop over learner.steps or learner.epochs. Start one.")
        return self._loop
