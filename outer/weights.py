"""Contribution weights and the fraction of a full outer step that a round takes. No I/O.

Token counts are self-reported, so they are capped using the learner's measured throughput.
"""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from isles.proto.messages import Contribution, LearnerInfo

RATE_MARGIN: Final = 4.0
"""Cap on reported tokens, as a multiple of what the measured throughput implies.

The measurement is a moving average over about ten seconds and lags after a start or pause.
"""

FRACTION_MIN: Final = 2.0**-100
"""A negligible but non-zero step fraction. A version with a fraction of zero cannot be recomputed."""


def credited_tokens(contribution: Contribution, learner: LearnerInfo | None) -> float:
    """Return a contribution's tokens, capped using its duration and the learner's measured throughput.

    A zero rate or duration means unmeasured and disables the cap. The measured rate decays while a learner is idle, for
    example while its last contribution waits for an outer, so its in-step rate is used if that is higher.
    """
    if learner is None or learner.tokens_per_second == 0 or contribution.seconds == 0:
        return float(contribution.tokens)
    seconds_in_steps = learner.steps * learner.step_seconds
    rate_in_steps = learner.tokens / seconds_in_steps if seconds_in_steps else 0.0
    rate = max(learner.tokens_per_second, rate_in_steps)
    return min(float(contribution.tokens), RATE_MARGIN * rate * contribution.seconds)


def token_weight(contribution: Contribution, learner: LearnerInfo | None, by_tokens: bool = False) -> float:
    """Return the paper's weight or, with `by_tokens`, the tokens. Both are 0 for zero steps."""
    tokens = credited_tokens(contribution, learner) if contribution.steps else 0.0
    return tokens if by_tokens else paper_weight(tokens, contribution.steps)


def paper_weight(tokens: float, steps: int) -> float:
    """Return the Decoupled DiLoCo weight tokens * (tokens / steps) (arXiv 2604.21428).

    At equal throughput, it gives most weight to the largest batch, whose few steps make the shortest delta.
    """
    return tokens * (tokens / steps) if steps else 0.0


def tokens_of_paper_weight(weight: float, steps: int) -> float:
    """Invert `paper_weight`."""
    return math.sqrt(weight * steps)


def staleness_discount(versions_behind: int, exponent: float) -> float:
    """Return FedAsync's polynomial discount (1 + s)^-a in (0, 1] (arXiv 1903.03934).

    s is the head version minus the base version. An exponent of 0 disables the discount.
    """
    return float((1.0 + max(0, versions_behind)) ** -exponent)


def age_discount(versions_behind: int, num_learners: int) -> float:
    """Return the discount min(1, 2 n / s) for a contribution whose oldest work is s versions old.

    With n alternating learners, s = n, so a learner at half speed is not discounted. A much older contribution comes
    from a frozen or disconnected learner. The others have since made much of the same progress, which a full step would
    apply twice.
    """
    return 2 * num_learners / max(2 * num_learners, versions_behind)


def remaining_fraction(versions_behind: int, num_learners: int) -> float:
    """Return (1 - 1/n)^s, the fraction of a buffer delta that still applies s versions after its base.

    All learners measure similar statistics, and each version has already covered at least 1/n of the distance.
    """
    return max(FRACTION_MIN, max(0.5, 1 - 1 / num_learners) ** max(0, versions_behind))


def mean_discount(weights: Sequence[float], discounts: Sequence[float]) -> float:
    """Return the weighted mean discount, sum of w_m s_m / sum of w_m, in (0, 1], or 1 if all weights are zero.

    Weights are normalised, so discounting one only shifts influence to the others and leaves the step size unchanged.
    Also scaling the step by this mean reduces each contribution's effect by exactly its discount, even in a round with
    one contribution.
    """
    if not any(weights):
        return 1.0
    parts = normalise_weights(weights)
    return math.fsum(part * discount for part, discount in zip(parts, discounts, strict=True)) / math.fsum(parts)


def normalise_weights(weights: Sequence[float]) -> tuple[float, ...]:
    """Normalise weights to sum to 1, up to rounding. All-zero weights become uniform."""
    largest = max(weights, default=0.0)
    if largest == 0:
        return (1.0 / len(weights),) * len(weights) if weights else ()
    relative = [weight / largest for weight in weights]
    total = math.fsum(relative)
    return tuple(weight / total for weight in relative)


def fraction(
    merged: Sequence[Contribution],
    learners: Sequence[LearnerInfo],
    *,
    rate_factor: float = math.inf,
    speeds: Mapping[str, float] | None = None,
) -> float:
    """Return the step fraction f in (0, 1]: the merged learners' throughput over that of all live or merged ones.

    A merged learner's rate is tokens / seconds of its contribution. Other learners use the broker's measurement, or the
    average if they have trained but only just rejoined. A full round has f = 1, and a round with one of M equal
    learners has f = 1/M. If no rate is known, learners are counted instead. `merged` must not be empty.

    Rates are capped at `rate_factor` times the median. Otherwise a live learner that reports a huge rate would reduce
    the step of every round without it to almost zero. A learner's entry in `speeds` can raise its factor.
    """
    known = by_name(learners)
    merged_rates = {c.id.learner: token_rate(c, known.get(c.id.learner)) for c in merged}
    others = [info for info in learners if info.is_live and info.learner not in merged_rates]
    if not others:
        return 1.0
    average = _average([*merged_rates.values(), *(info.tokens_per_second for info in others)])
    other_rates = {info.learner: info.tokens_per_second or (average if info.tokens else 0.0) for info in others}
    typical = median_of_known([*merged_rates.values(), *other_rates.values()])
    for rates in (merged_rates, other_rates) if typical else ():
        for name, rate in rates.items():
            rates[name] = min(rate, typical * max(rate_factor, (speeds or {}).get(name, 0.0)))
    fastest = max(*merged_rates.values(), *other_rates.values())
    if fastest == 0 or max(merged_rates.values()) == 0:
        return len(merged_rates) / (len(merged_rates) + len(other_rates))
    # Rates relative to the fastest: equal learners then count exactly one each, and no sum overflows.
    part = math.fsum(rate / fastest for rate in merged_rates.values())
    rest = math.fsum(rate / fastest for rate in other_rates.values())
    return min(1.0, part / (part + rest)) or _fraction_by_count(len(merged_rates), len(other_rates))


def num_live_or_merged(merged: Sequence[Contribution], learners: Sequence[LearnerInfo]) -> int:
    """Count the learners that are live or merged, regardless of speed."""
    return len({contribution.id.learner for contribution in merged} | {one.learner for one in learners if one.is_live})


def token_rate(contribution: Contribution, learner: LearnerInfo | None) -> float:
    """Return a contribution's tokens per second, or the measured rate if its duration is zero."""
    if contribution.seconds > 0:
        rate = credited_tokens(contribution, learner) / contribution.seconds
        if math.isfinite(rate):
            return rate
    return learner.tokens_per_second if learner is not None else 0.0


def _average(rates: Sequence[float]) -> float:
    """Return the mean of the known (positive) rates without overflowing."""
    positive = [rate for rate in rates if rate > 0]
    return math.fsum(rate / len(positive) for rate in positive)


def median_of_known(values: Iterable[float]) -> float:
    """Return the median of the positive values, or 0 if there are none. A value of 0 means unknown."""
    known = [value for value in values if value > 0]
    return float(statistics.median(known)) if known else 0.0


def _fraction_by_count(num_merged: int, num_others: int) -> float:
    return num_merged / (num_merged + num_others)


def by_name(learners: Sequence[LearnerInfo]) -> Mapping[str, LearnerInfo]:
    return {info.learner: info for info in learners}
