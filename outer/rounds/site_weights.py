"""Weights for a run with private data, in which a site counts by its data and not by its hardware. No I/O.

    weight     w_m = p_s t_m / (sum of t over the learners of site s)      p_s: the site's weight; t: tokens per second
    fraction   f = (sum of w over the merged learners) / (sum of w over all live or merged ones)
    scale      min(SCALE_MAX, (r / r_m)^STEP_EXPONENT)                     r_m: steps per second; r: their mean

A faster learner's delta is also longer. The scale gives each delta the length that it would have at the mean speed,
much as FedNova does (arXiv 2007.07481). It uses rates, not step counts, since a slow learner may skip rounds.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Final

from isles.outer.weights import FRACTION_MIN, by_name, median_of_known, token_rate
from isles.proto.messages import Contribution, LearnerInfo
from isles.proto.run.sites import STEP_EXPONENT

SCALE_MAX: Final = 4.0
"""Limit on lengthening a delta. A delta of few steps is noisy, and says little about where more steps would lead."""


@dataclass(frozen=True, slots=True)
class SiteWeights:
    """The weights of one round, by learner."""

    weights: Mapping[str, float]
    scales: Mapping[str, float]
    fraction: float


def weigh_sites(
    merged: Sequence[Contribution], learners: Sequence[LearnerInfo], *, is_bounded: bool = False
) -> SiteWeights | None:
    """Weigh a round's contributions by their sites. Return None if the broker has given the sites no weights.

    With bounded influence, no learner has more than the median weight, and no delta is scaled: the merge then gives
    all deltas the median norm.
    """
    known = by_name(learners)
    contributions = {contribution.id.learner: contribution for contribution in merged}
    if not all(name in known and known[name].site_weight for name in contributions):
        return None
    # A learner that has yet to take a step, or has no more to give, would only shorten the step of the others.
    present = [info for info in learners if info.learner in contributions or _is_training(info)]
    weights = _divide_within_sites(present, contributions)
    if is_bounded:
        limit = median_low(weights[name] for name in contributions)
        weights = {name: min(weight, limit) for name, weight in weights.items()}
    fraction = math.fsum(weights[name] for name in contributions) / math.fsum(weights.values())
    scales = {} if is_bounded else _scales(present, contributions)
    return SiteWeights(
        weights={name: weights[name] for name in contributions},
        scales={name: scales.get(name, 1.0) for name in contributions},
        fraction=min(1.0, max(FRACTION_MIN, fraction)),
    )


def _is_training(info: LearnerInfo) -> bool:
    return info.is_live and info.steps > 0 and info.site_weight > 0 and not info.is_draining


def _divide_within_sites(present: Sequence[LearnerInfo], contributions: Mapping[str, Contribution]) -> dict[str, float]:
    """Divide each site's weight among its learners by their throughput. One without a measurement counts as typical."""
    sites: dict[str, list[LearnerInfo]] = defaultdict(list)
    for info in present:
        sites[info.site].append(info)
    weights: dict[str, float] = {}
    for members in sites.values():
        rates = [
            token_rate(contributions[info.learner], info) if info.learner in contributions else info.tokens_per_second
            for info in members
        ]
        typical, fastest = median_of_known(rates), max(rates)
        parts = [max(FRACTION_MIN, (rate or typical) / fastest) if fastest else 1.0 for rate in rates]
        total = math.fsum(parts)
        weights |= {info.learner: info.site_weight * part / total for info, part in zip(members, parts, strict=True)}
    return weights


def _scales(present: Sequence[LearnerInfo], contributions: Mapping[str, Contribution]) -> dict[str, float]:
    """Return the scale of each learner whose speed is known."""
    rates = {info.learner: _step_rate(contributions.get(info.learner), info) for info in present}
    rates = {name: rate for name, rate in rates.items() if 0 < rate < math.inf}
    mean = math.fsum(rate / len(rates) for rate in rates.values())
    return {name: min(SCALE_MAX, max(FRACTION_MIN, (mean / rate) ** STEP_EXPONENT)) for name, rate in rates.items()}


def _step_rate(contribution: Contribution | None, info: LearnerInfo) -> float:
    """Return steps per second, or 0 if unknown."""
    if contribution is not None and contribution.steps and contribution.seconds:
        return contribution.steps / contribution.seconds
    return 1 / info.step_seconds if info.step_seconds else 0.0
