"""Decide which learners the run goes on without. Pure.

`stragglers` finds the slow ones, and `deliveries` the blocked ones. The run still waits for those that its settings
need. The result is kept in `Membership`, from which the listings, leads, progress and alerts take it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final

from isles.brokers.core.events import Log
from isles.brokers.core.lead import may_wait
from isles.brokers.core.replies import log
from isles.brokers.core.state import State
from isles.brokers.monitoring.slow_rounds import straggler_text
from isles.proto.lead import rounds_wanted
from isles.proto.messages import Straggler
from isles.proto.run_record import RunRecord
from isles.proto.stragglers import RunLength

REVIEW_SECONDS: Final = 0.5
"""Interval between reviews: half a default heartbeat."""
LAST_ROUNDS_PROGRESS: Final = 0.8
"""Beyond this merged share of the budget, a learner that drains has finished. Before, it pauses."""


def review_fleet(state: State) -> list[Log]:
    """Bring the stragglers and the blocked learners up to date. Call periodically, and when a learner has gone."""
    membership, record, now = state.membership, state.record, state.now
    if record is None:
        return []
    delays, uploads = membership.delays, state.deliveries.under_way(state.uploads)
    link_seconds = {name: one.link_seconds for name, one in delays.items()}
    behind = membership.work.behind
    blocked = state.deliveries.find_blocked(link_seconds, uploads, behind, record.sync.num_fragments, now)
    blocked |= dict.fromkeys(sorted(delays.keys() & membership.without_bulk), "uploads")
    for upload in uploads:  # a link is known to be slow before its first transfer ends
        if (own := delays.get(upload.learner)) is not None and not upload.is_complete:
            seconds = membership.heard_at(upload.learner) - upload.opened_at
            delays[upload.learner] = own._replace(link_seconds=max(own.link_seconds, seconds))

    if not state.ending.is_finished:  # the last rounds and the summary keep the stragglers of the run
        idle = _idle(state, record, blocked) - state.straggler_watch.causes.keys()
        judged = {name: one for name, one in delays.items() if name not in idle}
        state.straggler_watch.update(judged, _run_length(state, record), now)
    causes = {name: cause for name, cause in state.straggler_watch.causes.items() if name in delays}

    def rank(name: str) -> tuple[bool, bool, bool, float]:
        return name in blocked, not delays[name].tokens_per_second, name in causes, delays[name].seconds

    order = sorted(delays, key=rank)
    reasons = _reasons_to_wait(state, order)
    stragglers = {
        name: Straggler(
            cause=cause,
            seconds=delays[name].step_seconds if cause == "steps" else delays[name].link_seconds,
            needed_by=reasons.get(name, ""),
        )
        for name, cause in causes.items()
    }
    logs = _changes(membership.stragglers, stragglers, [name for name in order if name not in blocked])
    membership.stragglers = stragglers
    can_make_up = bool(delays.keys() - blocked.keys()) or state.ending.is_finished
    membership.blocked = frozenset(blocked.keys() - reasons.keys() if can_make_up else ())
    state.recorder.set_stragglers({name: stragglers.get(name) for name in delays})
    return [*logs, *state.alerts.record_blocked(blocked, reasons, membership.live, state.unix)]


def _idle(state: State, record: RunRecord, blocked: Collection[str]) -> set[str]:
    """Return the learners that deliver no work, and so must not make stragglers of those that do."""
    membership = state.membership
    idle = {*blocked, *filter(membership.work.is_rejected, membership.live)}
    if len(membership.unawaited & membership.training) > 1 and state.ending.progress(record) < LAST_ROUNDS_PROGRESS:
        idle.update(filter(membership.is_draining, membership.live))
    return idle


def _run_length(state: State, record: RunRecord) -> RunLength:
    tokens = record.budget.tokens or 0
    if may_wait(record):
        return RunLength(tokens, partial(rounds_wanted, record.min_rounds), state.merge_seconds)
    rounds = 0
    if record.sync.is_deterministic:  # which waits for every round of its fixed interval
        step_tokens = sum(speed.tokens_per_step for speed in state.membership.speeds.values())
        rounds = int(tokens / max(1.0, step_tokens * record.sync.interval_steps))
    return RunLength(tokens, lambda _: rounds, state.merge_seconds)


def _reasons_to_wait(state: State, order: Sequence[str]) -> dict[str, str]:
    """Return the learners that the run cannot go on without, each with the reason. `order` has the best ones first."""
    assert state.record is not None
    sync = state.record.sync
    if state.has_sites:
        return dict.fromkeys(order, "private data")
    if sync.is_deterministic:
        return dict.fromkeys(order, "sync.is_deterministic")
    if sync.bounded_influence:  # reported times must not push an honest learner out of the median
        return dict.fromkeys(order, "sync.bounded_influence")
    quorum = dict.fromkeys(order[: sync.quorum] if sync.quorum > 1 else (), "sync.quorum")
    return dict.fromkeys(order[: state.num_required], "outer.require_learners") | quorum


def _changes(before: Mapping[str, Straggler], after: Mapping[str, Straggler], present: Sequence[str]) -> list[Log]:
    logs = []
    for name in present:
        old, new = before.get(name), after.get(name)
        if new is not None and (old is None or old.needed_by != new.needed_by):
            logs.append(
                log("info", "learner.straggling", learner=name, cause=new.cause, text=straggler_text(name, new))
            )
        elif new is None and old is not None:
            logs.append(log("info", "learner.keeping_up", learner=name))
    return logs
