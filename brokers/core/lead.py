"""Decide how far each learner may train ahead of its rounds. Pure. `isles.proto.lead` has the rule.

Only the broker knows whether a round can come. While none can, it sets no limit, and the learners train on.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from typing import Final

from isles.brokers.core.events import Log
from isles.brokers.core.membership import Speed
from isles.brokers.core.replies import log
from isles.brokers.core.state import State
from isles.proto.automatic import AUTO_GRACE, AUTO_INTERVAL, TRANSFER_ROUND_TRIPS
from isles.proto.lead import allowed_lead, rounds_wanted
from isles.proto.messages import COUNT_MAX
from isles.proto.run_record import RunRecord

WAIT_FIRST_PROTOCOL: Final = (3, 7)
"""An older outer would close its rounds before the learners have finished their intervals."""
OUTER_START_SECONDS: Final = 30.0
"""Time that a connected outer may take for its first lease. It loads its libraries once it has the run record."""


def may_wait(record: RunRecord) -> bool:
    """Return whether the run's settings let its learners wait for rounds."""
    is_automatic = AUTO_INTERVAL in record.features and not record.bandwidth_mbit
    return is_automatic and bool(record.min_rounds and record.budget.tokens)


def planned_rounds(state: State) -> int:
    """Return the rounds per fragment that the learners wait for, or 0 if they do not wait."""
    return _planned_rounds(state, _speeds(state))


def lead_steps(state: State, learner: str) -> int:
    """Return the steps that a learner may take while a contribution is open, or 0 for no limit."""
    record = state.record
    if record is None or not record.min_rounds or not record.budget.tokens or not _can_merge(state):
        return 0
    speeds = _speeds(state, learner)
    if learner not in speeds or not speeds[learner].timing.can_wait:
        return 0
    rates = _rates(speeds, is_bounded=record.sync.bounded_influence)
    run_tokens = record.budget.tokens * (rates[learner] / math.fsum(rates.values()))
    return min(COUNT_MAX, allowed_lead(run_tokens / speeds[learner].tokens_per_step, _planned_rounds(state, speeds)))


def waits_first(state: State, learner: str = "") -> bool:
    """Return whether the run's learners, or this one, wait first.

    A straggler does if its link is slow. It then holds no unsent work during its long downloads, for which the final
    model would have to wait.
    """
    if learner in state.membership.unawaited:
        return state.membership.stragglers[learner].cause == "link" and _can_wait_first(state, _speeds(state, learner))
    return state.wait_order.waits_first and _can_wait_first(state, _speeds(state))


def review_wait_order(state: State) -> list[Log]:
    """Decide from the learners' reports whether they wait first."""
    record, order, speeds = state.record, state.wait_order, _speeds(state)
    measured = [_overlapped_seconds(speed) for speed in speeds.values() if speed.timing.overlapped_seconds]
    if record is None or not measured or not _can_wait_first(state, speeds):
        return []
    before = order.waits_first
    if 2 * sum(speed.timing.waits_to_whiten for speed in speeds.values()) > len(speeds):  # not just a former straggler
        order.resume()
    rate = math.fsum(_rates(speeds, is_bounded=record.sync.bounded_influence).values())
    order.review(record.min_rounds, statistics.median(measured), (record.budget.tokens or 0) / rate)
    if order.waits_first == before:
        return []
    return [log("info", "rounds.awaited_first") if order.waits_first else log("info", "rounds.overlapped")]


def _overlapped_seconds(speed: Speed) -> float:
    """Return the time of a round with overlap. A learner discounts a whitened round, but its transfers would remain."""
    timing, costs = speed.timing, speed.costs
    transfers = 2 * TRANSFER_ROUND_TRIPS * costs.round_trip_seconds + (costs.link_seconds or 0.0)
    return max(timing.overlapped_seconds or 0.0, min(transfers, timing.round_seconds))


def _can_wait_first(state: State, speeds: Mapping[str, Speed]) -> bool:
    """Return whether all would follow. The staggered rounds of a learner that overlaps would hold up the others."""
    if state.record is None or not state.record.may_wait_first or not may_wait(state.record) or len(speeds) <= 1:
        return False
    if AUTO_GRACE not in state.record.features:  # a fixed window may end before the others' intervals do
        return False
    outers = (one for one in state.sessions if one.role == "outer" and one.protocol < WAIT_FIRST_PROTOCOL)
    if any(state.now - one.heard_at < state.settings.outer_lease_seconds for one in outers):
        return False
    return all(speed.timing.can_wait and speed.timing.overlapped_seconds is not None for speed in speeds.values())


def _speeds(state: State, learner: str = "") -> dict[str, Speed]:
    """Return the speeds of the learners that rounds wait for, and of `learner`. A straggler has a lead too."""
    left_out = state.membership.unawaited - {learner}
    return {name: speed for name, speed in state.membership.speeds.items() if name not in left_out}


def _planned_rounds(state: State, speeds: Mapping[str, Speed]) -> int:
    record = state.record
    if record is None or not may_wait(record):
        return 0
    if len(speeds) <= 1 or not any(speed.timing.can_wait for speed in speeds.values()):
        return 0
    measured = [speed.timing.round_seconds for speed in speeds.values() if speed.timing.round_seconds]
    whitens = waits_first(state) and any(speed.timing.waits_to_whiten for speed in speeds.values())
    return rounds_wanted(record.min_rounds, statistics.median(measured or [0.0]), waits_to_whiten=whitens)


def _rates(speeds: Mapping[str, Speed], *, is_bounded: bool) -> dict[str, float]:
    """Return tokens per second. The median replaces an unknown rate and, with bounded influence, a higher one."""
    typical = statistics.median_low(
        [one.tokens_per_second for one in speeds.values() if one.tokens_per_second] or [1.0]
    )
    limit = typical if is_bounded else COUNT_MAX
    return {learner: min(speed.tokens_per_second or typical, limit) for learner, speed in speeds.items()}


def _can_merge(state: State) -> bool:
    """Return whether an outer is there for every fragment, and has the learners that it requires."""
    assert state.record is not None
    if state.ending.is_finished or len(state.membership.productive) < state.num_required:
        return False
    leases, trained = state.leases, range(state.record.sync.num_fragments)
    return (leases.were_granted and leases.are_held(trained, state.now)) or is_outer_starting(state)


def is_outer_starting(state: State) -> bool:
    """Return whether an outer has joined this broker process, which has yet to grant its first lease."""
    if state.leases.were_granted:
        return False
    recently = state.now - OUTER_START_SECONDS
    return any(one.role == "outer" and not one.has_left and one.heard_at > recently for one in state.sessions)
