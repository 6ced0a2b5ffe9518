"""Predict the choices and the rounds of a default run, by giving the outer's own rules the planned costs. No I/O."""

import math
from dataclasses import dataclass, replace
from typing import Final

from isles.ops.planning.capacity.model import GIGA, merge_seconds, site_gbit
from isles.ops.planning.capacity.settings import PlanSettings
from isles.outer.rounds.automatic import CodecRule, IntervalRule, RunMeasurements
from isles.outer.rounds.step_rule import OuterStepRule
from isles.proto.messages import LearnerInfo, SyncCosts, Timing, VersionInfo
from isles.proto.rules.automatic import AUTOMATIC, CODECS, WHITENED
from isles.proto.rules.lead import run_seconds
from isles.proto.rules.round_plan import RoundPlan, RunShape, Speed, plan_rounds
from isles.proto.rules.sizing import bits_of
from isles.proto.rules.transfers import MESSAGE_BYTES, transfer_round_trips
from isles.proto.run.features import AUTO_CODEC, AUTO_INTERVAL, AUTO_OUTER_STEP
from isles.proto.run.record import Budget
from isles.proto.runtime.digests import digest_of

SITE: Final = "site"


@dataclass(frozen=True, slots=True)
class Forecast:
    """The automatic choices at one point of a run."""

    progress: float
    interval_steps: int
    interval_limit: str
    codec: str
    limits: dict[str, float]
    """The smallest H that each limit allows."""
    is_whitened: bool


@dataclass(frozen=True, slots=True)
class Duration:
    """The rounds and the time of a whole run, if all of it were like its middle."""

    steps: int
    """Inner steps of each site."""
    is_whitened: bool
    round_seconds: float
    rounds: int
    """Per fragment."""
    waiting_seconds: float
    """Time that each site waits for rounds, including the wait for the last version."""
    seconds: float
    alone_seconds: float
    """The time of one site for the steps of all. It usually reaches their loss in fewer."""
    break_even: float
    """The machines that the sites must be worth per step, to reach their loss as soon as one does."""
    mode: str
    mode_reason: str
    delay_seconds: float
    """From a delta to its version. Unless the sites wait first, the fragments take turns, so none is queued."""


def forecast(settings: PlanSettings, progress: float) -> Forecast:
    """Follow a run, which measures its costs with the coarsest codec and no whitening, and then with its choices."""
    found = Forecast(progress, 1, "", CODECS[0], {}, is_whitened=False)
    for _ in CODECS:  # enough rounds to reach any of them
        run = planned_round(settings, progress, found.codec, is_whitened=found.is_whitened)
        interval, limit = IntervalRule(run).choose()
        if AUTO_INTERVAL not in settings.features:
            interval, limit = settings.interval_steps, "setting"
        is_whitened = AUTO_OUTER_STEP in settings.features and _whitens(settings, progress, found.codec, interval)
        codec = CodecRule(run).choose(interval) if AUTO_CODEC in settings.features else settings.codec_up
        found = Forecast(progress, interval, limit, codec, IntervalRule(run).bounds(), is_whitened)
    return found


def with_choices(settings: PlanSettings) -> PlanSettings:
    """Fill in the shortest H and the finest codec that the run chooses, which need the most hardware."""
    stages = [forecast(settings, progress) for progress in (0.0, 0.5, 1.0)]
    chosen: dict[str, int | str] = {"interval_steps": min(one.interval_steps for one in stages)}
    if AUTO_CODEC in settings.features:
        chosen |= dict.fromkeys(("codec_up", "codec_down"), max((one.codec for one in stages), key=bits_of))
    return settings.model_copy(update=chosen)


def duration(settings: PlanSettings) -> Duration:
    """Predict how long the run takes if its sites wait for rounds, as they do by default."""
    found, steps, step_seconds = forecast(settings, 0.5), settings.run_steps, settings.step_seconds
    plan = _plan(settings, found.codec, is_whitened=found.is_whitened)
    waits_first, training = plan.waits_first, steps * step_seconds
    seconds = round_seconds(settings, found.codec, is_whitened=found.is_whitened, waits_first=waits_first)
    lead = plan.lead(SITE).steps or math.inf
    rounds = math.ceil(steps / max(found.interval_steps, min(lead, seconds / step_seconds)))
    ahead = min(lead * step_seconds, seconds)
    waiting = rounds * (run_seconds(ahead, seconds, waits_first=waits_first) - ahead) + (0 if waits_first else seconds)
    total, alone = training + waiting, settings.sites * training
    delay = seconds if waits_first else _unqueued_seconds(settings, found.codec, is_whitened=found.is_whitened)
    return Duration(
        steps,
        found.is_whitened,
        seconds,
        rounds,
        waiting,
        total,
        alone,
        total / training,
        plan.mode,
        plan.reason,
        delay,
    )


def _unqueued_seconds(settings: PlanSettings, codec: str, *, is_whitened: bool) -> float:
    """Return the time of the largest fragment's upload, merge and download."""
    costs, share = site_costs(settings, codec), settings.size.largest_values / settings.parameters
    return costs.upload_seconds + share * merge_seconds(settings, is_whitened=is_whitened) + costs.download_seconds


def round_seconds(settings: PlanSettings, codec: str, *, is_whitened: bool, waits_first: bool = False) -> float:
    """Return the shortest time for a version of every fragment. All fragments share the outers and the links."""
    costs, merging = site_costs(settings, codec), merge_seconds(settings, is_whitened=is_whitened)
    share = settings.size.largest_values / settings.parameters
    unqueued = _unqueued_seconds(settings, codec, is_whitened=is_whitened)
    busiest = max(merging, costs.link_seconds or 0.0)
    return unqueued + (1 - share) * busiest if waits_first else max(unqueued, busiest)


def planned_round(settings: PlanSettings, progress: float, codec: str, *, is_whitened: bool = True) -> RunMeasurements:
    """Describe a round of equal sites. A step counts as one token."""
    num_tokens = settings.sites * settings.run_steps
    site = LearnerInfo(learner="site", region="site", incarnation="ab" * 8, is_live=True, last_seen_unix=0.0, steps=1)
    site = site.changed(
        step_seconds=settings.step_seconds,
        tokens_per_second=1 / settings.step_seconds,
        costs=site_costs(settings, codec),
        scale_max=_scale_max(settings),
    )
    head = VersionInfo(fragment=0, version=0, parameters_digest=digest_of(b""))
    plan = _plan(settings, codec, is_whitened=is_whitened)
    return RunMeasurements(
        settings.sync.model_copy(update={"num_fragments": settings.num_fragments}),
        Budget.model_construct(tokens=num_tokens),
        head.changed(tokens_total=round(progress * num_tokens)),
        contributions=(),
        learners=[site.changed(learner=f"site-{number}") for number in range(settings.sites)],
        bandwidth_mbit=settings.bandwidth_mbit,
        num_model_values=settings.parameters,
        outer_seconds=merge_seconds(settings, is_whitened=is_whitened),
        rounds_wanted=plan.rounds,
        waits_first=plan.waits_first,
    )


def _whitens(settings: PlanSettings, progress: float, codec: str, interval: int) -> bool:
    """Return whether the outer begins to whiten. The weights count as moving by the whole rate in every step."""
    run = planned_round(settings, progress, codec, is_whitened=False)
    rate = settings.learning_rate * min(settings.sites, _scale_max(settings)) or math.inf
    head = run.head.changed(version=max(1, int(progress * settings.run_steps / interval)))
    rule = OuterStepRule(replace(run, head=head, delta_rms=rate * interval)).facts(interval, AUTOMATIC).merge_rule
    return rule == WHITENED


def _scale_max(settings: PlanSettings) -> float:
    return max(1.0, settings.rate_limit / settings.learning_rate) if settings.learning_rate else 1.0


def _plan(settings: PlanSettings, codec: str, *, is_whitened: bool) -> RoundPlan:
    """Return the broker's plan after its first rounds, which are coarse and not whitened. Two sites stand for all."""
    sites = (SITE, "peer")[: settings.sites]
    tokens, has_cap, plan = len(sites) * settings.run_steps, bool(settings.bandwidth_mbit), RoundPlan()
    run = RunShape(settings.sync, settings.features, tokens, settings.min_rounds, has_cap)
    first = round_seconds(settings, CODECS[0], is_whitened=False)
    for seconds in (first, round_seconds(settings, codec, is_whitened=is_whitened)):
        timing = Timing(can_wait=True, waits_to_whiten=is_whitened and plan.waits_first)
        timing = timing.changed(round_seconds=seconds, overlapped_seconds=first)
        plan = plan_rounds(run, dict.fromkeys(sites, Speed(1 / settings.step_seconds, 1, timing, SyncCosts())), plan)
    return plan


def site_costs(settings: PlanSettings, codec: str) -> SyncCosts:
    """Return what a learner would report. Its transfer times include the coding, half in each direction."""
    billions, rates = settings.parameters / GIGA, settings.rates
    bits = bits_of(codec) + 8 * MESSAGE_BYTES * settings.size.num_fragments / settings.parameters
    up, down = (
        billions * (bits / site_gbit(settings, gbit, settings.sites) + rates.learner / 2)
        for gbit in (settings.up_gbit, settings.down_gbit)
    )
    share = settings.size.largest_values / settings.parameters
    trips_up, trips_down = transfer_round_trips(share * settings.size.payload_bytes(codec))
    return SyncCosts().changed(
        round_trip_seconds=settings.round_trip_seconds,
        round_trips=trips_up + trips_down,
        upload_seconds=trips_up * settings.round_trip_seconds + share * up,
        download_seconds=trips_down * settings.round_trip_seconds + share * down,
        cycle_seconds=billions * rates.blocking + settings.num_fragments * rates.submit,
        cycle_bytes=settings.size.payload_bytes(codec),
        link_seconds=max(up, down),
        payload_seconds=share * (2 * up + down),
    )
