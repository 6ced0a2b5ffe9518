"""Wait, after a learner's own work is settled, until it has received the run's final versions."""

from collections.abc import Callable
from typing import Final

from isles.proto.client.progress import StallTimer
from isles.proto.messages import Workload
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import blob_bytes_bound
from isles.proto.runtime.advice import advised
from isles.proto.runtime.clock import Clock
from isles.workers.learner.comm.run_progress import RunProgress
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.sync.state_machine import SyncStateMachine

POLL_SECONDS: Final = 0.2
"""Interval between questions to the broker, which does not announce that the model is final."""
QUIET_SECONDS: Final = 2.0
"""Time without peers' work or a new version after which none is expected; enough to merge a submitted contribution."""
PEER_STEP_SECONDS_MAX: Final = 1800.0
"""Longest wait for one step of a live peer. The broker usually marks a hung peer as stalled sooner."""
BREAK_SECONDS_MAX: Final = 300.0
"""Longest time for which a worker that has left its loop early waits for the others to do the same."""


class RunEnd:
    """One such wait. Use it only on the training thread."""

    def __init__(
        self, session: SyncStateMachine, comm_thread: CommThread, progress: RunProgress, clock: Clock, log: Logger
    ) -> None:
        self._session = session
        self._comm_thread = comm_thread
        self._progress = progress
        self._clock = clock
        self._log = log
        self._quiet_since = clock.now()
        self._quiet_versions = session.versions

    def wait(
        self, apply: Callable[[], object], should_stop: Callable[[], bool], stall_seconds: float, deadline: float
    ) -> bool:
        """Call `apply` until the final versions are held (True), or cannot be expected. Warns unless it was stopped.

        It gives up after `stall_seconds` without progress, or when the clock reaches `deadline`. A peer that is in the
        middle of a long step counts as progress.
        """
        was_drained = self._session.is_drained
        if not was_drained:
            return not should_stop() and self._give_up(is_timeout=True)
        if not self._await_rest(apply, should_stop, stall_seconds):
            return False
        comm_thread, clock = self._comm_thread, self._clock
        moved = comm_thread.traffic.meter(2 * blob_bytes_bound(comm_thread.num_values))
        step_timer = StallTimer(PEER_STEP_SECONDS_MAX, clock.now, self._activity)

        def progress() -> object:
            is_stepping = step_timer.left() > 0 and self._is_peer_training
            return self._activity(), moved(), clock.now() if is_stepping else None

        timer = StallTimer(stall_seconds, clock.now, progress)
        poll_at = clock.now()
        # A fragment whose delta was all zeros is encoded again after each new version, and is not drained meanwhile.
        while not (self._session.is_drained and self._holds_final()):
            is_quiet = self._is_quiet() and self._session.is_drained
            if should_stop():
                return False
            left = min(timer.left(), deadline - clock.now())
            if is_quiet or left <= 0 or not (self._progress.budget_reached or self._progress.has_reached_budget):
                return self._give_up(is_timeout=left <= 0)
            if clock.now() >= poll_at:
                poll_at = clock.now() + POLL_SECONDS
                comm_thread.poll_run()
            comm_thread.mailbox.wait(min(left, poll_at - clock.now()))
            apply()
        return True

    def _await_rest(self, apply: Callable[[], object], should_stop: Callable[[], bool], stall_seconds: float) -> bool:
        """Wait for the others to leave their loops early too, if this one has. Return whether the run is ending."""
        progress, comm_thread, clock = self._progress, self._comm_thread, self._clock
        if progress.peers_work_max is None:
            return True
        moved = comm_thread.traffic.meter(2 * blob_bytes_bound(comm_thread.num_values))
        timer = StallTimer(stall_seconds, clock.now, lambda: (self._activity(), moved()))
        poll_at, deadline = clock.now(), clock.now() + BREAK_SECONDS_MAX
        while not progress.budget_reached:
            heads = comm_thread.watch.heads
            if heads is not None and heads.is_at_rest and heads.versions == self._session.versions:
                progress.is_at_rest = self._session.is_drained
            is_late = timer.left() <= 0 or clock.now() >= deadline or not comm_thread.is_connected
            if progress.is_at_rest or is_late or progress.work_done > progress.peers_work_max or should_stop():
                return False
            if clock.now() >= poll_at:
                poll_at = clock.now() + POLL_SECONDS
                comm_thread.poll_run()
            comm_thread.mailbox.wait(poll_at - clock.now())
            apply()
        return True

    @property
    def _workload(self) -> Workload:
        return self._progress.workload or Workload()

    @property
    def _is_peer_training(self) -> bool:
        """Whether a peer is live and has not drained. In a deterministic run it may merely be waiting for a version."""
        is_known = self._comm_thread.is_connected and not self._session.sync.is_deterministic
        return is_known and self._workload.num_training > 0

    def _activity(self) -> object:
        """Return a value that changes whenever a peer trains, drains or has work merged."""
        state = self._comm_thread.watch.state
        return self._session.versions, self._workload.tokens_peers, state and state.num_awaited

    def _holds_final(self) -> bool:
        state = self._comm_thread.watch.state
        if state is None or not state.final_versions or state.budget != self._progress.record.budget:
            return False
        return self._session.versions == dict(enumerate(state.final_versions))

    def _is_quiet(self) -> bool:
        """Return whether the versions held are the last ones to expect, in an unfinished run without other learners."""
        watch, versions = self._comm_thread.watch, self._session.versions
        is_idle = not self._progress.is_training_over and not self._workload.num_peers
        if not is_idle or versions != self._quiet_versions:
            self._quiet_since, self._quiet_versions = self._clock.now(), versions
        heads = watch.heads
        return heads is not None and heads.versions == versions and heads.at >= self._quiet_since + QUIET_SECONDS

    def _give_up(self, *, is_timeout: bool) -> bool:
        progress, budget = self._progress, self._progress.record.budget
        if not self._comm_thread.is_connected:
            cause = "the broker does not answer"
        elif not self._session.is_drained:
            cause = "its own work was not merged in time. Check that the outer is running"
        elif not progress.is_training_over and not (is_timeout and progress.budget_reached):
            cause = (
                f"only {progress.merged_progress:.1%} of the budget of {budget.amount} {budget.unit} is merged. Other "
                "workers, or another start of this one, can finish the run"
            )
        else:
            cause = "the last work of the other workers was not merged in time. Check that they and the outer run"
        text = (
            f"Worker {self._session.learner} leaves without the final weights: {cause}. Use "
            + advised("export")
            + " once the run has finished."
        )
        self._log.warning("weights.not_final", learner=self._session.learner, text=text)
        return False
