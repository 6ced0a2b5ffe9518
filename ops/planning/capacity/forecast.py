"""Predict the interval and codec of a default run, by giving the outer's own rule the planned costs. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from isles.ops.planning.capacity.model import DAY_SECONDS, GIGA, merge_seconds, site_gbit
from isles.ops.planning.capacity.settings import PlanSettings
from isles.outer.rounds.automatic import RoundInputs
from isles.proto.automatic import CODECS, TRANSFER_ROUND_TRIPS
from isles.proto.digests import digest_of
from isles.proto.messages import LearnerInfo, SyncCosts, VersionInfo
from isles.proto.run_record import Budget
from isles.proto.sizing import bits_of


@dataclass(frozen=True, slots=True)
class Forecast:
    """The automatic choices at one point of a run."""

    progress: float
    interval_steps: int
    interval_limit: str
    codec: str
    limits: dict[str, float]
    """The smallest H that each limit allows."""


def forecast(settings: PlanSettings, progress: float) -> Forecast:
    """Follow a run, which measures its links with the coarsest codec and then with each one that it chooses."""
    codec = CODECS[0]
    forecasts = []
    for _ in CODECS:  # enough rounds to reach any of them
        inputs = planned_round(settings, progress, codec)
        interval, limit = inputs.interval()
        codec = inputs.codec(interval)
        forecasts.append(Forecast(progress, interval, limit, codec, inputs.bounds()))
    return forecasts[-1]


def planned_round(settings: PlanSettings, progress: float, codec: str) -> RoundInputs:
    """Describe a round of equal sites. One stands for all, and a step counts as one token."""
    num_steps = max(1, round(settings.days * DAY_SECONDS / settings.step_seconds))
    site = LearnerInfo(learner="site", region="site", incarnation="ab" * 8, is_live=True, last_seen_unix=0.0, steps=1)
    head = VersionInfo(fragment=0, version=0, parameters_digest=digest_of(b""))
    return RoundInputs(
        settings.sync,
        Budget.model_construct(tokens=num_steps),
        head.changed(tokens_total=round(progress * num_steps)),
        contributions=(),
        learners=[site.changed(step_seconds=settings.step_seconds, costs=_costs(settings, codec))],
        num_model_values=settings.parameters,
        outer_seconds=merge_seconds(settings),
    )


def _costs(settings: PlanSettings, codec: str) -> SyncCosts:
    """Return what a learner would report. Its transfer times include the coding, half in each direction."""
    billions, rates = settings.parameters / GIGA, settings.rates
    up, down = (
        billions * (bits_of(codec) / site_gbit(settings, gbit, settings.sites) + rates.learner / 2)
        for gbit in (settings.up_gbit, settings.down_gbit)
    )
    share = settings.size.largest_values / settings.parameters
    latency = TRANSFER_ROUND_TRIPS * settings.round_trip_seconds
    return SyncCosts().changed(
        round_trip_seconds=settings.round_trip_seconds,
        upload_seconds=latency + share * up,
        download_seconds=latency + share * down,
        cycle_seconds=billions * rates.blocking,
        cycle_bytes=settings.size.payload_bytes(codec),
        link_seconds=max(up, down),
        payload_seconds=share * (2 * up + down),
    )
