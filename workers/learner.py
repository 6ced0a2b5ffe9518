"""Connect a PyTorch training loop to an isles run.

Call `Learner.step` after each optimizer step; synchronisation runs in the background. A step costs one subtraction when
a version has arrived, and one fragment copy to the host if no other thread can make it. During a broker outage training
continues, and the work is submitted later.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self, SupportsInt

from torch import nn
from torch.optim import Optimizer

from isles.proto.client.connection import Connection
from isles.proto.client.route import Route
from isles.proto.config.loader import DEFAULT_RUN
from isles.proto.errors import ConfigError, UnreachableError, UsageError
from isles.proto.ids import NAME_LENGTH_MAX, is_name
from isles.proto.manifest import summarize_roles
from isles.proto.messages import Hello, Progress, Workload
from isles.proto.observability.logs import Logger, make_logger
from isles.proto.run_record import Budget, RunRecord, Scalar, SyncSettings
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import ClientTransport
from isles.workers.checkpoint import CheckpointWriter, check_folder, origin_of, read_checkpoint
from isles.workers.comm.join import Joined, Joiner, NewRun, check_learner_times, is_current, with_origin
from isles.workers.comm.queues import ReportProgress, RequestShards
from isles.workers.comm.run_record import SLICE_SECONDS, requesting_id
from isles.workers.comm.thread import CommThread
from isles.workers.environment import (
    FROM_ENV,
    FromEnv,
    default_budget,
    default_checkpoint_dir,
    resolve_route,
    worker_settings,
)
from isles.workers.sync.counters import Counters, parse_step
from isles.workers.sync.events import DrainRequested, Welcomed
from isles.workers.sync.executor import SyncExecutor
from isles.workers.sync.progress_estimate import REPORTS_PER_BUDGET
from isles.workers.sync.state_machine import SyncStateMachine
from isles.workers.tensors.flat import FlatModel
from isles.workers.tensors.inspection import check_optimizer, describe
from isles.workers.tensors.load_watch import LoadWatch
from isles.workers.tensors.model_watch import ModelWatch
from isles.workers.tensors.optimizers import as_optimizers
from isles.workers.training.identity import IdentityLock, lock_assigned_id, lock_learner_id, new_incarnation

LEAVE_SECONDS: Final = 2.0
"""Longest wait to deliver LEAVE. If it is lost, the lease expires instead."""
NAME_RULE: Final = (
    f"up to {NAME_LENGTH_MAX} lower-case letters, digits, dots, dashes and underscores, starting and ending with a "
    "letter or digit"
)
CHECKPOINT_TIME_FRACTION_MAX: Final = 0.01
"""Largest fraction of time spent capturing checkpoints. Large models checkpoint less often than configured."""


@dataclass(frozen=True)
class _Started:
    """The components that exist after `start`."""

    record: RunRecord
    store: str
    session: SyncStateMachine
    executor: SyncExecutor
    comm_thread: CommThread
    loads: LoadWatch
    watch: ModelWatch


class Learner:
    """Synchronises a PyTorch model with the other learners of a run, in the background.

    The constructor starts nothing. Entering the `with` block joins the run; leaving it submits the remaining work.
    Arguments that default to `FROM_ENV` are read from the variables of `isles worker`. An explicit argument wins,
    even if it is None, and an empty variable counts as unset.

    If the broker has no run yet, a learner with a budget starts one, with its own weights as version 0. Otherwise
    the existing run's weights and settings apply.

    Example:
        With `ISLES_WORKER__BROKER=tcp://host:7700` and `ISLES_RUN__TOKENS=10M`:

            with Learner(model, optimizer) as learner:
                while not learner.budget_reached:
                    batch = next(batches)
                    loss(model, batch).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    learner.step(tokens=batch.numel())

    Args:
        model: The model to train, already on its device.
        optimizer: The inner optimizer, or a list of all of them. They must train only parameters of `model`.
        broker: The broker's address, or a `Route` with its own key and optional relay. Defaults to
            `ISLES_WORKER__BROKER` and `ISLES_WORKER__RELAY`, or else a broker on this machine.
        key: Key file from `isles keys`. Defaults to `ISLES_WORKER__KEY`, or else none. Ignored if `broker` is a
            `Route`.
        learner: Learner ID, unique in the run and stable across restarts. Defaults to `ISLES_WORKER__ID`. Without an
            ID, the broker assigns one if there is a key; otherwise a unique one is derived from the host name.
            Either is reused after a restart if there is a checkpoint folder.
        rejoin: Token issued with a broker-assigned ID, required to pass that ID as `learner`.
        region: Region name for status output and relays. Defaults to `ISLES_WORKER__REGION`, or else `local`.
        run: Run name. If empty, the learner joins the broker's run, or names a new one `main`.
        sync: Sync settings of a new run. Defaults to `SyncSettings()`.
        budget: Length of a new run. Defaults to `ISLES_RUN__TOKENS` or `ISLES_RUN__ROUNDS`. Without a budget, the
            learner waits for another one to start the run.
        seed: Seed to record for a new run. The learner does not seed any generator itself.
        task: Task name to record for a new run, so that workers and evaluators can build the same model.
        task_settings: Task settings to record for a new run.
        corpus_digest: Digest of the training data to record for a new run.
        stated: Values that an existing run must match, by dotted key of the run record, such as
            `sync.interval_steps`.
        num_shards: Number of data shards to request on joining. See `shards`.
        checkpoint_dir: Folder for the checkpoint that a restart resumes from. Defaults to
            `ISLES_WORKER__CHECKPOINT_DIR`, or else no checkpoints. If both this argument and `learner` are passed,
            the folder belongs to this learner alone. Otherwise each learner locks its own subfolder, as workers do.
        checkpoint_seconds: Minimum time between checkpoints. It grows if copying would take over 1% of the time.
        join_timeout_seconds: Longest wait to join the run and receive its parameters.
        drain_timeout_seconds: Longest wait for the remaining work to be merged when leaving.
        should_stop: Polled while waiting to join, or for a version in a deterministic run. True ends the wait.
        log: Receives log events. By default, warnings and errors go to standard error.
        connect: Creates a transport to use instead of ZeroMQ, for example in tests.
        clock: Source of time. Defaults to the system clock.

    Raises:
        ConfigError: If `learner`, `region` or `run` is not a valid name, or a variable that is read is invalid.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        broker: str | Route | FromEnv = FROM_ENV,
        key: Path | FromEnv | None = FROM_ENV,
        learner: str | FromEnv | None = FROM_ENV,
        rejoin: str = "",
        region: str | FromEnv = FROM_ENV,
        run: str = "",
        sync: SyncSettings | None = None,
        budget: Budget | FromEnv | None = FROM_ENV,
        seed: int = 1,
        task: str = "",
        task_settings: Mapping[str, Scalar] | None = None,
        corpus_digest: str = "",
        stated: Mapping[str, Scalar] | None = None,
        num_shards: int = 0,
        checkpoint_dir: Path | str | FromEnv | None = FROM_ENV,
        checkpoint_seconds: float = 10.0,
        join_timeout_seconds: float = 120.0,
        drain_timeout_seconds: float = 60.0,
        should_stop: Callable[[], bool] = lambda: False,
        log: Logger | None = None,
        connect: Callable[[], ClientTransport] | None = None,
        clock: Clock | None = None,
    ) -> None:
        self._owns_folder = isinstance(learner, str) and not isinstance(checkpoint_dir, FromEnv)
        if isinstance(learner, FromEnv):
            learner = worker_settings("id").id or None
        if isinstance(region, FromEnv):
            region = worker_settings("region").region
        if isinstance(budget, FromEnv):
            budget = default_budget()
        if isinstance(checkpoint_dir, FromEnv):
            checkpoint_dir = default_checkpoint_dir()
        for what, name in {"learner": learner, "region": region, "run": run or DEFAULT_RUN}.items():
            if name is not None and not is_name(name):
                raise ConfigError(f"{what} = {name!r} is not a valid name. Use {NAME_RULE}.")
        self._model = model
        self._optimizers = as_optimizers(optimizer)
        self._route = resolve_route(broker, key)
        self._address = self._route.address
        self._requested_name = learner or ""
        self._name = learner or "(unnamed)"
        self._identity: IdentityLock | None = None
        self._clock = clock or SystemClock()
        self._custom_log = log
        self._log: Logger
        self._connect = connect
        self._new_run = (
            None
            if budget is None
            else NewRun(
                run or DEFAULT_RUN, sync or SyncSettings(), budget, seed, task, dict(task_settings or {}), corpus_digest
            )
        )
        self._hello = Hello(
            role="worker",
            id=self._requested_name,
            rejoin=rejoin,
            region=region,
            run=run,
            incarnation=new_incarnation(),
            stated=dict(stated or {}),
        )
        self._region = region
        self._num_shards = num_shards
        self._checkpoint_root = None if checkpoint_dir is None else Path(checkpoint_dir)
        self._checkpoint_dir: Path | None = None
        self._checkpoint_seconds = checkpoint_seconds
        self._join_timeout_seconds = join_timeout_seconds
        self._drain_timeout_seconds = drain_timeout_seconds
        self._should_stop = should_stop
        self._writer: CheckpointWriter | None = None
        self._started: _Started | None = None
        self._is_left = False
        self.tokens = 0
        """Tokens that this learner trained on, including those restored from a checkpoint."""
        self._counters = Counters()
        self._seconds_in_step = self._stepped_at = self._next_checkpoint = 0.0
        self._is_flushing = False
        self._checkpointed_steps = 0
        self._counts_peers = True
        self._shard_request: RequestShards | None = None
        self._report_at_tokens = 0.0
        self._progress_max = self._unmerged_max = 0.0

    # ------------------------------------------------------------------------------------------------------- public API

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if kind is None and not self._is_left:
                self.drain()
        finally:
            self.close()

    def start(self) -> None:
        """Join or start the run, and block until the model holds the newest parameters. `with` calls this.

        Raises:
            UnreachableError: On timeout or a stop request.
            RefusedError: If the broker refuses this learner.
            FencedError: If a newer process has the same learner ID.
            ManifestError: If the model or optimizer cannot be synchronised.
            ManifestMismatchError: If the model differs from the run's.
            ConfigError: If the checkpoint belongs to another learner, run or model.
            UsageError: If the learner was already started, or its checkpoint subfolder is locked or not writable.
        """
        if self._started is not None:
            raise UsageError(f"Learner {self._name} was already started. Create a new Learner to join again.")
        try:
            self._acquire_identity()
            self._join()
        except BaseException:
            self.close()
            raise

    def step(self, tokens: SupportsInt, cursor: Mapping[int, int] | None = None) -> None:
        """Record one inner step, apply new versions and submit the work that is due.

        Call it after each optimizer step. It never waits for another machine, except for a version that is due in a
        deterministic run.

        Args:
            tokens: Number of tokens in the step; 0 if the step was skipped. May be a torch or numpy scalar.
            cursor: Data shard -> items consumed from it since the run began.

        Raises:
            FencedError: If a newer process has the same learner ID.
            RefusedError: If the broker refuses this learner permanently.
            ManifestError: If the model's structure or frozen values have changed.
            UnreachableError: If a background thread hangs, or a version that is due does not arrive.
            UsageError: If an argument is out of range, other weights were loaded, or the learner is not in a run.
            ConfigError: If a checkpoint is due and the optimizer's state cannot be stored.
        """
        tokens, cursor = parse_step(tokens, cursor)
        started = self._joined
        started.loads.check()
        begun = self._clock.now()
        seconds = begun - self._stepped_at
        if started.watch.suspects:
            started.executor.check_model()
        if self._is_flushing:
            self._is_flushing, self._report_at_tokens = False, 0.0
            self._running.session.resume()
        self.tokens += tokens
        self._counters.count(tokens, seconds)
        started.executor.take_step(tokens, seconds, cursor)
        if self.tokens >= self._report_at_tokens:
            self._report_now()
        self._checkpoint_if_due()
        self._stepped_at = self._clock.now()
        self._seconds_in_step += self._stepped_at - begun

    def flush(self, timeout_seconds: float = 0.0) -> bool:
        """Submit all unmerged work and apply new versions, without leaving the run. Call it repeatedly while idle.

        Until the next `step`, no round's quorum waits for this learner. Raises what `step` raises.

        Args:
            timeout_seconds: Longest wait for a message from the broker.

        Returns:
            Whether none of this learner's work is left unmerged.
        """
        started = self._joined
        started.loads.check()
        if self._is_flushing:
            started.comm_thread.mailbox.wait(timeout_seconds)
        started.executor.process_pending(DrainRequested())
        started.executor.snapshots.finish()
        if not self._is_flushing:
            self._is_flushing = True
            self._report_now()
        if self._checkpointed_steps != self._counters.steps:
            self._checkpoint_if_due()
        self._stepped_at = self._clock.now()  # idle time is not part of the next step
        return started.session.is_drained

    def ignore_peers(self) -> None:
        """Stop counting the other learners' unmerged work, for example because one hangs and never submits it."""
        self._counts_peers = False

    def drain(self, timeout_seconds: float | None = None) -> bool:
        """Write a checkpoint, submit all work, wait until it is merged, and leave the run. No step may follow.

        Leaving the `with` block without an exception calls this. Raises the same errors as `step`.

        Args:
            timeout_seconds: Longest wait for the merge. Defaults to `drain_timeout_seconds`.

        Returns:
            Whether all work was merged in time. Unmerged work stays in the checkpoint.
        """
        started = self._running
        session, executor = started.session, started.executor
        if self._is_left:
            return session.is_drained
        limit = self._drain_timeout_seconds if timeout_seconds is None else timeout_seconds
        started.loads.check()
        executor.check_model()
        executor.snapshots.finish()
        executor.close()  # no more optimizer steps follow
        started.loads.close()
        try:
            # A preempted job may be killed during the wait. A fenced learner must not overwrite its successor's file.
            if limit > 0 and not session.is_drained and started.comm_thread.mailbox.failure is None:
                self._checkpoint_now()
            deadline = self._clock.now() + limit
            executor.process_pending(DrainRequested())
            while not session.is_drained and started.comm_thread.mailbox.wait(deadline - self._clock.now()):
                executor.process_pending()
        finally:  # write the checkpoint even after an interrupt
            unstorable = self._checkpoint_now()
        fields = {"steps": self.num_steps, "tokens": self.tokens, "is_complete": session.is_drained}
        self._log.info("learner.drained", learner=self._name, **fields)
        self._is_left = True
        started.comm_thread.stop(leave_seconds=LEAVE_SECONDS)
        if unstorable is not None:
            raise unstorable
        return session.is_drained

    def close(self) -> None:
        """Stop the background threads without submitting work. Idempotent; call `drain` first to keep the work."""
        if self._started is not None:
            self._is_left = True
            try:
                self._started.loads.close()
                self._started.executor.close()
            finally:  # even after an interrupt, or heartbeats would keep the lease alive
                self._started.comm_thread.stop()
        if self._writer is not None:
            self._writer.wait()
        if self._identity is not None:  # after the last write, which the next owner of the folder resumes from
            self._identity.close()

    def request_shards(self, num_wanted: int, returned: Mapping[int, int] | None = None, *, total: int = 0) -> None:
        """Ask the broker for data shards. Returns at once; `shards` changes when the answer arrives.

        Args:
            num_wanted: Number of shards to hold afterwards.
            returned: Shards to give back, with their cursors.
            total: Number of shards that the data set has; 0 means the broker's `num_shards` setting.
        """
        joined = self._joined
        joined.session.release_shards(returned or ())
        self._shard_request = RequestShards(num_wanted, dict(returned or {}), total)
        joined.comm_thread.submit(self._shard_request)

    def wait_for_snapshot(self) -> None:
        """Wait until the background copy of the parameters is complete.

        Call it before changing parameters outside the optimizer, for example to evaluate averaged weights.
        `optimizer.step` waits automatically.

        Raises:
            UnreachableError: If the copy does not finish in time.
        """
        self._running.executor.snapshots.finish()
        self._running.loads.take_reference()

    @property
    def name(self) -> str:
        """The learner ID. An automatically chosen one is available only after `start`."""
        return self._requested_name or self._running.session.learner

    @property
    def seconds_blocked(self) -> float:
        """Seconds spent in `step`, plus those that the optimizer waited for parameter snapshots."""
        waited = 0.0 if self._started is None else self._started.executor.snapshots.seconds_waited
        return self._seconds_in_step + waited

    @property
    def progress(self) -> float:
        """The fraction of the budget that all learners have trained on, merged or not, in [0, 1]. It never decreases.

        Equal to `merged_progress` in deterministic runs and with a budget in rounds.
        """
        if self.record.sync.is_deterministic:
            return self.merged_progress
        self._progress_max = max(self._progress_max, self._estimate_progress())
        return self._progress_max

    @property
    def merged_progress(self) -> float:
        """The fraction of the budget that is in the versions held, in [0, 1]."""
        session = self._running.session
        return self.record.budget.progress(
            tokens_merged=session.tokens_merged, rounds_committed=session.rounds_committed
        )

    @property
    def is_finished(self) -> bool:
        """Whether the run's budget is spent by merged work alone."""
        return self.merged_progress >= 1.0

    @property
    def budget_reached(self) -> bool:
        """Whether the budget is spent once all learners' work is merged, so that more steps would overshoot it.

        It becomes false again if some of that work is lost. A deterministic run counts no unmerged work of others.
        """
        return self._estimate_progress() >= 1.0

    @property
    def workload(self) -> Workload | None:
        """The broker's latest count of the run's work; None if it has sent none."""
        estimate = self._running.comm_thread.estimate
        return None if estimate is None else estimate.workload

    @property
    def is_connected(self) -> bool:
        """Whether the broker answers; false once a heartbeat has gone unanswered for five seconds."""
        return self._running.comm_thread.is_connected

    @property
    def is_awaiting_shards(self) -> bool:
        """Whether the last `request_shards` is still unanswered. Raises what `step` would if no answer can come."""
        comm_thread = self._running.comm_thread
        if comm_thread.mailbox.failure is not None:
            raise comm_thread.mailbox.failure
        return comm_thread.answered_request is not self._shard_request

    @property
    def versions(self) -> dict[int, int]:
        """Fragment -> version held."""
        return self._running.session.versions

    @property
    def shards(self) -> dict[int, int]:
        """Leased data shard -> items consumed from it so far by all learners."""
        cursor = self._running.session.cursor
        return {shard: max(taken, cursor.get(shard, 0)) for shard, taken in self._running.comm_thread.shards.items()}

    @property
    def num_steps(self) -> int:
        """This learner's inner steps, including those restored from a checkpoint."""
        return self._running.session.num_steps

    @property
    def record(self) -> RunRecord:
        """The run record: the settings, budget and model manifest that all processes share."""
        return self._running.record

    @property
    def has_enough(self) -> bool:
        """Alias of `budget_reached`."""
        return self.budget_reached

    def finish_copies(self) -> None:
        """Alias of `wait_for_snapshot`."""
        self.wait_for_snapshot()

    @property
    def _running(self) -> _Started:
        if self._started is None:
            raise UsageError(f"Learner {self._name} has not been started. Use it inside a `with learner:` block.")
        return self._started

    @property
    def _joined(self) -> _Started:
        if self._is_left:
            raise UsageError(f"Learner {self._name} has left the run. Create a new Learner to continue training.")
        return self._started or self._running  # one call less in every step

    # -------------------------------------------------------------------------------------------------------- starting

    def _acquire_identity(self) -> None:
        """Choose the learner ID and checkpoint folder, and set up the objects that depend on them."""
        name, root = self._requested_name, self._checkpoint_root
        if self._owns_folder:
            identity = IdentityLock(name, root)
        elif name or self._route.key is None or self._connect is not None:
            identity = lock_learner_id(name, root, host=socket.gethostname())
        else:
            identity = lock_assigned_id(
                root,
                lambda incarnation: requesting_id(
                    self._route,
                    self._region,
                    self._join_timeout_seconds,
                    incarnation=incarnation,
                    should_stop=self._should_stop,
                ),
            )
        self._identity, self._name, self._checkpoint_dir = identity, identity.name, identity.folder
        if not name:
            self._hello = self._hello.model_copy(update={"id": identity.name, "rejoin": identity.rejoin})
        self._log = self._custom_log or make_logger("worker", self._name, level="warning")
        if identity.folder is not None:
            check_folder(identity.folder)
            self._writer = CheckpointWriter(identity.folder, learner=self._name, clock=self._clock, log=self._log)

    def _join(self) -> None:
        deadline = self._clock.now() + self._join_timeout_seconds
        tensors = describe(self._model)
        check_optimizer(self._model, *self._optimizers)
        connection = self._open()
        try:
            joined = Joiner(
                connection,
                tensors,
                new_run=self._new_run,
                address=self._address,
                timeout_seconds=self._join_timeout_seconds,
                should_stop=self._should_stop,
                clock=self._clock,
                log=self._log,
                resumes="" if self._checkpoint_dir is None else origin_of(self._checkpoint_dir)[0],
            ).join()
            own = {"join_timeout": self._join_timeout_seconds, "drain_timeout": self._drain_timeout_seconds}
            check_learner_times(joined, {**own, "checkpoint": self._checkpoint_seconds}, self._log)
            self._started = started = self._begin(connection, joined)
        except BaseException:
            connection.close()
            raise
        started.comm_thread.start()
        started.executor.start()
        started.loads.start()
        self._await_heads(started, joined, deadline)
        self._stepped_at = self._clock.now()
        self._next_checkpoint = self._stepped_at + self._checkpoint_seconds
        fields = {"versions": self.versions, "progress": round(self.progress, 4)}
        self._log.info("learner.joined", learner=self._name, region=self._region, **fields)
        self._log.info("model.described", learner=self._name, **summarize_roles(joined.manifest))
        if self._num_shards:
            self.request_shards(self._num_shards)

    def _open(self) -> Connection:
        hello = with_origin(self._hello, self._checkpoint_dir)
        if self._connect is not None:
            return Connection(hello, self._connect(), self._clock)
        return self._route.connect(
            hello,
            self._clock,
            lambda address, seconds: self._log.warning(
                "way.changed", address=address, silent_seconds=round(seconds, 1)
            ),
        )

    def _begin(self, connection: Connection, joined: Joined) -> _Started:
        """Build the components, restoring the parts of the checkpoint that agree with the broker's ledger."""
        record, tensors = joined.record, joined.tensors
        checkpoint = None
        if self._checkpoint_dir is not None:
            checkpoint = read_checkpoint(
                self._checkpoint_dir,
                learner=self._name,
                run=record.run,
                manifest_digest=record.manifest_digest,
                log=self._log,
            )
        session = SyncStateMachine(
            record.sync,
            self._name,
            self._hello.incarnation,
            has_buffers=joined.manifest.fragments[-1].is_buffers,
            restored=None if checkpoint is None else checkpoint.books,
            anchor_versions={} if checkpoint is None else checkpoint.anchor_versions,
            cursor=None if checkpoint is None else checkpoint.cursor,
            num_steps=0 if checkpoint is None else checkpoint.num_steps,
        )
        instructions = session.handle(Welcomed(joined.welcome.heads, joined.welcome.rows), self._clock.now())
        flat = FlatModel(tensors, joined.manifest)
        watch = ModelWatch(tensors, self._optimizers)
        executor = SyncExecutor(
            session,
            flat,
            self._optimizers,
            tensors.buffers,
            check_model=watch.check_structure,
            should_stop=self._should_stop,
            clock=self._clock,
            log=self._log,
        )
        executor.deltas.use_features(record.features, joined.manifest)
        if checkpoint is not None:
            executor.restore(checkpoint)
            self.tokens = checkpoint.tokens
        executor.comm_thread = CommThread(
            connection,
            record.sync,
            flat,
            executor.deltas,
            learner=self._name,
            address=self._address,
            payloads={} if checkpoint is None else checkpoint.payloads,
            shards=joined.welcome.shards,
            progress=self._report,
            clock=self._clock,
            log=self._log,
            check_model=watch.check_frozen,
        )
        executor.execute(instructions)
        loads = LoadWatch(tensors, self._optimizers, executor.snapshots.finish)
        return _Started(record, joined.welcome.store, session, executor, executor.comm_thread, loads, watch)

    def _await_heads(self, started: _Started, joined: Joined, deadline: float) -> None:
        """Wait for the versions that were newest when this learner joined."""
        heads = {head.fragment: head.version for head in joined.welcome.heads}
        while not is_current(started.session, heads):
            if self._should_stop():
                started.comm_thread.stop(leave_seconds=LEAVE_SECONDS)
                raise UnreachableError(f"stopped before the parameters had arrived from the broker at {self._address}")
            left = deadline - self._clock.now()
            if not started.comm_thread.mailbox.wait(min(left, SLICE_SECONDS)) and left <= 0:
                missing = [
                    fragment for fragment, head in heads.items() if started.session.versions.get(fragment) != head
                ]
                raise UnreachableError(
                    f"Joined the broker at {self._address}, but the parameters did not arrive within "
                    f"{self._join_timeout_seconds:g} s (fragments {missing}). Check the link's speed or raise "
                    "join_timeout_seconds."
                )
            started.executor.process_pending()

    # ------------------------------------------------------------------------------------------------------- counting

    def _report(self) -> Progress:
        """Return this incarnation's counters. Runs on the communication thread."""
        if self._started is None:
            return self._counters.progress(is_draining=False)
        session = self._started.session
        return self._counters.progress(is_draining=session.is_draining, unmerged=session.unmerged)

    def _report_now(self) -> None:
        """Report between heartbeats: in a short run, one heartbeat is a large fraction of the budget."""
        workload = self.workload
        num_reports = REPORTS_PER_BUDGET * (1 + (workload.num_peers if workload else 0))
        self._report_at_tokens = self.tokens + (self.record.budget.tokens or math.inf) / num_reports
        self._running.comm_thread.submit(ReportProgress())

    def _estimate_progress(self) -> float:
        started, counters = self._running, self._counters
        session, estimate, sync = started.session, started.comm_thread.estimate, started.record.sync
        tokens = session.tokens_known
        discards_work = sync.apply_rule == "overwrite" and sync.books == "published"
        if estimate is not None and self._counts_peers and not sync.is_deterministic and not discards_work:
            self._unmerged_max = max(self._unmerged_max, session.tokens_unmerged)
            interval_tokens = sync.interval_steps * counters.tokens / max(1, counters.steps)
            tokens = max(tokens, estimate.tokens(counters.tokens, max(interval_tokens, self._unmerged_max)))
        return started.record.budget.progress(tokens_merged=tokens, rounds_committed=session.rounds_committed)

    # ---------------------------------------------------------------------------------------------------- checkpoints

    def _checkpoint_if_due(self) -> None:
        if self._writer is not None and self._clock.now() >= self._next_checkpoint and not self._writer.is_busy:
            self._checkpoint()

    def _checkpoint_now(self) -> ConfigError | None:
        """Write a checkpoint. Return the error for unstorable state, which must not stop a drain."""
        if self._writer is not None and not self._running.executor.is_inconsistent:
            self._writer.wait()
            try:
                self._checkpoint(is_last=True)
            except ConfigError as error:
                return error
        return None

    def _checkpoint(self, *, is_last: bool = False) -> None:
        begun, record = self._clock.now(), self._running.record
        checkpoint = self._running.executor.capture_checkpoint(
            self._name, self._hello.incarnation, record.run, record.manifest_digest, self.tokens, is_last=is_last
        )
        if checkpoint is not None and self._writer is not None:
            ended = self._clock.now()
            self._next_checkpoint = ended + max(
                self._checkpoint_seconds, (ended - begun) / CHECKPOINT_TIME_FRACTION_MAX
            )
            self._checkpointed_steps = self._counters.steps
            checkpoint.store = self._running.store
            self._writer.start(checkpoint)
