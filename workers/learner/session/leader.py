"""The process of a learner that talks to the broker: its only one, or the first of its ranks."""

import atexit
import math
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from isles.proto.client.connection import Connection
from isles.proto.client.progress import StallTimer
from isles.proto.errors import UsageError
from isles.proto.messages import Finish, Message, Pace
from isles.proto.observability.logs import identify
from isles.proto.rules.sizing import blob_bytes_bound
from isles.proto.run.features import PRIVATE_SITES
from isles.proto.run.manifest import summarize_roles
from isles.proto.run.record import RunRecord
from isles.proto.runtime.advice import advised
from isles.workers.learner.checkpoint import INDEX_NAME, Checkpoint, CheckpointWriter, SavedCounters
from isles.workers.learner.checks.local_training import START_OVER
from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.comm.run_end import RunEnd
from isles.workers.learner.comm.run_progress import RunProgress
from isles.workers.learner.comm.run_record import LEAVE_SECONDS, SLICE_SECONDS
from isles.workers.learner.comm.thread import LOST_SECONDS, CommThread
from isles.workers.learner.optimizers.step_scaling import StepScaler
from isles.workers.learner.seeding import worker_seed
from isles.workers.learner.session.best_scores import BestScores
from isles.workers.learner.session.checkpoint_schedule import CheckpointSchedule, checkpoint_seconds
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.join import Joiner
from isles.workers.learner.session.last_work import await_last_work
from isles.workers.learner.session.pacer import Pacer
from isles.workers.learner.session.progress import OwnProgress
from isles.workers.learner.session.resume import resume
from isles.workers.learner.session.signal_watch import watch_signals
from isles.workers.learner.session.validation import SiteValidation
from isles.workers.learner.sync.events import (
    DrainRequested,
    Reading,
    StepReport,
)
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.telemetry import MetricWindow
from isles.workers.learner.view import View

SUBMIT_SECONDS: Final = 15.0
"""Longest time for which a drain puts off a blocking checkpoint: half the default grace of Kubernetes and Slurm."""


class Leader:
    """The components of a learner that has joined, and the calls on them. Use it only on the training thread."""

    machine: SyncStateMachine
    executor: SyncExecutor
    comm_thread: CommThread
    run_progress: RunProgress
    own_progress: OwnProgress
    validation: SiteValidation

    def __init__(self, joined: Joiner, metrics: MetricWindow, tokens: int) -> None:
        """Build the components. `tokens` is the count to begin with, unless one is restored."""
        options, record, welcome = joined.options, joined.record, joined.welcome
        self.options, self.access, self.metrics = options, joined.access, metrics
        self.log, self.progress_log, self.store = joined.log, joined.progress_log, welcome.store
        self.executor, self.own_progress = resume(joined, tokens)
        self.machine, self.comm_thread = self.executor.machine, self.executor.comm_thread
        self.data_seed: int = worker_seed(record, joined.name, self.machine.num_steps, is_private=True)
        self.run_progress = RunProgress(record, self.machine, self.comm_thread, self.own_progress.counters, self.log)
        self.checkpoints = self._schedule_checkpoints(record, joined.folder)
        self.validation = validation = SiteValidation(options, self.executor, record, joined.name, self.log)
        watch = self.comm_thread.watch
        watch.scaling, watch.best_scores = welcome.scaling, welcome.best_scores
        watch.validates_for_site = welcome.validates_for_site
        may_send = (validation.is_reported or not options.has_private_data(record)) and not validation.is_withheld
        self.best_scores = BestScores(self.comm_thread if may_send else None, joined.folder, self.store)
        self.shard_request: RequestShards | None = None
        """The latest request for data shards."""
        self.has_left: bool = False
        self.holds_final: bool | None = None
        self._is_lingering = False
        """Whether the learner has drained, but stays connected to report its validation of the final weights."""
        self._is_flushing = self._has_announced_scaling = False

    def _schedule_checkpoints(self, record: RunRecord, folder: Path | None) -> CheckpointSchedule:
        options, machine, own_progress, store = self.options, self.machine, self.own_progress, self.store
        name, num_saved = machine.learner, 0

        def capture(is_last: bool) -> Checkpoint | None:
            return self.executor.capture_checkpoint(record, store, own_progress.tokens, is_last=is_last)

        def counters() -> SavedCounters | None:
            nonlocal num_saved
            before, num_saved = num_saved, machine.num_contributions
            found = SavedCounters(store=store, learner=name, num_steps=machine.num_steps, tokens=own_progress.tokens)
            return found if num_saved > before else None  # work that was never sent is repeated

        def may_wait() -> bool:
            return is_limited and not self.comm_thread.outage

        is_private = options.has_private_data(record)
        has_only_copy = is_private or bool(options.local_tensors)
        is_limited = options.checkpoint_seconds is None and not (has_only_copy or machine.sync.is_deterministic)
        writer = None
        if folder is not None:
            writer = CheckpointWriter(folder, learner=name, clock=options.clock, log=self.log, is_private=is_private)
        return CheckpointSchedule(writer, capture, checkpoint_seconds(options), options.clock, may_wait, counters)

    def start(self, joined: Joiner) -> None:
        """Start the threads and hooks, and wait for the versions that were newest when this learner joined."""
        options, folder = self.options, joined.folder
        if options.privacy is not None:
            options.privacy.start(self.machine.num_steps, self.run_progress.ends_loop)
            self.run_progress.is_site_spent = options.privacy.is_spent
        if PRIVATE_SITES in joined.record.features:
            self.own_progress.pacer = Pacer(self._read_pace, self.access.poll_stop, options.clock, self.progress_log)
        self.comm_thread.start()
        self.executor.start()
        joined.await_heads(self.executor)
        self.own_progress.restart_step_timer()
        self.checkpoints.start()
        if options.local_tensors and folder is not None and not (folder / INDEX_NAME).exists():
            self.checkpoints.write(is_last=True)  # so that a restart without one proves a loss
            self.checkpoints.wait()
            (folder / START_OVER).unlink(missing_ok=True)
        fields = {"versions": self.machine.versions, "progress": round(self.run_progress.progress, 4)}
        identify(self.log, run=joined.record.run)
        self.log.info("learner.joined", learner=joined.name, region=options.hello.region, **fields)
        self.log.info("model.described", learner=joined.name, **summarize_roles(joined.manifest))
        if options.num_shards:
            self.request_shards(RequestShards(options.num_shards, {}))

    # --------------------------------------------------------------------------------------------------------- training

    def take_step(self, step: StepReport) -> None:
        """Record one inner step of the whole learner."""
        self.executor.timeline.end_step()
        own_progress, begun = self.own_progress, self.options.clock.now()
        if any(step.readings):
            own_progress.add_readings(step.readings, begun)
        if is_stuck := self.options.checks.overflow.is_stuck:
            step.tokens = 0
        if not step.tokens and self.executor.non_finite.is_check_due:  # seldom, since it waits for the device
            self.executor.non_finite.has_bad_metrics = self._has_bad_metrics() or is_stuck
        if self._is_flushing:
            self._end_flush()
        if step.tokens and not own_progress.counters.tokens:
            self.machine.assume_outage_steps(self.run_progress.guess_outage_steps(step.tokens))
        step.seconds = own_progress.count_step(step, begun)
        self.checkpoints.has_unsaved_steps = True
        self.executor.take_step(step)  # applies new versions, and submits what is due
        own_progress.checkpoint_error = self.checkpoints.error
        if own_progress.is_report_due:
            own_progress.report(self.comm_thread, self.run_progress)
        self.checkpoints.write_if_due()
        own_progress.end_step(begun)
        if self.machine.wait_until is not None and not self.options.shares_thread():
            with watch_signals() as has_signal:
                self._await_round(has_signal)

    def _await_round(self, has_signal: Callable[[], bool]) -> None:
        """Cross boundaries without steps, for as long as the state machine says and another step is wanted."""
        clock = self.options.clock
        while (until := self.machine.wait_until) is not None:
            if self.run_progress.budget_reached or self.executor.should_stop() or (until == math.inf and has_signal()):
                break
            self.comm_thread.mailbox.wait(min(SLICE_SECONDS, until - clock.now()))
            if self.checkpoints.has_unsaved_steps:  # a checkpoint that is due holds contributions back
                self.checkpoints.write_if_due()
            self.executor.process_pending()
            self.own_progress.count_wait()

    def await_peers(self, view: View) -> None:
        """See `Session.await_peers`. `view` must be live."""
        run = self.run_progress
        run.was_short_at_step = False
        if self.options.shares_thread():
            return
        if not run.budget_reached:
            run.was_short_at_step, run.has_awaited_peers = True, False
        elif run.is_peer_work_due and not run.has_awaited_peers:
            with watch_signals() as has_signal:
                await_last_work(
                    lambda: view,
                    partial(self.flush, may_end=False),
                    is_over=lambda: not run.is_peer_work_due or has_signal() or self.executor.should_stop(),
                    now=self.options.clock.now,
                    timeout_seconds=self.options.drain_timeout_seconds,
                    replace_peers=run.ignore_peers,
                )
                run.was_short_at_step = not run.budget_reached
            run.has_awaited_peers = run.budget_reached
            self._end_flush()  # the script may train on or pause, and a learner that drains is never seen to stall
            self.own_progress.report(self.comm_thread, run)

    def _has_bad_metrics(self) -> bool:
        own_progress = self.own_progress
        own_progress.add_readings([self.metrics.finish()], self.options.clock.now())
        return own_progress.has_bad_metrics

    def _end_flush(self) -> None:
        self._is_flushing = False
        self.own_progress.resume()
        self.machine.resume()

    def note_scaling(self, scaler: StepScaler) -> None:
        """Report how the last step was scaled, and tell the script the first time that it was."""
        self.own_progress.peak_rate, self.own_progress.scale_max = scaler.peak, scaler.factor_max
        if scaler.factor > 1 and not self._has_announced_scaling:
            self._has_announced_scaling = True
            text = (
                f"Step scaling has begun: optimizer.step() uses {scaler.factor:.3g} times your learning rate, because "
                "the workers' steps are averaged. The factor follows their work. To turn it off, pass "
                f"--no-sync.step-scaling to `isles up`, or to {advised('change')} while the run is stopped. A script "
                "that starts a new run can set ISLES_SYNC__STEP_SCALING=false."
            )
            self.progress_log.info("scaling.started", learner=self.machine.learner, factor=scaler.factor, text=text)

    def _read_pace(self) -> Pace | None:
        """Return the broker's pace, unless it is out of date or no step is left to share."""
        comm_thread = self.comm_thread
        pace = comm_thread.watch.pace
        if pace is None or not comm_thread.is_connected or comm_thread.mailbox.failure:
            return None
        return None if self.run_progress.budget_reached or self.options.shares_thread() else pace

    def flush(self, timeout_seconds: float, *, may_end: bool = True) -> bool:
        """See `Learner.flush`. With `may_end`, a finished run's model may become final without more work from here."""
        begun = self.options.clock.now()
        self.run_progress.was_short_at_step = False
        self.executor.check_model()
        if self._is_flushing:
            self.comm_thread.mailbox.wait(timeout_seconds)
        self.executor.process_pending(DrainRequested())
        own_progress = self.own_progress
        if not self._is_flushing:
            self._is_flushing = True
            own_progress.add_readings([self.metrics.finish()], self.options.clock.now())
            own_progress.report(self.comm_thread, self.run_progress)
        is_drained = may_end and self.machine.is_drained and self._is_training_over()
        if own_progress.is_drained != is_drained:
            own_progress.is_drained = is_drained
            own_progress.report(self.comm_thread, self.run_progress)
        if self.checkpoints.has_unsaved_steps:
            self.checkpoints.write_if_due()
        own_progress.count_idle(begun)
        own_progress.restart_step_timer()
        return self.machine.is_drained

    def _is_training_over(self) -> bool:
        """Return whether the run needs no more steps, or this site's privacy budget is spent."""
        run_progress = self.run_progress
        return run_progress.is_training_over or run_progress.is_site_spent()

    def request_shards(self, request: RequestShards) -> None:
        self.machine.release_shards(request.returned)
        self.shard_request = request
        self.comm_thread.request_shards(request)

    # ------------------------------------------------------------------------------------------------------- validation

    def begin_validation(self) -> None:
        final_versions = self.machine.versions if self.holds_final else None
        self.validation.begin(self.run_progress, final_versions)

    def take_validation(self, readings: Sequence[Reading]) -> None:
        """Report a validation with the metrics of each rank."""
        self.validation.finish(readings)
        if self._is_lingering:
            self.validation.await_delivery()
        self.own_progress.restart_step_timer()

    def is_best(self, metric: str, score: float, *, is_greater: bool) -> bool:
        return self.best_scores.is_best(metric, score, self._ask, greater_is_better=is_greater)

    def _ask(self, message: Message) -> Message | None:
        """Return the broker's answer, or None in an outage. A worker that is still in the run delivers it later."""
        options, comm_thread = self.options, self.comm_thread
        if self.has_left and not self._is_lingering:
            hello, clock = comm_thread.hello, options.clock
            connection = Connection(hello, options.connect(), clock) if options.connect else None
            with closing(connection or options.route.connect(hello, clock)) as connection:
                return connection.visit(message, LOST_SECONDS, address=options.route.address)
        answer = comm_thread.request(message)
        while not answer.done() and comm_thread.is_connected:
            self.comm_thread.mailbox.raise_failure()
            wait([answer], SLICE_SECONDS)
        return answer.result() if answer.done() else None

    # ---------------------------------------------------------------------------------------------------------- leaving

    def finish(self) -> None:
        if self.has_left and (self.run_progress.is_finished or self.run_progress.record.has_private_data):
            return
        if self.run_progress.record.has_private_data:
            raise UsageError(
                f"Worker {self.machine.learner} cannot end a run with private data for the other sites. Use `break` to "
                f"end only this worker. An operator can set --early-stopping-patience, or use {advised('finish')}."
            )
        if not self.has_left:
            self.comm_thread.request(Finish())
        elif self._ask(Finish()) is None:
            text = f"The broker did not answer, so the run goes on. Use {advised('finish')}."
            self.log.warning("message.refused", text=text)
            return
        self.run_progress.has_called_finish = True

    def drain(self, total_seconds: float | None, *, is_final_wanted: bool) -> str:
        """See `Session.drain`. Return why the learner's state cannot be stored, or an empty string."""
        if self.has_left:  # an error kept the other ranks from learning it
            return ""
        machine, executor = self.machine, self.executor
        executor.check_model()
        executor.close()  # no more optimizer steps follow
        if self.options.privacy is not None and not self.access.stop_requested:
            self.options.privacy.stop()
        self.own_progress.add_readings([self.metrics.finish()], self.options.clock.now())
        try:
            is_final = self._await_merge(total_seconds, is_final_wanted=is_final_wanted)
        finally:  # write the checkpoint even after an interrupt
            self.comm_thread.untrained = executor.non_finite.untrained
            machine.release_shards(self.comm_thread.untrained)  # or a restart would skip that data
            unstorable = self.checkpoints.write_last()
        fields = {"steps": machine.num_steps, "tokens": self.own_progress.tokens, "is_complete": machine.is_drained}
        self.log.info("learner.drained", learner=self.machine.learner, **fields)
        self.has_left = True
        self._is_lingering = is_final and self.validation.is_reported
        if self._is_lingering:  # for a script that never calls `close`
            atexit.register(self.comm_thread.stop, leave_seconds=LEAVE_SECONDS)
        else:
            self.comm_thread.stop(leave_seconds=LEAVE_SECONDS)
        executor.deltas.close()
        if is_final_wanted:
            if machine.is_drained:
                executor.load_anchors()
            self.holds_final = is_final
        return str(unstorable or "")

    def _await_merge(self, total_seconds: float | None, *, is_final_wanted: bool) -> bool:
        """Submit all work and wait until it is merged. Return whether the final versions were wanted and are held."""
        clock = self.options.clock
        limit = self.options.drain_timeout_seconds if total_seconds is None else total_seconds
        machine, executor, comm_thread = self.machine, self.executor, self.comm_thread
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
        if is_final_wanted or self.run_progress.is_site_spent():
            self.own_progress.is_drained = machine.is_drained
        if not is_final_wanted:
            return False
        end = RunEnd(machine, comm_thread, self.run_progress, clock, self.log)
        return end.wait(save_and_process, self.access.poll_stop, limit, deadline)

    def _try_checkpoint(self, drained_seconds: float) -> bool:
        """Start a checkpoint, in case the job is killed while it waits. Return False if that would hold up its work."""
        self.comm_thread.mailbox.raise_failure()  # a fenced learner must not overwrite its successor's file
        # Steps that followed an open contribution are submitted by this thread, once its version has arrived.
        has_unsent = any(one.open and one.tokens > one.open.tokens for one in self.machine.fragments)
        can_send_soon = drained_seconds < SUBMIT_SECONDS and not self.comm_thread.outage
        if has_unsent and can_send_soon and self.executor.is_capture_blocking:
            return False
        return self.checkpoints.try_write()

    def close(self) -> None:
        self.has_left = True
        try:
            self.executor.close()
        finally:  # even after an interrupt, or heartbeats would keep the lease alive
            was_lingering, self._is_lingering = self._is_lingering, False
            self.comm_thread.stop(leave_seconds=LEAVE_SECONDS if was_lingering else 0.0)
            atexit.unregister(self.comm_thread.stop)
        self.executor.deltas.close()
        self.checkpoints.wait()
