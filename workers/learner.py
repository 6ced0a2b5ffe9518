"""Connect a PyTorch training loop to an isles run.

Call `Learner.step` after each optimizer step; synchronisation runs in the background. A step costs one subtraction when
a version has arrived, and one fragment copy to the host if no other thread can make it. During a broker outage training
continues, and the work is submitted later.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NoReturn, Self, SupportsFloat, SupportsInt

import msgpack
from torch import nn
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from isles.proto.automatic import AUTO_INTERVAL
from isles.proto.client.blob_cache import BlobCache
from isles.proto.client.connection import Connection
from isles.proto.client.route import Route
from isles.proto.config.loader import DEFAULT_RUN
from isles.proto.errors import BrokerLostError, ConfigError, UsageError
from isles.proto.ids import NAME_LENGTH_MAX, is_name
from isles.proto.manifest import summarize_roles
from isles.proto.messages import Hello, Progress, Workload
from isles.proto.observability.logs import Logger, identify, make_logger
from isles.proto.run_record import Budget, RunRecord, Scalar, SyncSettings
from isles.proto.runtime.clock import Clock, SystemClock
from isles.proto.transport.interface import ClientTransport
from isles.workers.checkpoint import CheckpointWriter, check_folder, origin_of, read_checkpoint
from isles.workers.comm.join import Joined, Joiner, NewRun, check_learner_times, with_origin
from isles.workers.comm.join_progress import await_heads, drain_timer
from isles.workers.comm.queues import ReportProgress, RequestShards
from isles.workers.comm.run_end import RunEnd
from isles.workers.comm.run_progress import RunProgress, warn_if_ignored
from isles.workers.comm.run_record import SLICE_SECONDS, requesting_id
from isles.workers.comm.thread import CommThread
from isles.workers.data.loader_signals import protect_loader_workers
from isles.workers.distributed.group import GroupExecutor, RankGroup
from isles.workers.distributed.shard_files import for_this_rank
from isles.workers.distributed.topology import find_topology
from isles.workers.distributed.view import View
from isles.workers.environment import (
    FROM_ENV,
    FromEnv,
    default_budget,
    default_checkpoint_dir,
    default_run,
    default_seed,
    default_sync,
    resolve_broker_timeout,
    resolve_connection,
    worker_settings,
)
from isles.workers.identity import IdentityLock, lock_assigned_id, lock_learner_id, new_incarnation
from isles.workers.sync.counters import Counters, parse_step
from isles.workers.sync.events import DrainRequested, Welcomed
from isles.workers.session.executor import SyncExecutor
from isles.workers.sync.saved_state import SavedState, parse_state
from isles.workers.sync.state_machine import SyncStateMachine
from isles.workers.telemetry import MetricWindow, Reading, Reporter
from isles.workers.tensors.copier import Copier
from isles.workers.tensors.flat import FlatModel
from isles.workers.tensors.inspection import check_optimizer, describe
from isles.workers.tensors.load_watch import LoadWatch
from isles.workers.tensors.model_watch import ModelWatch
from isles.workers.tensors.optimizers import as_optimizers, uses_muon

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

    run: RunProgress
    store: str
    session: SyncStateMachine
    executor: SyncExecutor
    comm_thread: CommThread
    loads: LoadWatch
    watch: ModelWatch | None
    """None with several ranks, which each watch their own part."""


class Learner:
    """Synchronises a PyTorch model with the other learners of a run, in the background.

    The constructor starts nothing. Entering the `with` block joins the run; leaving it submits the remaining work.
    Arguments that default to `FROM_ENV` are read from the variables of `isles worker`. An explicit argument wins,
    even if it is None, and an empty variable counts as unset.

    If the broker has no run yet, a learner with a budget starts one, with its own weights as version 0. Otherwise
    the existing run's weights, settings and budget apply, with a warning if this learner's budget is larger.

    The ranks of a DDP or DTensor model form one learner. Create it on each of them, and call `start`, `step`, `flush`,
    `drain`, `load_final_weights`, `poll` and `broadcast` on all in the same order. Properties are then equal on all
    ranks, except `data_rank`, and change only in those calls. The first rank leads: it talks to the broker and logs.

    Example:
        With `ISLES_WORKER__BROKER=tcp://host:7700` and `ISLES_RUN__TOKENS=10M`:

            with Learner(model, optimizer) as learner:
                while not learner.budget_reached:
                    batch = next(batches)
                    loss(model, batch).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    learner.step(tokens=batch.numel())
                learner.load_final_weights()

    Args:
        model: The model to train, already on its device.
        optimizer: The inner optimizer, or a list of all of them. They must train only parameters of `model`.
        process_group: The ranks that form this learner. Defaults to those of the model's DDP wrapper or device meshes,
            or else this process alone. Required for pipeline stages.
        invite: File from `isles invite`, which provides `broker`, `key` and `region`. Defaults to
            `ISLES_WORKER__INVITE`.
        broker: The broker's address, or a `Route` with its own key and optional relay. Defaults to
            `ISLES_WORKER__BROKER` and `ISLES_WORKER__RELAY`, or else a broker on this machine.
        key: Key file from `isles keys`. Defaults to `ISLES_WORKER__KEY`, or else none. Ignored if `broker` is a
            `Route`.
        learner: Learner ID, unique in the run and stable across restarts. Defaults to `ISLES_WORKER__ID`. Without an
            ID, the broker assigns one if there is a key; otherwise a unique one is derived from the host name.
            Either is reused after a restart if there is a checkpoint folder.
        rejoin: Token issued with a broker-assigned ID, required to pass that ID as `learner`.
        region: Region name for status output and relays. Defaults to `ISLES_WORKER__REGION`, or else `local`.
        run: Run name. Defaults to `ISLES_RUN__ID`. If empty, the learner joins the broker's run, or names a new one
            `main`.
        sync: Sync settings of a new run. Defaults to the `ISLES_SYNC__*` variables, or else automatic ones.
        budget: Length of a new run. Defaults to `ISLES_RUN__TOKENS` or `ISLES_RUN__ROUNDS`. Without a budget, the
            learner waits for another one to start the run.
        seed: Seed to record for a new run. Defaults to `ISLES_RUN__SEED`, or else 1. No generator is seeded.
        task: Task name to record for a new run, so that workers and evaluators can build the same model.
        task_settings: Task settings to record for a new run.
        corpus_digest: Digest of the training data to record for a new run.
        stated: Values that an existing run must match, by dotted key of the run record, such as
            `sync.interval_steps`.
        num_shards: Number of data shards to request on joining. See `shards`.
        device_copies: `async` copies between a GPU and the host in the background, and `blocking` in the training
            thread. Both give the same values. Defaults to `ISLES_WORKER__DEVICE_COPIES`, or else `async`.
        checkpoint_dir: Folder for the checkpoint that a restart resumes from. Defaults to
            `ISLES_WORKER__CHECKPOINT_DIR`, or else no checkpoints. If both this argument and `learner` are passed,
            the folder belongs to this learner alone. Otherwise each learner locks its own subfolder, as workers do.
        checkpoint_seconds: Minimum time between checkpoints. It grows if copying would take over 1% of the time.
        join_timeout_seconds: Longest wait without progress while joining the run, and for the other ranks.
        drain_timeout_seconds: Longest wait without progress for the remaining work to be merged when leaving.
        broker_timeout_seconds: Longest time to train without a broker. `step` or `flush` then writes a checkpoint and
            raises `BrokerLostError`. Defaults to `ISLES_WORKER__BROKER_TIMEOUT_SECONDS`, or else 0: no limit.
        should_stop: Polled while waiting to join, for the final weights, or for a version in a deterministic run.
            True ends the wait and sets `stop_requested`.
        log: Receives log events. By default, warnings, errors and the progress of a long join go to standard error.
        connect: Creates a transport to use instead of ZeroMQ, for example in tests.
        clock: Source of time. Defaults to the system clock.

    Raises:
        ConfigError: If `learner`, `region` or `run` is not a valid name, or a variable that is read is invalid.
    """

    def __init__(  # noqa: PLR0915 - one statement per attribute
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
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
        checkpoint_seconds: float = 10.0,
        join_timeout_seconds: float = 120.0,
        drain_timeout_seconds: float = 60.0,
        should_stop: Callable[[], bool] = lambda: False,
        log: Logger | None = None,
        connect: Callable[[], ClientTransport] | None = None,
        clock: Clock | None = None,
        device_copies: str | FromEnv = FROM_ENV,
        broker_timeout_seconds: float | FromEnv = FROM_ENV,
    ) -> None:
        self._owns_folder = isinstance(learner, str) and not isinstance(checkpoint_dir, FromEnv)
        if isinstance(learner, FromEnv):
            learner = worker_settings("id").id or None
        self._route, region = resolve_connection(invite, broker, key, region)
        if isinstance(budget, FromEnv):
            budget = default_budget()
        run = default_run() if isinstance(run, FromEnv) else run
        sync = default_sync() if isinstance(sync, FromEnv) else sync
        seed = default_seed() if isinstance(seed, FromEnv) else seed
        if isinstance(checkpoint_dir, FromEnv):
            checkpoint_dir = default_checkpoint_dir()
        for what, name in {"learner": learner, "region": region, "run": run or DEFAULT_RUN}.items():
            if name is not None and not is_name(name):
                raise ConfigError(f"{what} = {name!r} is not a valid name. Use {NAME_RULE}.")
        if isinstance(device_copies, FromEnv):
            device_copies = worker_settings("device_copies").device_copies
        if device_copies not in ("async", "blocking"):
            raise ConfigError(f"device_copies = {device_copies!r} is invalid. Use 'async' or 'blocking'.")
        self._copier = Copier(is_async=device_copies == "async")
        self._model = model
        self._optimizers = as_optimizers(optimizer)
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
        self._broker_timeout_seconds = resolve_broker_timeout(broker_timeout_seconds)
        self._should_stop = should_stop
        self._writer: CheckpointWriter | None = None
        self._started: _Started | None = None
        self._process_group = process_group
        self._group: RankGroup | None = None
        self._view: View | None = None
        """What all ranks know. None for a single process, and on the leader while it executes a call."""
        self._record: RunRecord | None = None
        """The run record that belongs to `_view`."""
        self._loaded: SavedState | None = None
        self._drain_result: bool | None = None
        self._holds_final: bool | None = None
        """The result of `load_final_weights`."""
        self._is_left = self._stop_requested = self._is_broker_lost = False
        self._is_drained = False
        """Whether all work is settled and no step is expected under the present budget. The broker is told."""
        self.tokens = 0
        """Tokens that this learner trained on, including those restored from a checkpoint."""
        self._counters = Counters()
        self._metrics = MetricWindow(self._optimizers[0])
        self._reporter: Reporter
        self._seconds_in_step = self._stepped_at = self._next_checkpoint = 0.0
        self._is_flushing = False
        self._checkpointed_steps = 0
        self._counts_peers = True
        self._shard_request: RequestShards | None = None
        self._report_at_tokens = 0.0
        protect_loader_workers(self)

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
            ConfigError: If the checkpoint belongs to another learner, run or model, or the model exceeds a broker's
                limit, its disk or this machine's memory.
            UsageError: If the learner was already started, or its checkpoint subfolder is locked or not writable,
                or another rank of the model starts no learner.
        """
        if self._started is not None or self._view is not None:
            raise UsageError(f"Learner {self._name} was already started. Create a new Learner to join again.")
        try:
            if self._find_group() is None:
                self._join()
            else:
                record = self._collective("start", lambda _: self._lead_start(), seconds=self._join_timeout_seconds)
                self._record = RunRecord.model_validate_json(record)
        except BaseException:
            self.close()
            raise

    def step(
        self,
        tokens: SupportsInt,
        cursor: Mapping[int, int] | None = None,
        *,
        metrics: Mapping[str, SupportsFloat | None] | None = None,
    ) -> None:
        """Record one inner step, apply new versions and submit the work that is due.

        Call it after each optimizer step. It never waits for another machine, except for a version that is due in a
        deterministic run.

        Args:
            tokens: Number of tokens in the step; 0 if the step was skipped. May be a torch or numpy scalar. Each
                rank passes its own; a batch that tensor or pipeline ranks share counts once.
            cursor: Data shard -> items consumed from it since the run began. The leader's counts.
            metrics: `loss` and up to 32 other numbers or one-element tensors, for `isles status` and the dashboard.
                Pass tensors as they are, without `.item()`. Values are averaged over about a second and over the
                ranks. Invalid ones are dropped with a warning.

        Raises:
            FencedError: If a newer process has the same learner ID.
            RefusedError: If the broker refuses this learner permanently.
            ManifestError: If the model's structure or frozen values have changed.
            UnreachableError: If a background thread hangs, or a version that is due does not arrive.
            BrokerLostError: If the broker has not answered for `broker_timeout_seconds`. The learner has then written
                its checkpoint and left the run.
            UsageError: If an argument is out of range, other weights were loaded, the learner is not in a run, or the
                model was wrapped for several ranks after `start`.
            ConfigError: If a checkpoint is due and the optimizer's state cannot be stored.
        """
        reading = self._metrics.add(metrics, self._clock.now())
        if (group := self._group) is None:
            if not self._counters.steps:
                self._check_still_alone()
            self._step(*parse_step(tokens, cursor), (reading,))
        else:
            self._touch_model(
                "step",
                lambda steps: self._step(
                    group.layout.count_tokens([count for count, _, _ in steps]), steps[0][1], [one[2] for one in steps]
                ),
                lambda: (*parse_step(tokens, cursor), reading),
            )
        if self._has_lost_broker():
            self._abandon_run()

    def _step(self, tokens: int, cursor: Mapping[int, int], readings: Sequence[Reading | None]) -> None:
        started = self._joined
        started.loads.check()
        begun = self._clock.now()
        seconds = begun - self._stepped_at
        if started.watch is not None and started.watch.suspects:
            started.executor.check_model()
        if self._is_flushing:
            self._is_flushing, self._is_drained, self._report_at_tokens = False, False, 0.0
            self._running.session.resume()
        self.tokens += tokens
        self._counters.count(tokens, seconds)
        if any(readings):
            self._reporter.update(readings, self.seconds_blocked, begun)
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
        if self._group is None:
            is_merged = self._flush(timeout_seconds)
        else:
            is_merged = self._touch_model("flush", lambda _: self._flush(timeout_seconds), seconds=timeout_seconds)
        if self._has_lost_broker():
            self._abandon_run()
        return is_merged

    def _flush(self, timeout_seconds: float) -> bool:
        started = self._joined
        started.loads.check()
        if self._is_flushing:
            started.comm_thread.mailbox.wait(timeout_seconds)
        started.executor.process_pending(DrainRequested())
        started.executor.snapshots.finish()
        if not self._is_flushing:
            self._is_flushing = True
            self._reporter.update([self._metrics.finish()], self.seconds_blocked, self._clock.now())
            self._report_now()
        if self._is_drained != (started.session.is_drained and self.is_finished):
            self._is_drained = not self._is_drained
            self._report_now()
        if self._checkpointed_steps != self._counters.steps:
            self._checkpoint_if_due()
        self._stepped_at = self._clock.now()  # idle time is not part of the next step
        return started.session.is_drained

    def poll(self) -> None:
        """Refresh the properties on all ranks, without a step and without touching the parameters.

        Raises the error that has ended the connection, if any.
        """
        if self._group is None:
            self._raise_failure()
        else:
            self._collective("poll", lambda _: self._raise_failure())

    def broadcast(self, value: Any) -> Any:
        """Return the leader's `value` on all ranks, for decisions that they must share. Also works before `start`.

        Args:
            value: Anything that msgpack can hold. Tuples come back as lists.
        """
        if self._find_group() is None:
            packed = msgpack.packb(value)
        else:
            packed = self._collective("broadcast", lambda _: msgpack.packb(value))
        return msgpack.unpackb(packed, strict_map_key=False)

    def state_dict(self) -> dict[str, Any]:
        """Return the step and token counts and the data cursor, as JSON data, for your own checkpoint.

        It holds no tensors. Work that is unmerged at a crash is lost; `checkpoint_dir` keeps that too.
        """
        if self._view:
            return deepcopy(self._view.state)
        if self._started is None and self._loaded is not None:
            return self._loaded.model_dump(mode="json")
        started = self._running
        return SavedState(
            run=self.record.run,
            store=started.store,
            num_steps=self.num_steps,
            tokens=self.tokens,
            cursor=dict(started.session.cursor),
            is_copy_by_key=started.executor.is_copy_by_key,
        ).model_dump(mode="json")

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from your own checkpoint. Call it before `start`, as you load the model and the optimizer.

        `start` then sets the run's newest parameters, and fails if the broker has another run or none. A checkpoint in
        `checkpoint_dir` takes precedence.

        Args:
            state: The result of `state_dict`, from any number of ranks.

        Raises:
            UsageError: If the learner was started, or `state` is invalid.
        """
        if self._started is not None or self._view is not None:
            raise UsageError(f"Learner {self._name} was already started. Call load_state_dict before start.")
        self._loaded = parse_state(state)

    def ignore_peers(self) -> None:
        """Stop counting the other learners' unmerged work, for example because one hangs and never submits it."""
        self._counts_peers = False
        if self._started is not None:
            self._started.run.counts_peers = False

    def drain(self, timeout_seconds: float | None = None) -> bool:
        """Write a checkpoint, submit all work, wait until it is merged, and leave the run. No step may follow.

        Leaving the `with` block without an exception calls this. Raises the same errors as `step`.

        Args:
            timeout_seconds: Longest total wait for the merge. By default, the wait ends only after
                `drain_timeout_seconds` without progress.

        Returns:
            Whether all work was settled in time: merged, or discarded with a warning. Other work stays in the
            checkpoint.
        """
        if self._group is None:
            return self._drain(timeout_seconds)
        if not self._is_left:
            self._leave_together("drain", timeout_seconds, is_final_wanted=False)
        return bool(self._drain_result)

    def load_final_weights(self, timeout_seconds: float | None = None) -> bool:
        """Drain, wait for the other learners' last work, and load the run's final weights. Call it instead of `drain`.

        The model then equals the result of `isles export` bit for bit. The wait ends early on a stop request, and with
        a warning if the budget was never reached, no learner is left to finish the run, or `drain_timeout_seconds` pass
        without progress. The learner leaves the run in all cases. Raises the same errors as `drain`.

        Args:
            timeout_seconds: Longest total wait.

        Returns:
            Whether the model holds the final weights. If not, it holds the newest global weights received, or its own
            if some of its work is still unmerged.
        """
        if self._holds_final is None:
            if self._is_left:
                raise UsageError(
                    f"Learner {self._name} has already left the run. Call load_final_weights inside the `with` block, "
                    "instead of drain."
                )
            if self._group is None:
                self._drain(timeout_seconds, is_final_wanted=True)
            else:
                self._leave_together("load_final_weights", timeout_seconds, is_final_wanted=True)
        return bool(self._holds_final)

    def _drain(self, total_seconds: float | None, *, is_final_wanted: bool = False) -> bool:
        limit = self._drain_timeout_seconds if total_seconds is None else total_seconds
        started = self._running
        session, executor = started.session, started.executor
        if self._is_left:
            return session.is_drained
        started.loads.check()
        executor.check_model()
        executor.snapshots.finish()
        executor.close()  # no more optimizer steps follow
        self._reporter.update([self._metrics.finish()], self.seconds_blocked, self._clock.now())
        started.loads.close()
        is_final, may_wait = False, is_final_wanted or not session.is_drained
        try:
            # A preempted job may be killed during the wait. A fenced learner must not overwrite its successor's file.
            if limit > 0 and may_wait and started.comm_thread.mailbox.failure is None:
                self._checkpoint_now()
            deadline = self._clock.now() + (math.inf if total_seconds is None else total_seconds)
            executor.process_pending(DrainRequested())
            timer = drain_timer(session, started.comm_thread, limit, self._clock)
            while not session.is_drained and (left := min(timer.left(), deadline - self._clock.now())) > 0:
                started.comm_thread.mailbox.wait(min(left, SLICE_SECONDS))
                executor.process_pending()
            if is_final_wanted:
                self._is_drained = session.is_drained
                end = RunEnd(session, started.comm_thread, started.run, self._clock, self._log)
                is_final = end.wait(executor.process_pending, self._poll_stop, limit, deadline)
        finally:  # write the checkpoint even after an interrupt
            unstorable = self._checkpoint_now()
        fields = {"steps": self.num_steps, "tokens": self.tokens, "is_complete": session.is_drained}
        self._log.info("learner.drained", learner=self._name, **fields)
        self._is_left = True
        started.comm_thread.stop(leave_seconds=LEAVE_SECONDS)
        if is_final_wanted:
            if session.is_drained:
                executor.load_anchors()
            self._holds_final = is_final
        if unstorable is not None:
            raise unstorable
        return session.is_drained

    def _has_lost_broker(self) -> bool:
        """Return whether `broker_timeout_seconds` has expired. It stays true, since it may have cut a wait short."""
        if self._view:
            return self._view.has_lost_broker
        self._is_broker_lost |= self._running.comm_thread.watch.silent_seconds >= self._broker_timeout_seconds
        return self._is_broker_lost

    def _abandon_run(self) -> NoReturn:
        """Write a checkpoint, leave without waiting for the broker, and raise BrokerLostError."""
        self.drain(timeout_seconds=0.0)
        self.close()
        kept = (
            "its checkpoint keeps its work" if self._checkpoint_root else "without a checkpoint, unmerged work is lost"
        )
        text = (
            f"Learner {self._name} stopped because the broker at {self._address} has not answered for "
            f"broker_timeout_seconds = {self._broker_timeout_seconds:g}; {kept}. Start it again once the broker is "
            "reachable."
        )
        if self._started is not None:  # an uncaught SystemExit prints nothing
            self._log.error("broker.timed_out", learner=self._name, address=self._address, text=text)
        raise BrokerLostError(text)

    def close(self) -> None:
        """Stop the background threads without submitting work. Idempotent; call `drain` first to keep the work."""
        if self._group is not None:
            self._group.rank.close()
            if self._drain_result is None:  # the other ranks may be waiting for this one
                self._group.calls.channel.close()
            if self._view is not None:
                self._is_left = True
            else:
                self._group = None  # another `start` connects again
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
        if self._view and not self._is_left:
            self._view = self._view._replace(is_awaiting_shards=True)
            if self._started is None:  # only the leader asks
                return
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
        if self._group is not None and self._view:  # ranks copy within `step`
            self._group.rank.take_reference()
        else:
            self._running.executor.snapshots.finish()
            self._running.loads.take_reference()

    @property
    def stop_requested(self) -> bool:
        """Whether `should_stop` has been true, on any rank at a collective call. It stays true."""
        if self._group is not None:
            return self._group.calls.stop_requested
        self._stop_requested = self._stop_requested or self._should_stop()
        return self._stop_requested

    @property
    def data_rank(self) -> int:
        """This rank's place among the learner's ranks that read different batches; 0 for a single process."""
        return self._data_place()[0]

    @property
    def data_world_size(self) -> int:
        """The number of different batches in one step of this learner; 1 for a single process."""
        return self._data_place()[1]

    @property
    def name(self) -> str:
        """The learner ID. An automatically chosen one is available only after `start`."""
        if self._view:
            return self._view.name
        return self._requested_name or self._running.session.learner

    @property
    def seconds_blocked(self) -> float:
        """Seconds spent in `step`, plus those that the optimizer waited for parameter snapshots."""
        if self._view:
            return self._view.seconds_blocked
        waited = 0.0 if self._started is None else self._started.executor.snapshots.seconds_waited
        return self._seconds_in_step + waited

    @property
    def progress(self) -> float:
        """The fraction of the budget that all learners have trained on, merged or not, in [0, 1].

        It decreases only when the budget is raised. Equal to `merged_progress` in deterministic runs and with a budget
        in rounds.
        """
        if self._view:
            return self._view.progress
        return self._running.run.progress

    @property
    def merged_progress(self) -> float:
        """The fraction of the budget that is in the versions held, in [0, 1]."""
        if self._view:
            return self._view.merged_progress
        return self._running.run.merged_progress

    @property
    def is_finished(self) -> bool:
        """Whether the run's budget is spent by merged work alone."""
        return self.merged_progress >= 1.0

    @property
    def budget_reached(self) -> bool:
        """Whether the budget is spent once all learners' work is merged, so that more steps would overshoot it.

        It becomes false again if some of that work is lost, or the budget is raised. A deterministic run counts no
        unmerged work of others.
        """
        if self._view:
            return self._view.budget_reached
        return self._running.run.budget_reached

    @property
    def workload(self) -> Workload | None:
        """The broker's latest count of the run's work; None if it has sent none."""
        if self._view:
            return None if self._view.workload is None else Workload(**self._view.workload)
        estimate = self._running.comm_thread.estimate
        return None if estimate is None else estimate.workload

    @property
    def is_connected(self) -> bool:
        """Whether the broker answers; false once a heartbeat has gone unanswered for five seconds."""
        if self._view:
            return self._view.is_connected
        return self._running.comm_thread.is_connected

    @property
    def is_awaiting_shards(self) -> bool:
        """Whether the last `request_shards` is still unanswered. Raises what `step` would if no answer can come."""
        if self._view:
            return self._view.is_awaiting_shards
        self._raise_failure()
        return self._running.comm_thread.answered_request is not self._shard_request

    @property
    def versions(self) -> dict[int, int]:
        """Fragment -> version held."""
        if self._view:
            return dict(self._view.versions)
        return self._running.session.versions

    @property
    def shards(self) -> dict[int, int]:
        """Leased data shard -> items consumed from it so far by all learners."""
        if self._view:
            return dict(self._view.shards)
        cursor = self._running.session.cursor
        return {shard: max(taken, cursor.get(shard, 0)) for shard, taken in self._running.comm_thread.shards.items()}

    @property
    def num_steps(self) -> int:
        """This learner's inner steps, including those restored from a checkpoint."""
        if self._view:
            return self._view.num_steps
        return self._running.session.num_steps

    @property
    def record(self) -> RunRecord:
        """The run record: the settings, present budget and model manifest that all processes share."""
        return self._record if self._view and self._record else self._running.run.record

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

    def _raise_failure(self) -> None:
        if (failure := self._running.comm_thread.mailbox.failure) is not None:
            raise failure

    # ----------------------------------------------------------------------------------------------------------- ranks

    def _find_group(self) -> RankGroup | None:
        """Connect to the model's other ranks, if it has any."""
        is_unknown = self._group is None and self._started is None
        if is_unknown and (topology := find_topology(self._model, self._process_group)):
            self._group = RankGroup(
                topology,
                self._model,
                self._optimizers,
                learner=self._requested_name,
                copier=self._copier,
                timeout_seconds=self._join_timeout_seconds,
                should_stop=self._should_stop,
            )
        return self._group

    def _check_still_alone(self) -> None:
        if self._started is not None and (topology := find_topology(self._model, self._process_group)):
            raise UsageError(
                f"The model was wrapped for ranks {topology.ranks} after learner {self._name} started, so they would "
                "drift apart. Start the Learner after DistributedDataParallel, fully_shard or accelerator.prepare."
            )

    def _data_place(self) -> tuple[int, int]:
        if self._group is not None and self._group.rank.data_place is not None:
            return self._group.rank.data_place
        if self._started is not None or (topology := find_topology(self._model, self._process_group)) is None:
            return 0, 1
        if len(topology.linked) < len(topology.ranks):
            raise UsageError("The data ranks of this process_group are not known yet. Start the learner first.")
        return topology.data_index, len(topology.data_ranks)

    def _collective(
        self, name: str, lead: Callable[[list[Any]], Any], prepare: Callable[[], Any] = tuple, seconds: float = 0.0
    ) -> Any:
        """Make a collective call (see `Calls.call`), and update the properties on all ranks."""

        def lead_and_share(arguments: list[Any]) -> tuple[Any, View | None]:
            view, self._view = self._view, None
            try:
                return lead(arguments), self._make_view() if self._started else None
            finally:
                self._view = view

        assert self._group is not None
        result, view = self._group.calls.call(name, prepare, lead_and_share, seconds)
        if view is not None:
            self._view = View(*view)
            self._name, self.tokens = self._view.name, self._view.tokens
            if self._record is not None and self._view.budget[self._record.budget.unit] != self._record.budget.amount:
                self._record = self._record.with_budget(Budget(**self._view.budget))
        return result

    def _touch_model(
        self, name: str, lead: Callable[[list[Any]], Any], prepare: Callable[[], Any] = tuple, seconds: float = 0.0
    ) -> Any:
        """Make a collective call that may read or write the parameters."""

        def check_and_prepare() -> Any:
            assert self._group is not None
            self._group.rank.check_loads()
            return prepare()

        if self._is_left or not self._view:
            _ = self._joined  # raises the matching error
        return self._collective(name, lead, check_and_prepare, seconds)

    def _make_view(self) -> View:
        return View(
            is_awaiting_shards=self._running.comm_thread.answered_request is not self._shard_request,
            shards=self.shards,  # read second, so that they include an answer that has just come
            name=self.name,
            budget=self.record.budget.model_dump(),
            tokens=self.tokens,
            num_steps=self.num_steps,
            progress=self.progress,
            merged_progress=self.merged_progress,
            budget_reached=self.budget_reached,
            is_connected=self.is_connected,
            versions=self.versions,
            workload=None if (workload := self.workload) is None else workload.model_dump(),
            seconds_blocked=self.seconds_blocked,
            has_lost_broker=self._has_lost_broker(),
            state=self.state_dict(),
        )

    def _lead_start(self) -> str:
        assert self._group is not None
        self._join()
        self._group.flat.initial.clear()
        return self.record.model_dump_json()

    def _leave_together(self, name: str, total_seconds: float | None, *, is_final_wanted: bool) -> None:
        def lead(_: list[Any]) -> tuple[bool, bool | None]:
            try:
                return self._drain(total_seconds, is_final_wanted=is_final_wanted), self._holds_final
            finally:  # once another rank exits, the launcher may kill this one
                if self._writer is not None:
                    self._writer.wait()

        assert self._group is not None
        limit = self._drain_timeout_seconds if total_seconds is None else total_seconds
        self._drain_result, self._holds_final = self._touch_model(name, lead, seconds=limit)
        self._is_left = True
        self._group.rank.close()

    def _poll_stop(self) -> bool:
        """Return whether a wait should end."""
        return self._should_stop() if self._group is None else self._group.calls.poll_stop()

    # -------------------------------------------------------------------------------------------------------- starting

    def _wanted_budget(self, own: Budget, _record: RunRecord, /) -> Budget:
        """Return the budget that the run would need for this learner's purpose. The callbacks override it."""
        return own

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
                    should_stop=self._poll_stop,
                ),
            )
        self._identity, self._name, self._checkpoint_dir = identity, identity.name, identity.folder
        if not name:
            self._hello = self._hello.model_copy(update={"id": identity.name, "rejoin": identity.rejoin})
        self._log = self._custom_log or make_logger("worker", self._name, level="warning")
        identify(self._log, region=self._region)
        if identity.folder is not None:
            check_folder(identity.folder)
            if self._group is not None:
                self._group.use_folder(identity.folder)
            self._writer = CheckpointWriter(identity.folder, learner=self._name, clock=self._clock, log=self._log)

    def _join(self) -> None:
        self._acquire_identity()
        group = self._group
        tensors = group.describe(self._model) if group else describe(self._model)
        progress_log = self._custom_log or make_logger("worker", self._name)
        resumes = "" if self._checkpoint_dir is None else origin_of(self._checkpoint_dir)[0]
        check_optimizer(self._model, *self._optimizers)
        connection = self._open()
        if self._checkpoint_dir is not None:
            connection.cache = BlobCache(self._checkpoint_dir / "joining")
        try:
            joined = Joiner(
                connection,
                tensors,
                new_run=self._new_run,
                address=self._address,
                timeout_seconds=self._join_timeout_seconds,
                should_stop=self._poll_stop,
                clock=self._clock,
                log=self._log,
                resumes=self._loaded.run if self._loaded else resumes,
                describe=group.describe if group else describe,
                flatten=group.flatten if group else FlatModel,
                checkpoint_dir=self._checkpoint_dir,
                progress_log=progress_log,
            ).join()
            own = {"join_timeout": self._join_timeout_seconds, "drain_timeout": self._drain_timeout_seconds}
            check_learner_times(joined, {**own, "checkpoint": self._checkpoint_seconds}, self._log)
            if self._new_run is not None:
                wanted = self._wanted_budget(self._new_run.budget, joined.record)
                warn_if_ignored(wanted, joined.record, self._route.broker, self._log)
            self._reporter = Reporter(self._model, self._name, self._log, self._clock.now())
            self._started = started = self._begin(connection, joined)
        except BaseException:
            connection.close()
            raise
        started.comm_thread.start()
        started.executor.start()
        started.loads.start()
        self._await_heads(started, joined, progress_log)
        if connection.cache is not None:
            connection.cache.delete()
        self._stepped_at = self._clock.now()
        self._next_checkpoint = self._stepped_at + self._checkpoint_seconds
        fields = {"versions": self.versions, "progress": round(self.progress, 4)}
        identify(self._log, run=joined.record.run)
        self._log.info("learner.joined", learner=self._name, region=self._region, **fields)
        self._log.info("model.described", learner=self._name, **summarize_roles(joined.manifest))
        if self._num_shards:
            self.request_shards(self._num_shards)

    def _open(self) -> Connection:
        hello = with_origin(self._hello, self._checkpoint_dir)
        if self._loaded is not None and not hello.store:
            hello = hello.model_copy(update={"run": hello.run or self._loaded.run, "store": self._loaded.store})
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
        counted = checkpoint or self._loaded
        session = SyncStateMachine(
            record.sync,
            self._name,
            self._hello.incarnation,
            has_buffers=joined.manifest.fragments[-1].is_buffers,
            is_staggered=joined.is_staggered,
            is_automatic=AUTO_INTERVAL in record.features,
            restored=None if checkpoint is None else checkpoint.books,
            anchor_versions={} if checkpoint is None else checkpoint.anchor_versions,
            cursor=None if counted is None else counted.cursor,
            num_steps=0 if counted is None else counted.num_steps,
        )
        instructions = session.handle(Welcomed(joined.welcome.heads, joined.welcome.rows), self._clock.now())
        flat, executor, watch = self._bind_model(session, joined)
        executor.deltas.use_features(record.features, joined.manifest)
        if checkpoint is not None:
            unshard = partial(for_this_rank, tensors=tensors, optimizers=self._optimizers)
            executor.restore(checkpoint, unshard if checkpoint.shards and self._group is None else None)
        elif self._loaded is not None:
            executor.adopt_copies(self._loaded.is_copy_by_key)
        if counted is not None:
            self.tokens = counted.tokens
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
            check_model=watch.check_frozen if watch is not None else lambda: None,
            features=record.features,
            shares_cpu=all(parameter.is_cpu for parameter in self._model.parameters()),
        )
        executor.execute(instructions)
        loads = LoadWatch(tensors, self._optimizers, executor.snapshots.finish)
        run = RunProgress(record, session, executor.comm_thread, self._counters, self._log)
        run.counts_peers = self._counts_peers
        return _Started(run, joined.welcome.store, session, executor, executor.comm_thread, loads, watch)

    def _bind_model(
        self, session: SyncStateMachine, joined: Joined
    ) -> tuple[FlatModel, SyncExecutor, ModelWatch | None]:
        """Return the flat model, its executor, and the watch of a single process."""
        tensors, optimizers = joined.tensors, self._optimizers
        common: dict[str, Any] = {"clock": self._clock, "log": self._log}
        common["should_stop"] = lambda: self._poll_stop() or self._has_lost_broker()
        if (group := self._group) is not None:
            group.flatten(tensors, joined.manifest)
            return group.flat, GroupExecutor(group, session, optimizers, **common), None
        flat, watch = FlatModel(tensors, joined.manifest, self._copier), ModelWatch(tensors, optimizers)
        executor = SyncExecutor(session, flat, optimizers, tensors.buffers, check_model=watch.check_structure, **common)
        return flat, executor, watch

    def _await_heads(self, started: _Started, joined: Joined, log: Logger) -> None:
        """Wait for the versions that were newest when this learner joined."""
        await_heads(
            started.session,
            started.comm_thread,
            {head.fragment: head.version for head in joined.welcome.heads},
            apply=started.executor.process_pending,
            should_stop=self._poll_stop,
            address=self._address,
            timeout_seconds=self._join_timeout_seconds,
            clock=self._clock,
            log=log,
        )

    # ------------------------------------------------------------------------------------------------------- counting

    def _report(self) -> Progress:
        """Return this incarnation's counters. Runs on the communication thread."""
        if self._started is None:
            return self._counters.progress(is_draining=False)
        session = self._started.session
        progress = self._counters.progress(is_draining=session.is_draining, unmerged=session.unmerged)
        return progress.changed(
            telemetry=self._reporter.report, uses_muon=uses_muon(self._optimizers), is_drained=self._is_drained
        )

    def _report_now(self) -> None:
        self._report_at_tokens = self.tokens + self._running.run.tokens_between_reports
        self._running.comm_thread.submit(ReportProgress())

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
        begun, record = self._clock.now(), self._running.run.record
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
