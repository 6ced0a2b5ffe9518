"""Decide which learners the run goes on without. Pure.

`stragglers` finds the slow ones, and `deliveries` the blocked ones. The run still waits for those that its settings
need. The result is kept in `Membership`, from which the listings, leads, progress and alerts take it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from isles.brokers.core.events import Log
from isles.brokers.core.lead import may_wait
from isles.brokers.core.replies import log
from isles.brokers.core.state import State
from isles.brokers.core.stragglers import RunLength
from isles.brokers.monitoring.slow_rounds import straggler_text
from isles.proto.lead import rounds_wanted
from isles.proto.messages import Straggler

REVIEW_SECONDS: Final = 0.5
"""Interval between reviews: half a default heartbeat."""
SILENT_HEARTBEATS: Final = 2
"""A learner that has missed so many may be dead, so its unfinished transfers say nothing about its link."""


def review_fleet(state: State) -> list[Log]:
    """Bring the stragglers and the blocked learners up to date. Call periodically, and when a learner has gone."""
    membership, record, now = state.membership, state.record, state.now
    if record is None:
        return []
    delays, uploads = membership.delays, state.deliveries.under_way(state.uploads)
    recently = now - SILENT_HEARTBEATS * state.settings.heartbeat_seconds
    heard = {name for name in delays if membership.heard_at(name) >= recently} | membership.blocked
    link_seconds = {name: one.link_seconds for name, one in delays.items() if name in heard}
    behind = membership.work.behind
    blocked = state.deliveries.find_blocked(link_seconds, uploads, behind, record.sync.num_fragments, now)
    blocked |= dict.fromkeys(sorted(delays.keys() & membership.without_bulk), "uploads")
    for upload in uploads:  # a link is known to be slow before its first transfer ends
        if (own := delays.get(upload.learner)) is not None and not upload.is_complete:
            seconds = membership.heard_at(upload.learner) - upload.opened_at
            delays[upload.learner] = own._replace(link_seconds=max(own.link_seconds, seconds))

    if not state.ending.is_finished:  # the last rounds and the summary keep the stragglers of the run
        does_wait = may_wait(record)
        judged = {name: one for name, one in delays.items() if does_wait and name not in blocked}
        run = RunLength(record.budget.tokens or 0, partial(rounds_wanted, record.min_rounds), state.merge_seconds)
        state.straggler_watch.update(judged, run, now)
    causes = {name: cause for name, cause in state.straggler_watch.causes.items() if name in delays}

    order = sorted(delays, key=lambda name: (name in blocked, name in causes, delays[name].seconds, name))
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
    membership.stragglers, membership.blocked = stragglers, frozenset(blocked.keys() - reasons.keys())
    state.recorder.set_stragglers({name: stragglers.get(name) for name in delays})
    return [*logs, *state.alerts.record_blocked(blocked, reasons, membership.live, state.unix)]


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
