"""Wait for the end of a run, and leave it. The callbacks and the loops of `Learner` share this. All is collective."""

from __future__ import annotations

import time
import warnings

from isles.proto.runtime.advice import advised
from isles.workers.learner import Learner
from isles.workers.learner.session.last_work import await_last_work


def is_over(learner: Learner) -> bool:
    return learner.is_finished or learner.stop_requested


def wait_at_budget(learner: Learner) -> bool:
    """Wait while unmerged work fills the budget, since some may be lost. Return False if that timed out."""
    return await_last_work(
        learner,
        learner.flush,
        is_over=lambda: is_over(learner),
        read_time=lambda: learner.broadcast(time.monotonic()),
        timeout_seconds=learner._options.drain_timeout_seconds,  # noqa: SLF001
    )


def leave_run(learner: Learner, *, is_stalled: bool = False) -> bool:
    """Submit the remaining work and leave. Return whether the run was ending, and its final weights are loaded.

    Args:
        learner: A learner that is in a run.
        is_stalled: Whether `wait_at_budget` has timed out already.
    """
    if learner.budget_reached and not is_stalled and not learner.stop_requested:
        return learner.load_final_weights()  # logs a warning if it cannot
    learner.drain(0.0 if is_stalled and not learner.is_connected else None)  # an upload may be under way
    if not learner.stop_requested:
        remedy = "Other workers, or another start of this script, can finish the run"
        if learner.record.rollbacks:
            remedy += ". A rollback does not restore the trainer's own step count, so start without its checkpoint"
        if learner.is_finished:
            remedy = f"{advised('export')} writes that one"
        warnings.warn(
            f"Worker {learner.name} left with {learner.merged_progress:.1%} of the run merged, so its model is "
            f"not the final one. {remedy}.",
            stacklevel=2,
        )
    return False
