"""The session of a learner in one process. The leader of several ranks runs the same code."""

import atexit
import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import wait
from contextlib import closing
from functools import partial
from typing import Final, SupportsInt, cast

from isles.proto.client.connection import Connection
from isles.proto.client.progress import StallTimer
from isles.proto.errors import ScriptError, UsageError
from isles.proto.messages import Finish, Message, Pace
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import blob_bytes_bound
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.record import RunRecord
from isles.proto.runtime.advice import advised
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.comm.run_end import RunEnd
from isles.workers.learner.comm.run_record import SLICE_SECONDS
from isles.workers.learner.comm.thread import LOST_SECONDS
from isles.workers.learner.distributed.topology import Topology, find_topology
from isles.workers.learner.identity import IdentityLock
from isles.workers.learner.optimizers.decay_watch import DecayWatch
from isles.workers.learner.optimizers.step_scaling import StepScaler
from isles.workers.learner.session.best_scores import BestScores
from isles.workers.learner.session.components import Components
from isles.workers.learner.session.interface import LearnerSession, not_started
from isles.workers.learner.session.last_work import await_last_work
from isles.workers.learner.session.live_view import LiveView
from isles.workers.learner.session.model_access import LocalAccess, ModelAccess
from isles.workers.learner.session.options import Options
from isles.workers.learner.session.pacer import Pacer
from isles.workers.learner.session.saved_state import SavedState
from isles.workers.learner.session.signal_watch import watch_signals
from isles.workers.learner.session.startup import Startup, lock_identity
from isles.workers.learner.sync.counters import parse_step
from isles.workers.learner.sync.events import DrainRequested, Reading, StepReport
from isles.workers.learner.telemetry import MetricWindow
from isles.workers.learner.tensors.inspection import ModelTensors
from isles.workers.learner.view import View

LEAVE_SECONDS: Final = 2.0
"""Longest wait to deliver LEAVE. If it is lost, the lease expires instead."""
SUBMIT_SECONDS: Final = 15.0
"""Longest time for which a drain puts off a blocking checkpoint: half the default grace of Kubernetes and Slurm."""


class LocalSession(LearnerSession):
    """Talks to the broker and synchronises the model. Use it only on the training thread."""

    def __init__(self, options: Options) -> None:
        self.label = options.hello.id or "(unnamed)"
        self.loaded: SavedState | None = None
        """The state from `Learner.load_state_dict`."""
        self.metrics = MetricWindow(options.optimizers[0])
        self.decay = DecayWatch(options.optimizers)
        self._options = options
        self._identity: IdentityLock | None = None
        self._parts: Components | None = None
        self._first_tokens = 0
        self._counts_peers = True
        self._is_lingering = False
        """Whether the learner has drained, but stays connected to report its validation of the final weights."""
        self._is_flushing = self._stop_requested = self._has_lost_broker = False
        self._has_announced_scaling = False
        self._access: ModelAccess
        self._best_scores: BestScores
        self._log: Logger
        self._progress_log: Logger

    # ------------------------------------------------------------------------------------------------------------ state

    @property
    def parts(self) -> Components:
        """The components. Raises UsageError before `start`."""
        if self._parts is None:
            raise not_started(self.label)
        return self._parts

    @property
    def record(self) -> RunRecord:
        return self.parts.run_progress.record

    @property
    def tensors(self) -> ModelTensors:
        return self.parts.tensors

    @property
    def tokens(self) -> int:
        """See `Learner.tokens`. A checkpoint replaces a value that is set before `start`."""
        return self._first_tokens if self._parts is None else self._parts.own_progress.tokens

    def set_tokens(self, tokens: int) -> None:
        if self._parts is None:
            self._first_tokens = tokens
        else:
            self._parts.own_progress.tokens = tokens

    @property
    def stop_requested(self) -> bool:
        self._stop_requested = self._stop_requested or self._options.should_stop()
        return self._stop_requested

    @property
    def data_place(self) -> tuple[int, int]:
        if self.is_started or (topology := self.find_topology()) is None:
            return 0, 1
        if len(topology.linked) < len(topology.ranks):
            raise UsageError("The data ranks of this process_group are not known yet. Start the Learner first.")
        return topology.data_index, len(topology.data_ranks)

    def find_topology(self) -> Topology | None:
        """Return the ranks that train the model at present, or None if this process does so alone."""
        return find_topology(self._options.model, self._options.process_group)

    def raise_failure(self) -> None:
        if (failure := self.parts.comm_thread.mailbox.failure) is not None:
            raise failure

    def has_lost_broker(self) -> bool:
        self._has_lost_broker |= self.parts.comm_thread.watch.silent_seconds >= self._options.broker_timeout_seconds
        return self._has_lost_broker

    # ---------------------------------------------------------------------------------------------------------- joining

    def start(self) -> None:
        self.join(LocalAccess(self._options))

    def join(self, access: ModelAccess) -> None:
        """Join the run with the model behind `access`. Call `close` if it fails."""
        self._access = access
        self._identity = lock_identity(self._options, access.poll_stop)
        self.label = self._identity.name
        startup = Startup(self._options, access, self._identity, self.loaded, self._first_tokens)
        self._log = startup.log
        self._progress_log = startup.progress_log
        self._parts = startup.join(self._must_stop)
        self._view = cast(View, LiveView(self._parts))
        self._parts.run_progress.counts_peers = self._counts_peers
        self._parts.own_progress.thread.claim()
        if PRIVATE_SITES in self.record.features:
            self._parts.own_progress.pacer = Pacer(
                self._read_pace, access.poll_stop, self._options.clock, startup.progress_log
            )
        startup.start(self._parts)
        validation, is_private = self._parts.validation, self._options.has_private_data(self.record)
        may_send = (validation.is_reported or not is_private) and not validation.is_withheld
        comm_thread = self._parts.comm_thread if may_send else None
        self._best_scores = BestScores(comm_thread, self._identity.folder, self._parts.store)
        if self._options.num_shards:
            self.request_shards(RequestShards(self._options.num_shards, {}))

    # --------------------------------------------------------------------------------------------------------- training

    def report_step(self, tokens: SupportsInt, cursor: Mapping[int, int] | None, reading: Reading | None) -> StepReport:
        """Describe and check this rank's last step. Raises UsageError for a refusal or an argument out of range."""
        count, places = parse_step(tokens, cursor)
        step = StepReport(count, cursor=places, decay=self.decay.take(), readings=(reading,))
        self._options.checks.after_step(step)
        return step

    def step(self, report: Callable[[], StepReport]) -> None:
        is_first_step = self._parts is not None and not self._parts.own_progress.counters.steps
        if is_first_step and (topology := self.find_topology()):
            raise ScriptError(
                f"The model was wrapped for ranks {topology.ranks} after worker {self.label} started, so they would "
                "drift apart. Start the Learner after DistributedDataParallel, fully_shard or accelerator.prepare."
            )
        self.take_step(report())
        self.follow_decay(self.view, self.record)

    def follow_decay(self, view: View, record: RunRecord) -> None:
        """Tell this rank's `decay` the state of the run after a step."""
        has_copies, may_refuse = view.has_parameter_copies, record.has_strict_checks
        self.decay.follow(
            view.decay_lengthening,
            lambda: view.progress,
            lambda: (record.budget.tokens or math.inf) * view.num_steps / view.tokens if view.tokens else 0,
            unreported=view.unreported_decay,
            has_copies=has_copies,
            may_refuse=may_refuse,
        )

    def take_step(self, step: StepReport) -> None:
        """Record one inner step of the whole learner."""
        self.check_active()
        parts = self.parts
        parts.executor.timeline.end_step()
        own_progress, begun = parts.own_progress, self._options.clock.now()
        own_progress.thread.claim()
        if any(step.readings):
            own_progress.add_readings(step.readings, begun)
        if is_stuck := self._options.checks.overflow.is_stuck:
            step.tokens = 0
        if not step.tokens and parts.executor.non_finite.is_check_due:  # seldom, since it waits for the device
            parts.executor.non_finite.has_bad_metrics = self._has_bad_metrics() or is_stuck
        if self._is_flushing:
            self._end_flush()
        if step.tokens and not own_progress.counters.tokens:
            parts.machine.assume_outage_steps(parts.run_progress.guess_outage_steps(step.tokens))
        step.seconds = own_progress.count_step(step, begun)
        parts.checkpoints.has_unsaved_steps = True
        parts.executor.take_step(step)  # applies new versions, and submits what is due
        own_progress.checkpoint_error = parts.checkpoints.error
        if own_progress.is_report_due:
            own_progress.report(parts.comm_thread, parts.run_progress)
        parts.checkpoints.write_if_due()
        own_progress.end_step(begun)
        if parts.machine.wait_until is not None and not own_progress.thread.is_shared:
            with watch_signals() as has_signal:
                self._await_round(has_signal)

    def _await_round(self, has_signal: Callable[[], bool]) -> None:
        """Cross boundaries without steps, for as long as the state machine says and another step is wanted."""
        parts, clock = self.parts, self._options.clock
        while (until := parts.machine.wait_until) is not None:
            if parts.run_progress.budget_reached or self._must_stop() or (until == math.inf and has_signal()):
                break
            parts.comm_thread.mailbox.wait(min(SLICE_SECONDS, until - clock.now()))
            if parts.checkpoints.has_unsaved_steps:  # a checkpoint that is due holds contributions back
                parts.checkpoints.write_if_due()
            parts.executor.process_pending()
            parts.own_progress.count_wait()

    def ends_loop(self) -> bool:
        run = self.parts.run_progress
        return run.budget_reached if self.has_left else run.ends_loop()

    def await_peers(self) -> None:
        parts, run = self.parts, self.parts.run_progress
        run.was_short_at_step = False
        if parts.own_progress.thread.is_shared:
            return
        if not run.budget_reached:
            run.was_short_at_step, run.has_awaited_peers = True, False
        elif run.is_peer_work_due and not run.has_awaited_peers:
            with watch_signals() as has_signal:
                await_last_work(
                    lambda: self.view,
                    partial(self.flush, may_end=False),
                    is_over=lambda: not run.is_peer_work_due or has_signal() or self._must_stop(),
                    now=self._options.clock.now,
                    timeout_seconds=self._options.drain_timeout_seconds,
                    replace_peers=self.ignore_peers,
                )
                run.was_short_at_step = not run.budget_reached
            run.has_awaited_peers = run.budget_reached
            self._end_flush()  # the script may train on or pause, and a learner that drains is never seen to stall
            parts.own_progress.report(parts.comm_thread, run)

    def _must_stop(self) -> bool:
        return self._access.poll_stop() or self.has_lost_broker()

    def _has_bad_metrics(self) -> bool:
        own_progress = self.parts.own_progress
        own_progress.add_readings([self.metrics.finish()], self._options.clock.now())
        return own_progress.has_bad_metrics

    def _end_flush(self) -> None:
        self._is_flushing = False
        self.parts.own_progress.resume()
        self.parts.machine.resume()

    def note_scaling(self, scaler: StepScaler) -> None:
        """Report how the last step was scaled, and tell the script the first time that it was."""
        self.metrics.note_rate_scale(scaler.factor)
        if (parts := self._parts) is None:
            return
        parts.own_progress.peak_rate, parts.own_progress.scale_max = scaler.peak, scaler.factor_max
        if scaler.factor > 1 and not self._has_announced_scaling:
            self._has_announced_scaling = True
            text = (
                f"Step scaling has begun: optimizer.step() uses {scaler.factor:.3g} times your learning rate, because "
                "the workers' steps are averaged. The factor follows their work. To turn it off, pass "
                f"--no-sync.step-scaling to `isles up`, or to {advised('change')} while the run is stopped. A script "
                "that starts a new run can set ISLES_SYNC__STEP_SCALING=false."
            )
            self._progress_log.info("scaling.started", learner=self.label, factor=scaler.factor, text=text)

    def _read_pace(self) -> Pace | None:
        """Return the broker's pace, unless it is out of date or no step is left to share."""
        comm_thread = self.parts.comm_thread
        pace = comm_thread.watch.pace
        if pace is None or not comm_thread.is_connected or comm_thread.mailbox.failure:
            return None
        return None if self.parts.run_progress.budget_reached or self.parts.own_progress.thread.is_shared else pace

    def flush(self, timeout_seconds: float, *, may_end: bool = True) -> bool:
        """See `Learner.flush`. With `may_end`, a finished run's model may become final without more work from here."""
        self.check_active()
        parts, begun = self.parts, self._options.clock.now()
        parts.run_progress.was_short_at_step = False
        parts.executor.check_model()
        if self._is_flushing:
            parts.comm_thread.mailbox.wait(timeout_seconds)
        parts.executor.process_pending(DrainRequested())
        own_progress = parts.own_progress
        if not self._is_flushing:
            self._is_flushing = True
            own_progress.add_readings([self.metrics.finish()], self._options.clock.now())
            own_progress.report(parts.comm_thread, parts.run_progress)
        is_drained = may_end and parts.machine.is_drained and self._is_training_over()
        if own_progress.is_drained != is_drained:
            own_progress.is_drained = is_drained
            own_progress.report(parts.comm_thread, parts.run_progress)
        if parts.checkpoints.has_unsaved_steps:
            parts.checkpoints.write_if_due()
        own_progress.count_idle(begun)
        own_progress.restart_step_timer()
        return parts.machine.is_drained

    def _is_training_over(self) -> bool:
        """Return whether the run needs no more steps, or this site's privacy budget is spent."""
        run_progress = self.parts.run_progress
        return run_progress.is_training_over or run_progress.is_site_spent()

    def poll(self) -> None:
        self.raise_failure()

    def broadcast(self, pack: Callable[[], bytes]) -> bytes:
        return pack()

    def shared_signal(self, number: int) -> int:
        return number if number and self.stop_requested else 0

    def request_shards(self, request: RequestShards) -> None:
        self.check_active()
        self.parts.machine.release_shards(request.returned)
        self.parts.shard_request = request
        self.parts.comm_thread.submit(request)

    def ignore_peers(self) -> None:
        """See `Learner.ignore_peers`."""
        self._counts_peers = False
        if self._parts is not None:
            self._parts.run_progress.counts_peers = False

    # ------------------------------------------------------------------------------------------------------- validation

    def begin_validation(self) -> None:
        if self.holds_final is None:
            self.check_active()
        final_versions = self.parts.machine.versions if self.holds_final else None
        self.parts.validation.begin(self.parts.run_progress, final_versions)

    def end_validation(self) -> None:
        if self._parts is not None:
            self._parts.validation.end()
            self._parts.executor.flat.swap.restore()

    def report_validation(self, reading: Reading) -> None:
        self.take_validation([reading])

    def take_validation(self, readings: Sequence[Reading]) -> None:
        """Report a validation with the metrics of each rank."""
        parts = self.parts
        parts.validation.finish(readings)
        if self._is_lingering:
            parts.validation.await_delivery()
        parts.own_progress.restart_step_timer()

    def is_best(self, metric: str, score: float, *, greater_is_better: bool) -> bool:
        return self._best_scores.is_best(metric, score, self._ask, greater_is_better=greater_is_better)

    def _ask(self, message: Message) -> Message | None:
        """Return the broker's answer, or None in an outage. A worker that is still in the run delivers it later."""
        options, comm_thread = self._options, self.parts.comm_thread
        if self.has_left and not self._is_lingering:
            hello, clock = comm_thread.hello, options.clock
            connection = Connection(hello, options.connect(), clock) if options.connect else None
            with closing(connection or options.route.connect(hello, clock)) as connection:
                return connection.visit(message, LOST_SECONDS, address=options.route.address)
        answer = comm_thread.request(message)
        while not answer.done() and comm_thread.is_connected:
            self.raise_failure()
            wait([answer], SLICE_SECONDS)
        return answer.result() if answer.done() else None

    # ---------------------------------------------------------------------------------------------------------- leaving

    def finish(self) -> None:
        if self.has_left and (self.view.is_finished or self.record.has_private_data):
            return
        if self.record.has_private_data:
            raise UsageError(
                f"Worker {self.label} cannot end a run with private data for the other sites. Use `break` to end only "
                f"this worker. An operator can set --early-stopping-patience, or use {advised('finish')}."
            )
        if not self.has_left:
            self.parts.comm_thread.request(Finish())
        elif self._ask(Finish()) is None:
            self.warn("message.refused", f"The broker did not answer, so the run goes on. Use {advised('finish')}.")
            return
        self.parts.run_progress.has_called_finish = True

    def drain(self, total_seconds: float | None, *, is_final_wanted: bool = False) -> bool:
        parts = self.parts
        machine, executor = parts.machine, parts.executor
        if self.has_left:
            return machine.is_drained
        executor.check_model()
        executor.close()  # no more optimizer steps follow
        if self._options.privacy is not None and not self.stop_requested:
            self._options.privacy.stop()
        parts.own_progress.add_readings([self.metrics.finish()], self._options.clock.now())
        try:
            is_final = self._await_merge(total_seconds, is_final_wanted=is_final_wanted)
        finally:  # write the checkpoint even after an interrupt
            parts.comm_thread.untrained = executor.non_finite.untrained
            machine.release_shards(parts.comm_thread.untrained)  # or a restart would skip that data
            unstorable = parts.checkpoints.write_last()
        fields = {"steps": machine.num_steps, "tokens": parts.own_progress.tokens, "is_complete": machine.is_drained}
        self._log.info("learner.drained", learner=self.label, **fields)
        self.has_left = True
        parts.own_progress.thread.release()
        self._is_lingering = is_final and parts.validation.is_reported
        if self._is_lingering:  # for a script that never calls `close`
            atexit.register(parts.comm_thread.stop, leave_seconds=LEAVE_SECONDS)
        else:
            parts.comm_thread.stop(leave_seconds=LEAVE_SECONDS)
        executor.deltas.close()
        if is_final_wanted:
            if machine.is_drained:
                executor.load_anchors()
            self.holds_final = is_final
        if unstorable is not None:
            raise unstorable
        return machine.is_drained

    def _await_merge(self, total_seconds: float | None, *, is_final_wanted: bool) -> bool:
        """Submit all work and wait until it is merged. Return whether the final versions were wanted and are held."""
        parts, clock, limit = self.parts, self._options.clock, self._options.drain_limit(total_seconds)
        machine, executor, comm_thread = parts.machine, parts.executor, parts.comm_thread
        begun, is_saved = clock.now(), False
        deadline = begun + (math.inf if total_seconds is None else total_seconds)

        def save_and_process() -> None:
            nonlocal is_saved
            is_saved = is_saved or self._try_checkpoint(clock.now() - begun)
            executor.process_pending()

        executor.process_pending(DrainRequested())
        moved = comm_thread.traffic.meter(4 * blob_bytes_bound(comm_thread.num_values))  # two rounds, up and down
        timer = StallTimer(limit, clock.now, lambda: (machine.tokens_unmerged, moved()))
        while not machine.is_drained and (left := min(timer.left(), deadline - clock.now())) > 0:
            comm_thread.mailbox.wait(min(left, SLICE_SECONDS))
            save_and_process()
        if is_final_wanted or parts.run_progress.is_site_spent():
            parts.own_progress.is_drained = machine.is_drained
        if not is_final_wanted:
            return False
        end = RunEnd(machine, comm_thread, parts.run_progress, clock, self._log)
        return end.wait(save_and_process, self._access.poll_stop, limit, deadline)

    def _try_checkpoint(self, drained_seconds: float) -> bool:
        """Start a checkpoint, in case the job is killed while it waits. Return False if that would hold up its work."""
        parts = self.parts
        self.raise_failure()  # a fenced learner must not overwrite its successor's file
        # Steps that followed an open contribution are submitted by this thread, once its version has arrived.
        has_unsent = any(one.open and one.tokens > one.open.tokens for one in parts.machine.fragments)
        can_send_soon = drained_seconds < SUBMIT_SECONDS and not parts.comm_thread.outage
        if has_unsent and can_send_soon and parts.executor.is_capture_blocking:
            return False
        return parts.checkpoints.try_write()

    def warn(self, event: str, text: str) -> None:
        """Log a warning, if this process is the one that talks to the broker."""
        if self.is_started:
            self._log.warning(event, text=text)

    def log_broker_timeout(self, text: str) -> None:
        """Log that the learner has stopped without its broker, if this process is the one that talked to it."""
        if self.is_started:
            self._log.error("broker.timed_out", learner=self.label, address=self._options.route.address, text=text)

    def close(self) -> None:
        if (parts := self._parts) is not None:
            self.has_left = True
            parts.own_progress.thread.release()
            try:
                parts.executor.flat.swap.discard()
                parts.executor.close()
            finally:  # even after an interrupt, or heartbeats would keep the lease alive
                was_lingering, self._is_lingering = self._is_lingering, False
                parts.comm_thread.stop(leave_seconds=LEAVE_SECONDS if was_lingering else 0.0)
                atexit.unregister(parts.comm_thread.stop)
            parts.executor.deltas.close()
            parts.checkpoints.wait()
        if self._options.privacy is not None:
            self._options.privacy.close()
        if self._identity is not None:  # after the last write, which the next owner of the folder resumes from
            self._identity.close()
