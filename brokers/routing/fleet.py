"""Keep the plan of the rounds up to date. Pure.

`isles.proto.rules.round_plan` decides, from the measurements that are gathered here. The plan is kept in
`Membership`, from which the heartbeats, listings, progress and alerts take it.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from isles.brokers.base.events import Log
from isles.brokers.base.replies import log
from isles.brokers.monitoring.slow_rounds import straggler_text
from isles.brokers.routing.state import State
from isles.proto.messages import Straggler
from isles.proto.rules.round_plan import Review, RunShape, plan_rounds
from isles.proto.run.record import RunRecord

REVIEW_SECONDS: Final = 0.5
"""Interval between reviews: half a default heartbeat."""
LAST_ROUNDS_PROGRESS: Final = 0.8
"""Beyond this merged share of the budget, a learner that drains has finished. Before, it pauses."""
OUTER_START_SECONDS: Final = 30.0
"""Time that a connected outer may take for its first lease. It loads its libraries once it has the run record."""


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

    before = membership.stragglers
    logs = renew_plan(state, Review(now, delays, blocked, _idle(state, record, blocked)))
    stragglers, reasons = membership.stragglers, membership.plan.needed
    logs += _changes(before, stragglers, [name for name in delays if name not in blocked])
    can_make_up = bool(delays.keys() - blocked.keys()) or state.ending.is_finished
    membership.blocked = frozenset(blocked.keys() - reasons.keys() if can_make_up else ())
    membership.forget_census()
    state.recorder.set_stragglers({name: stragglers.get(name) for name in delays})
    return [*logs, *state.alerts.record_blocked(blocked, reasons, membership.live, state.unix)]


def _idle(state: State, record: RunRecord, blocked: Collection[str]) -> set[str]:
    """Return the learners that deliver no work, and so must not make stragglers of those that do."""
    membership = state.membership
    idle = {*blocked, *filter(membership.work.is_rejected, membership.live)}
    if len(membership.unawaited & membership.training) > 1 and state.ending.progress(record) < LAST_ROUNDS_PROGRESS:
        idle.update(filter(membership.is_draining, membership.live))
    return idle


def renew_plan(state: State, review: Review | None = None) -> list[Log]:
    """Plan the rounds from the newest reports. This takes time in proportion to the learners."""
    if state.record is None:
        return []
    membership, last = state.membership, state.membership.plan
    membership.outage = _outage(state, state.record)
    plan = membership.plan = plan_rounds(_run_shape(state, state.record), membership.speeds, last, review)
    if plan.order.waits_first == last.order.waits_first:
        return []
    return [log("info", "rounds.awaited_first") if plan.order.waits_first else log("info", "rounds.overlapped")]


def _run_shape(state: State, record: RunRecord) -> RunShape:
    return RunShape(
        record.sync,
        record.features,
        record.budget.tokens or 0,
        record.min_rounds,
        has_bandwidth_cap=bool(record.bandwidth_mbit),
        num_required=state.num_required,
        outer_seconds=state.merge_seconds,
        can_merge=not state.membership.outage,
        is_finished=state.ending.is_finished,
    )


def _outage(state: State, record: RunRecord) -> str:
    is_leased = state.leases.were_granted and state.leases.are_held(range(record.sync.num_fragments), state.now)
    if not (is_leased or is_outer_starting(state)):
        return "outer"
    return "learners" if len(state.membership.productive) < state.num_required else ""


def is_outer_starting(state: State) -> bool:
    """Return whether an outer has joined this broker process, which has yet to grant its first lease."""
    if state.leases.were_granted:
        return False
    recently = state.now - OUTER_START_SECONDS
    return any(one.role == "outer" and not one.has_left and one.heard_at > recently for one in state.sessions)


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
