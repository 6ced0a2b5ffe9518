"""Slow the sites that would take more than their share of a run's steps. Pure.

    share   c_s = TOLERANCE max(1 / n, p_s)          p_s: the site's part of the weights of the n training sites
    rate    min(r_s, max(r_s / slowdown_max, c_s T))  r_s: its steps per second without waits; T: the sum of these rates

The rule uses present speeds and keeps no account of past steps. A site that joins late or returns therefore holds
nobody up while it catches up, and a restarted broker needs no stored state.
"""

import math
from collections.abc import Mapping
from typing import Final

from isles.proto.messages import PACE_SECONDS_MAX, Pace

TOLERANCE: Final = 1.05
"""Factor by which a site may exceed its share, so that sites of about equal speed do not wait for each other."""
STEP_SECONDS_MIN: Final = 1e-6
"""Shorter reported steps count as this, so that rates stay finite."""
BISECTIONS: Final = 30
"""Enough to find the total rate to a billionth of the unpaced one."""


def plan_paces(
    step_seconds: Mapping[str, Mapping[str, float]], weights: Mapping[str, float], slowdown_max: float
) -> dict[str, Pace]:
    """Return the pace of each learner that must wait.

    Args:
        step_seconds: Site -> learner -> its step time without waits, for the learners that are training.
        weights: The positive weight of each of these sites.
        slowdown_max: Largest factor by which a step is lengthened.
    """
    if len(step_seconds) <= 1:
        return {}
    rates = {
        site: math.fsum(1 / max(STEP_SECONDS_MIN, seconds) for seconds in learners.values())
        for site, learners in step_seconds.items()
    }
    total_weight = math.fsum(weights[site] for site in rates)
    shares = {site: TOLERANCE * max(1 / len(rates), weights[site] / total_weight) for site in rates}
    allowed = _allowed_rates(rates, shares, slowdown_max)
    total = math.fsum(allowed.values())
    unpaced = [site for site in sorted(rates) if allowed[site] == rates[site]]
    furthest_behind = max(unpaced or rates, key=lambda site: weights[site] / total_weight - allowed[site] / total)
    return {
        learner: Pace(step_seconds=min(PACE_SECONDS_MAX, seconds * rates[site] / allowed[site]), site=furthest_behind)
        for site, learners in step_seconds.items()
        if allowed[site] < rates[site]
        for learner, seconds in learners.items()
    }


def _allowed_rates(rates: Mapping[str, float], shares: Mapping[str, float], slowdown_max: float) -> dict[str, float]:
    """Return the highest rates at which no site exceeds its share, unless it is slowed as far as allowed."""

    def at_total(total: float) -> dict[str, float]:
        return {site: min(rate, max(rate / slowdown_max, shares[site] * total)) for site, rate in rates.items()}

    low, high = 0.0, math.fsum(rates.values())
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        if math.fsum(at_total(middle).values()) >= middle:
            low = middle
        else:
            high = middle
    return at_total(high)
