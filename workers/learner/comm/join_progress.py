"""Report the progress of a join, and wait for the run's parameters as long as they keep arriving."""

from collections.abc import Callable, Mapping
from typing import Final

from isles.proto.client.progress import StallTimer, Traffic
from isles.proto.errors import UnreachableError
from isles.proto.observability.logs import Logger
from isles.proto.rules.sizing import blob_bytes_bound, bytes_text
from isles.proto.runtime.clock import Clock
from isles.workers.learner.comm.run_record import LEAVE_SECONDS, SLICE_SECONDS
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.sync.state_machine import SyncStateMachine

REPORT_SECONDS: Final = 10.0
"""Interval between progress lines. A shorter join logs none."""
JOIN_COPIES_MAX: Final = 32
"""Downloads count as progress up to this many times the model's size, so that endless retries still time out."""


class JoinProgress:
    """Logs `join.progressed` for one phase of a join."""

    def __init__(self, action: str, num_fragments: int, traffic: Traffic, clock: Clock, log: Logger) -> None:
        self.num_done = 0
        self._action = action
        self._num_fragments = num_fragments
        self._traffic = traffic
        self._clock = clock
        self._log = log
        self._began_at = self._logged_at = clock.now()
        self._bytes_before = traffic.sent + traffic.received

    def log_if_due(self) -> None:
        now = self._clock.now()
        if now - self._logged_at <= REPORT_SECONDS:
            return
        self._logged_at = now
        moved = self._traffic.sent + self._traffic.received - self._bytes_before
        text = (
            f"{self._action}: {self.num_done} of {self._num_fragments} fragments, {bytes_text(moved)} at "
            f"{8e-6 * moved / (now - self._began_at):.1f} Mbit/s"
        )
        self._log.info(
            "join.progressed", num_done=self.num_done, num_fragments=self._num_fragments, bytes=moved, text=text
        )


def is_current(session: SyncStateMachine, heads: Mapping[int, int]) -> bool:
    """Return whether training may begin. A resumed deterministic run applies newer versions at fixed steps."""
    if not session.is_ready or session.sync.is_deterministic:
        return session.is_ready
    versions = session.versions
    return all(versions[fragment] >= version for fragment, version in heads.items())


def await_heads(
    session: SyncStateMachine,
    comm_thread: CommThread,
    heads: Mapping[int, int],
    *,
    apply: Callable[[], object],
    should_stop: Callable[[], bool],
    address: str,
    timeout_seconds: float,
    clock: Clock,
    log: Logger,
) -> None:
    """Call `apply` until the learner holds `heads`. Raises UnreachableError on a stall or a stop request."""
    traffic, missing = comm_thread.traffic, list(heads)
    progress = JoinProgress("downloading the parameters", len(heads), traffic, clock, log)
    moved = traffic.meter(JOIN_COPIES_MAX * blob_bytes_bound(comm_thread.num_values))
    timer = StallTimer(timeout_seconds, clock.now, lambda: (progress.num_done, moved()))
    while not is_current(session, heads):
        if should_stop():
            comm_thread.stop(leave_seconds=LEAVE_SECONDS)
            raise UnreachableError(f"stopped before the parameters had arrived from the broker at {address}")
        if (left := timer.left()) <= 0:
            raise UnreachableError(
                f"Joined the broker at {address}, but the download of the parameters made no progress for "
                f"{timeout_seconds:g} s ({len(missing)} of {len(heads)} fragments are missing). {traffic.advice}"
            )
        comm_thread.mailbox.wait(min(left, SLICE_SECONDS))
        apply()
        versions = session.versions
        missing = [fragment for fragment in missing if versions.get(fragment, -1) < heads[fragment]]
        progress.num_done = len(heads) - len(missing)
        progress.log_if_due()


def drain_timer(session: SyncStateMachine, comm_thread: CommThread, seconds: float, clock: Clock) -> StallTimer:
    """Return a timer that restarts whenever some of the remaining work is transferred or merged."""
    moved = comm_thread.traffic.meter(4 * blob_bytes_bound(comm_thread.num_values))  # two rounds, up and down
    return StallTimer(seconds, clock.now, lambda: (session.tokens_unmerged, moved()))
