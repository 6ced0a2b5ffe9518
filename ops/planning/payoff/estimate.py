"""Predict a fleet's time and its speed-up over one machine. No I/O.

`forecast` knows only equal sites. It gets the workers that the rounds wait for, as sites with the fastest one's steps
and the slowest one's link.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal

from isles.ops.planning.capacity.forecast import Duration, Forecast, duration, forecast, site_costs
from isles.ops.planning.capacity.model import GIGA, merge_seconds, site_gbit
from isles.ops.planning.capacity.settings import DAY_SECONDS, PlanSettings
from isles.ops.planning.payoff.fleet import Fleet, Link, Member
from isles.ops.planning.payoff.worth import Range, worth
from isles.outer.rounds.load import CORES_PER_MERGE
from isles.proto.rules.automatic import CODECS
from isles.proto.rules.lead import rounds_wanted
from isles.proto.rules.round_plan import STRAGGLERS_SHARE_MAX
from isles.proto.rules.stragglers import Delay, RunLength, find_stragglers, link_delay
from isles.proto.run.features import AUTO_INTERVAL

Verdict = Literal["pays", "too close", "one machine", "private data"]
TOO_CLOSE: Final = Range(0.8, 1.25)
"""Speed-ups that the estimate cannot tell from 1."""
STEP_SECONDS: Final = 1e-4
"""What `Learner.step` adds to a step of a trial, between synchronisations."""
END_SECONDS: Final = 1.0
"""The workers learn from a heartbeat that the budget is spent, and from another that the last versions are final."""
JOIN_AND_END_ROUND_TRIPS: Final = 20
"""For the handshakes, the start of the run and its end. Fitted to the case `two-far` of `benchmarks/plan_check/`."""


@dataclass(frozen=True)
class Estimate:
    """Times run from a loaded model to the final weights."""

    settings: PlanSettings
    """The equal sites that stand for the fleet."""
    choices: Forecast
    rounds: Duration
    fastest: Member
    stragglers: Sequence[str]
    alone_seconds: float
    training_seconds: float
    """The fleet's steps alone, at the speed of the trial."""
    overhead_seconds: float
    """What synchronising takes from the steps."""
    upload_seconds: float
    """The first worker's upload of the model."""
    seconds: float
    num_workers: float
    """The summed speed of the workers that the rounds wait for, over the fastest one's."""
    worth: Range
    speed_up: Range
    verdict: Verdict


def estimate(fleet: Fleet) -> Estimate:
    late = _stragglers(fleet)
    members = [one for one in fleet.members if one.name not in late]
    rate = sum(one.rate for one in members)
    late_rate = sum(one.rate for one in fleet.members if one.name in late)
    training = fleet.tokens / min(rate + late_rate, rate / (1 - STRAGGLERS_SHARE_MAX))
    settings = _as_equal_sites(fleet, members, training)
    choices, rounds = forecast(settings, 0.5), duration(settings)
    overhead = _overhead_seconds(fleet, settings, choices, rounds)
    upload = 8 * settings.size.snapshot_bytes / GIGA / site_gbit(settings, max(one.link.up_gbit for one in members), 1)
    last_work = max(one.step_seconds for one in members) - settings.step_seconds
    last_work = max([last_work, *(_delay(fleet, one).seconds for one in fleet.members if one.name in late)])
    fixed = END_SECONDS + JOIN_AND_END_ROUND_TRIPS * settings.round_trip_seconds
    seconds = training + rounds.waiting_seconds + overhead + upload + last_work + fixed

    fastest, quickest = max(fleet.members, key=lambda one: one.alone_rate), max(one.rate for one in members)
    alone, num_workers = fleet.tokens / fastest.alone_rate, rate / quickest
    round_steps = rounds.round_seconds / settings.step_seconds
    if AUTO_INTERVAL not in settings.features or settings.bandwidth_mbit:  # a long H counts like slow rounds
        round_steps = max(round_steps, choices.interval_steps)
    found = worth(num_workers, settings.run_steps, round_steps)
    speed_up = found.times(training * quickest / fastest.alone_rate / seconds)
    return Estimate(
        settings=settings,
        choices=choices,
        rounds=rounds,
        fastest=fastest,
        stragglers=late,
        alone_seconds=alone,
        training_seconds=training,
        overhead_seconds=overhead,
        upload_seconds=upload,
        seconds=seconds,
        num_workers=num_workers,
        worth=found,
        speed_up=speed_up,
        verdict="private data" if fleet.has_private_data else _verdict(speed_up),
    )


def _verdict(speed_up: Range) -> Verdict:
    if speed_up.high <= 1 or speed_up.middle < TOO_CLOSE.low:
        return "one machine"
    return "pays" if speed_up.middle > TOO_CLOSE.high else "too close"


def _as_equal_sites(fleet: Fleet, members: Sequence[Member], training_seconds: float) -> PlanSettings:
    up, down, round_trips = zip(*(one.link for one in members), strict=True)
    sites = {"sites": len(members), "step_seconds": min(one.step_seconds for one in members)}
    slowest = Link(min(up), min(down), max(round_trips))
    return fleet.settings.model_copy(update=sites | slowest._asdict() | {"days": training_seconds / DAY_SECONDS})


def _delay(fleet: Fleet, member: Member) -> Delay:
    costs = site_costs(fleet.settings.model_copy(update={"sites": 1, **member.link._asdict()}), CODECS[0])
    return Delay(member.rate, member.step_seconds, link_delay(costs))


def _stragglers(fleet: Fleet) -> list[str]:
    settings = fleet.settings.model_copy(update={"sites": len(fleet.members)})
    if fleet.has_private_data or AUTO_INTERVAL not in settings.features or settings.bandwidth_mbit:
        return []
    wanted, merging = partial(rounds_wanted, settings.min_rounds), merge_seconds(settings, is_whitened=False)
    delays = {one.name: _delay(fleet, one) for one in fleet.members}
    return list(find_stragglers(delays, RunLength(fleet.tokens, wanted, merging, may_wait_first=True)))


def _overhead_seconds(fleet: Fleet, settings: PlanSettings, choices: Forecast, rounds: Duration) -> float:
    """Return the workers' pauses, or more if the local ones and the outer need more cores than there are."""
    pauses = rounds.rounds * site_costs(settings, choices.codec).cycle_seconds + rounds.steps * STEP_SECONDS
    loads = [one.cpu_seconds / one.step_seconds for one in fleet.members if one.cpu_seconds is not None]
    training = rounds.seconds - rounds.waiting_seconds
    merging = merge_seconds(settings, is_whitened=choices.is_whitened) * min(settings.cores_per_outer, CORES_PER_MERGE)
    cpu_seconds = training * sum(loads) + len(loads) * pauses + rounds.rounds * merging
    return max(pauses, cpu_seconds / fleet.num_cores - rounds.seconds) if loads else pauses
