"""Plan a run's rounds: their mode and number, the learners that they wait for, and each learner's lead. Pure.

The broker, `isles plan` and the benchmarks' virtual clock all call `plan_rounds`, and decide none of this themselves.
`lead` and `stragglers` have its formulas.
"""

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Literal, NamedTuple

from isles.proto.messages import COUNT_MAX, Straggler, SyncCosts, Timing
from isles.proto.rules.automatic import HEADROOM
from isles.proto.rules.lead import WaitOrder, allowed_lead, rounds_wanted
from isles.proto.rules.stragglers import Delay, RunLength, StragglerWatch
from isles.proto.run.features import AUTO_GRACE, AUTO_INTERVAL, AUTO_OUTER_STEP, PRIVATE_SITES
from isles.proto.run.record import SyncSettings

Mode = Literal["free", "overlap", "wait_first"]
MODE_TEXTS: Final[Mapping[str, str]] = {
    "free": "never wait for rounds",
    "overlap": "train during rounds",
    "wait_first": "wait for each round",
}
"""Description of each mode, for `isles status` and `isles plan`."""
STRAGGLERS_SHARE_MAX: Final = 0.1
"""The stragglers' joint share of a round's tokens. Their work is stale, and adds little at a high learning rate."""
OUTAGE_PARTS: Final = 5
"""In an outage, a learner trains on for 1 / OUTAGE_PARTS of its steps in the run."""


class RunShape(NamedTuple):
    """The run's settings, and the state of its outers."""

    sync: SyncSettings
    features: Collection[str]
    tokens: int
    """The budget, or 0 if it is in rounds."""
    min_rounds: int | Literal["auto"] = "auto"
    has_bandwidth_cap: bool = False
    num_required: int = 0
    outer_seconds: float = 0.0
    can_merge: bool = True
    is_finished: bool = False


class Speed(NamedTuple):
    """A training learner's speed, without its waits for rounds."""

    tokens_per_second: float
    """0 if unknown."""
    tokens_per_step: float
    timing: Timing
    costs: SyncCosts


class Review(NamedTuple):
    """The measurements that tell stragglers. They include learners that do not train at present."""

    now: float
    delays: Mapping[str, Delay]
    blocked: Collection[str] = ()
    """The learners whose payloads do not move."""
    idle: Collection[str] = ()
    """All that deliver no work, and so must not make stragglers of those that do."""


class Lead(NamedTuple):
    steps: int = 0
    """Steps that a learner may take while a contribution is open; 0 for no limit."""
    waits_first: bool = False


@dataclass(frozen=True)
class RoundPlan:
    """The decisions, and what the next plan needs so that they do not flap."""

    mode: Mode = "free"
    reason: str = ""
    """Why the run has this mode, as a clause."""
    rounds: int = 0
    """Rounds per fragment that the learners wait for."""
    leads: Mapping[str, Lead] = field(default_factory=dict)
    first_lead: Lead = field(default_factory=Lead)
    """For a learner that has reported no step. A far one would otherwise spend the budget until its lead arrives."""
    outage_steps: Mapping[str, int] = field(default_factory=dict)
    """Steps that a learner may take while its work cannot be merged. Absent or 0 for no limit."""
    stragglers: Mapping[str, Straggler] = field(default_factory=dict)
    needed: Mapping[str, str] = field(default_factory=dict)
    """The learners that the run cannot go on without, each with the reason."""
    order: WaitOrder = field(default_factory=WaitOrder)
    watch: StragglerWatch = field(default_factory=StragglerWatch)

    @property
    def waits_first(self) -> bool:
        return self.mode == "wait_first"

    def awaits(self, learner: str) -> bool:
        return learner not in self.stragglers or learner in self.needed

    def lead(self, learner: str) -> Lead:
        return self.leads.get(learner) or Lead(0, self.waits_first)


def counts_tokens_equally(sync: SyncSettings, features: Collection[str]) -> bool:
    """Return whether a contribution's weight is its tokens, in screening and in the merge.

    A fixed outer step and bounded influence keep the paper's weight. If sites have weights, those replace either.
    """
    return AUTO_OUTER_STEP in features and not sync.bounded_influence


def follows_fastest(sync: SyncSettings, features: Collection[str]) -> bool:
    """Return whether overlapping rounds keep the pace of the fastest learners, so that much slower ones miss some.

    A dynamic interval keeps the median's pace, and so does private data, of which the fastest have only a part.
    """
    is_automatic = AUTO_GRACE in features and sync.sync_requests and not sync.has_dynamic_interval
    return is_automatic and PRIVATE_SITES not in features and counts_tokens_equally(sync, features)


def plan_rounds(run: RunShape, speeds: Mapping[str, Speed], last: RoundPlan, review: Review | None = None) -> RoundPlan:
    """Return the plan that follows `last`.

    Args:
        run: The run as it is now.
        speeds: The learners that train, and whose work is merged.
        last: The previous plan, or `RoundPlan()`.
        review: Without one, the stragglers stay the same.
    """
    plan = last if review is None else _with_stragglers(run, speeds, last, review)
    parts = 0 if _why_never_waits(run) else OUTAGE_PARTS
    plan = replace(plan, outage_steps=_lead_steps(run._replace(can_merge=True), speeds, parts))
    plan = replace(plan, first_lead=Lead(1 if parts and not run.is_finished else 0))
    members = {name: speed for name, speed in speeds.items() if plan.awaits(name)}
    order = _next_order(run, members, last.order)
    mode, reason = _mode(run, members, order)
    rounds = _rounds(run, members, mode)
    steps = _lead_steps(run, members, rounds)
    leads = {name: Lead(steps[name], mode == "wait_first") for name in members}
    if stragglers := plan.stragglers.keys() - plan.needed.keys():
        rates, can_wait_first = _rates(run, speeds), not (_why_free(run, speeds) or _why_overlap(run, members))
        share = math.fsum(rates.get(name, 0.0) for name in stragglers) / math.fsum(rates.values()) if members else 0.0
        steps = _lead_steps(run, speeds, _rounds(run, speeds, mode) * max(1.0, share / STRAGGLERS_SHARE_MAX))
        # A far one then holds no unsent work during its long downloads, for which the final model would have to wait.
        for name in stragglers:
            is_able = can_wait_first and not (name in speeds and _why_overlap(run, {name: speeds[name]}))
            leads[name] = Lead(steps.get(name, 0), is_able and plan.stragglers[name].cause == "link")
    return replace(plan, mode=mode, reason=reason, rounds=rounds, leads=leads, order=order)


def _mode(run: RunShape, members: Mapping[str, Speed], order: WaitOrder) -> tuple[Mode, str]:
    if reason := _why_free(run, members):
        return "free", reason
    if reason := _why_overlap(run, members):
        return "overlap", reason
    if order.waits_first:
        return "wait_first", "the rounds take much longer than the steps"
    return "overlap", "the steps fill enough of the rounds' time"


def _why_never_waits(run: RunShape) -> str:
    if not run.tokens:
        return "the budget is in rounds"
    if AUTO_INTERVAL not in run.features:
        return "the sync interval is fixed"
    if run.has_bandwidth_cap:
        return "the run has a bandwidth cap"
    return "" if run.min_rounds else "sync.min_rounds is 0"


def _why_free(run: RunShape, speeds: Mapping[str, Speed]) -> str:
    if reason := _why_never_waits(run):
        return reason
    if len(speeds) <= 1:
        return "at most one trains and keeps up"
    return "" if any(one.timing.can_wait for one in speeds.values()) else "they share threads"


def _why_overlap(run: RunShape, speeds: Mapping[str, Speed]) -> str:
    """Return what rules out waiting first. The staggered rounds of one learner that overlaps hold up the others."""
    if AUTO_GRACE not in run.features:  # it may end before the others' intervals do
        return "the grace window is fixed"
    return "" if all(one.timing.can_wait for one in speeds.values()) else "one shares a thread"


def _can_wait_first(run: RunShape, speeds: Mapping[str, Speed]) -> bool:
    return not (_why_free(run, speeds) or _why_overlap(run, speeds))


def _next_order(run: RunShape, members: Mapping[str, Speed], last: WaitOrder) -> WaitOrder:
    measured = [_overlapped_seconds(one) for one in members.values() if one.timing.overlapped_seconds]
    if not measured or not _can_wait_first(run, members):
        return last
    order = copy(last)
    if 2 * sum(one.timing.waits_to_whiten for one in members.values()) > len(members):  # not just a former straggler
        order.resume()
    order.review(run.min_rounds, statistics.median(measured), _training_seconds(run, members))
    return order


def _overlapped_seconds(speed: Speed) -> float:
    """Return the time of a round with overlap. A learner discounts a whitened round, but its transfers would remain."""
    timing, costs = speed.timing, speed.costs
    transfers = costs.round_trips * costs.round_trip_seconds + (costs.link_seconds or 0.0)
    return max(timing.overlapped_seconds, min(transfers, timing.round_seconds))


def _rounds(run: RunShape, speeds: Mapping[str, Speed], mode: Mode) -> int:
    if _why_free(run, speeds):
        return 0
    measured = [one.timing.round_seconds for one in speeds.values() if one.timing.round_seconds]
    whitens = mode == "wait_first" and any(one.timing.waits_to_whiten for one in speeds.values())
    link_rounds = _link_rounds(run, speeds) if mode == "overlap" else math.inf  # rounds in turn cannot queue
    seconds = statistics.median(measured or [0.0])
    return rounds_wanted(run.min_rounds, seconds, waits_to_whiten=whitens, link_rounds=link_rounds)


def _link_rounds(run: RunShape, speeds: Mapping[str, Speed]) -> float:
    """Return the rounds that fit into the time of the run's steps, at the link's limit of the interval."""
    busiest = max(one.costs.link_seconds or 0.0 for one in speeds.values())
    return _training_seconds(run, speeds) / (HEADROOM * busiest) if busiest else math.inf


def _training_seconds(run: RunShape, speeds: Mapping[str, Speed]) -> float:
    return run.tokens / math.fsum(_rates(run, speeds).values())


def _lead_steps(run: RunShape, speeds: Mapping[str, Speed], rounds: float) -> dict[str, int]:
    """Divide the tokens of one round by speed."""
    rates = _rates(run, speeds)
    total, steps = math.fsum(rates.values()), dict.fromkeys(speeds, 0)
    for name, one in speeds.items():
        if one.timing.can_wait and run.can_merge and not run.is_finished:
            steps[name] = min(COUNT_MAX, allowed_lead(run.tokens * (rates[name] / total) / one.tokens_per_step, rounds))
    return steps


def _rates(run: RunShape, speeds: Mapping[str, Speed]) -> dict[str, float]:
    """Return tokens per second. The median replaces an unknown rate and, with bounded influence, a higher one."""
    known = [one.tokens_per_second for one in speeds.values() if one.tokens_per_second]
    typical = statistics.median_low(known or [1.0])
    limit = typical if run.sync.bounded_influence else COUNT_MAX
    return {name: min(one.tokens_per_second or typical, limit) for name, one in speeds.items()}


def _with_stragglers(run: RunShape, speeds: Mapping[str, Speed], last: RoundPlan, review: Review) -> RoundPlan:
    delays, watch = review.delays, copy(last.watch)
    if not run.is_finished:  # the last rounds and the summary keep the stragglers of the run
        judged = {name: one for name, one in delays.items() if name not in review.idle or name in watch.causes}
        watch.update(judged, _run_length(run, speeds), review.now)

    def rank(name: str) -> tuple[bool, bool, bool, float]:
        return name in review.blocked, not delays[name].tokens_per_second, name in watch.causes, delays[name].seconds

    needed = _needed(run, sorted(delays, key=rank))
    stragglers = {
        name: Straggler(
            cause=cause,
            seconds=delays[name].step_seconds if cause == "steps" else delays[name].link_seconds,
            needed_by=needed.get(name, ""),
        )
        for name, cause in watch.causes.items()
        if name in delays
    }
    return replace(last, stragglers=stragglers, needed=needed, watch=watch)


def _run_length(run: RunShape, speeds: Mapping[str, Speed]) -> RunLength:
    if not _why_never_waits(run):
        wanted, may_wait_first = partial(rounds_wanted, run.min_rounds), not _why_overlap(run, speeds)
        return RunLength(run.tokens, wanted, run.outer_seconds, may_wait_first, run.sync.bounded_influence)
    rounds = 0
    if run.sync.is_deterministic:  # which waits for every round of its fixed interval
        step_tokens = sum(one.tokens_per_step for one in speeds.values())
        rounds = int(run.tokens / max(1.0, step_tokens * run.sync.interval_steps))
    return RunLength(run.tokens, lambda _: rounds, run.outer_seconds)


def _needed(run: RunShape, best_first: Sequence[str]) -> dict[str, str]:
    if PRIVATE_SITES in run.features:
        return dict.fromkeys(best_first, "private data")
    if run.sync.is_deterministic:
        return dict.fromkeys(best_first, "sync.is_deterministic")
    if run.sync.bounded_influence:  # reported times must not push an honest learner out of the median
        return dict.fromkeys(best_first, "sync.bounded_influence")
    quorum = dict.fromkeys(best_first[: run.sync.quorum] if run.sync.quorum > 1 else (), "sync.quorum")
    return dict.fromkeys(best_first[: run.num_required], "outer.require_learners") | quorum
