"""Outlier detection: clip or reject contributions by norm, direction and reported tokens. No I/O.

    baseline U   median over the samples of T_i min(max(1, n / n_i), G), or over this round's samples if larger
                 (n: steps of the contribution; n_i, T_i: steps and norm of sample i)
    clip         min(1, F U / norm) in rounds of three or more, otherwise min(1, 3 F U / norm)
    reject       in rounds of three or more: norm > R U, or norm > F U after N consecutive clips of this learner
                 (here U is computed without G, so that no delta is rejected for holding many steps)
    weight       at most W times the median weight of the samples
    direction    cosine to the sum of the round's other unit-norm deltas is at least -D
    tokens       a learner's reported total is at most C times the larger of the total possible at the median
                 throughput and the total reported by the median live learner

With `credits_speed`, a learner whose steps are S times as quick as the median's gets S for G and W, if that is more.
Its weight rises only as far as its steps explain, so tokens in another unit gain nothing.

N and D are off by default. An honest site with different data can have larger deltas in every round, and near an
optimum the deltas sum to zero, so each one opposes the sum of the others.

The samples are each learner's last merged contribution plus the contributions of this round. A participant thus has two
samples and any other learner one, however often it contributes. A round without history is its own baseline, and the
median follows when all norms change together, as they do early in a run. Rounds of fewer than three reject nothing by
norm, because the history may be outdated for all learners. The clipped deltas then correct the median over time.

Time comes from the broker's wall clock, which may jump by any amount unnoticed. The interval between two versions is
therefore capped at one day, and counts as a full day after a backward jump, when its true length is unknown. Token
totals in line with those of the other learners are accepted regardless of the clock.

This module is stateless. History is read from the head's merge record and decisions are written to the next one, so any
outer reaches the same decisions after a failover.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Final, NamedTuple

from isles.outer.screening.directions import find_opposed
from isles.outer.weights import median_of_known, paper_weight, tokens_of_paper_weight
from isles.proto.messages import (
    COUNT_MAX,
    Contribution,
    LearnerInfo,
    LearnerStats,
    Rejection,
    ScreeningStats,
    VersionInfo,
)
from isles.proto.run.ids import ContributionId, Version

GROWTH_MAX: Final = 4.0
"""G: cap on scaling the clip threshold by reported steps.

A fourfold norm takes four times as many aligned steps, or sixteen times as many uncorrelated ones.
"""

LEARNER_STATS_MAX: Final = 64
"""Number of most recently merged learners whose statistics a merge record keeps. More barely change the median."""

STATS_AGE_VERSIONS_MAX: Final = 64
"""Age in versions at which a learner's statistics expire, as they no longer describe the current model."""

SLACK_SECONDS: Final = 60.0
"""Allowance for work done before timing started, for example during run initialisation."""

INTERVAL_SECONDS_MAX: Final = 86400.0
"""Cap on the time counted between two versions.

It allows C days of work without an outer. It also keeps the token limit effective when a clock
that was years behind is corrected.
"""

PEERS_MIN: Final = 3
"""Minimum contributions in a round to identify an outlier."""

SMALL_ROUND_FACTOR: Final = 3.0
"""Multiplier on the clip threshold in smaller rounds. Norms can grow this much per version early in a short run."""

REASON_CHARACTERS_MAX: Final = 2000
"""Maximum length of a text field on the wire."""


@dataclass(frozen=True, slots=True)
class Limits:
    """Outlier thresholds. A factor of 0 disables its check."""

    clip_factor: float = 3.0
    """F: clip a delta above this multiple of the baseline norm."""
    reject_factor: float = 30.0
    """R: reject a delta above this multiple of the baseline norm."""
    weight_factor: float = 4.0
    """W: cap a learner's weight and throughput at this multiple of the median."""
    max_token_rate_ratio: float = 4096.0
    """C: reject reported token totals that imply more than this multiple of the median throughput. A GPU among
    CPUs can be a thousand times faster than the median.
    """
    max_negative_cosine: float = 1.0
    """D: reject a delta whose cosine to the others in its round is below -D. 1 disables the check."""
    max_consecutive_clips: int = 0
    """N: consecutive clips allowed per learner and fragment. The next oversized delta is rejected. 0 means no limit."""
    credits_speed: bool = False
    """Whether quicker steps raise a learner's G and W."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A contribution that passed metadata and payload screening, with its statistics."""

    contribution: Contribution
    weight: float
    """The weight before capping."""
    norm: float | None
    """L2 norm of the decoded delta, excluding counters. None means unmeasured and skips the norm check."""
    sketch: bytes = b""
    """Direction sketch. Empty skips the direction check."""

    @property
    def rate(self) -> float:
        """Self-reported tokens per second, or 0 if the duration is zero."""
        rate = self.contribution.tokens / self.contribution.seconds if self.contribution.seconds > 0 else 0.0
        return rate if math.isfinite(rate) else 0.0


DEFAULT_LIMITS: Final = Limits()


class RejectionReason(NamedTuple):
    kind: str
    """The rejection category, as in `Rejection.kind`."""
    text: str
    """The message without its learner and fragment prefix."""


EMPTY_STATS: Final = ScreeningStats()
"""Screening statistics before the first merge."""


def reason_of(contribution_id: ContributionId, fault: str) -> str:
    """Format a rejection message for the learner and the log."""
    return f"worker {contribution_id.learner}, fragment {contribution_id.fragment}: {fault}"[:REASON_CHARACTERS_MAX]


@dataclass(frozen=True, slots=True)
class OutlierDecision:
    """The outcome of outlier detection for one round. The default accepts all candidates unchanged."""

    faults: Mapping[ContributionId, RejectionReason] = field(default_factory=dict)
    """The reason for each rejected contribution."""
    clips: Mapping[ContributionId, float] = field(default_factory=dict)
    """The scale factor, below 1, for each clipped delta."""
    weight_max: float = math.inf
    """Cap on a contribution's weight."""
    rate_factor: float = math.inf
    """Cap on a learner's throughput in the step fraction, as a multiple of the median."""
    tokens_max: int = COUNT_MAX
    """Cap on the tokens of a contribution that count toward the budget."""
    fraction_max: float = 1.0
    """Cap on the step fraction."""
    conduct: ScreeningStats = EMPTY_STATS
    """Screening statistics for the next round, valid if all candidates are merged."""
    speeds: Mapping[str, float] = field(default_factory=dict)
    """Each learner's S, which can raise its `rate_factor`."""
    weights_allowed: Mapping[ContributionId, float] = field(default_factory=dict)
    """The weights that quick steps explain, even above `weight_max`."""

    def capped(self, name: ContributionId, weight: float) -> float:
        return min(weight, max(self.weight_max, self.weights_allowed.get(name, 0.0)))

    @property
    def rejections(self) -> tuple[Rejection, ...]:
        """The rejections to send to the broker, sorted by ID."""
        return tuple(
            Rejection(id=name, reason=reason_of(name, fault.text), kind=fault.kind)
            for name, fault in sorted(self.faults.items())
        )


def detect_outliers(
    candidates: Sequence[Candidate],
    past: ScreeningStats,
    limits: Limits,
    *,
    unix: float,
    usual_count: float = 0.0,
    learners: Sequence[LearnerInfo] = (),
    is_buffers: bool = False,
) -> OutlierDecision:
    """Decide which of a round's candidates, one per learner, to clip or reject.

    `past` holds the head's screening statistics and `unix` is the broker's time. `usual_count` is the median token
    total reported by live learners, or 0 if unknown.

    Buffers hold statistics that jump when the data changes, so they are clipped but never rejected by norm.
    """
    peers = [(one.norm, one.contribution.steps) for one in candidates if one.norm]
    has_peers = len(peers) >= PEERS_MIN
    samples = [*((stats.norm, stats.steps) for stats in past.habits), *peers]
    clip_factor = limits.clip_factor if has_peers else SMALL_ROUND_FACTOR * limits.clip_factor
    weight = median_of_known([*(stats.weight for stats in past.habits), *(one.weight for one in candidates)])
    rate = _baseline_rate(past, candidates)
    tokens_max = limits.max_token_rate_ratio * max(
        _baseline_tokens(past, rate, unix) + rate * SLACK_SECONDS, usual_count
    )
    habits = {stats.learner: stats for stats in past.habits}
    sampled = habits.keys() | {one.contribution.id.learner for one in candidates}
    speeds = _relative_speeds(learners, sampled) if limits.credits_speed else {}
    opposed = find_opposed({one.contribution.id: one.sketch for one in candidates}, limits.max_negative_cosine)

    @cache
    def baseline_norm(num_steps: int, growth_max: float = GROWTH_MAX) -> float:
        alone = _baseline_norm(peers, num_steps, growth_max) if has_peers else 0.0
        return max(alone, _baseline_norm(samples, num_steps, growth_max))

    # Most norms are within the single-step bound and need no baseline. Computing a median per step count for thousands
    # of learners would take minutes, and the outer would lose its leases.
    norm_min = min((factor for factor in (clip_factor, limits.reject_factor) if factor), default=0.0) * baseline_norm(1)
    faults: dict[ContributionId, RejectionReason] = {}
    clips: dict[ContributionId, float] = {}
    for one in candidates:
        name = one.contribution.id
        growth_max = max(GROWTH_MAX, speeds.get(name.learner, 1.0))
        baseline = baseline_norm(one.contribution.steps, growth_max) if one.norm and one.norm > norm_min else 0.0
        stats = habits.get(name.learner)
        fault = _check_reported_tokens(one, stats.tokens if stats else 0, tokens_max, limits)
        fault = fault or _check_direction(opposed.get(name), limits)
        if fault is None and baseline and has_peers and not is_buffers:
            uncapped = baseline_norm(one.contribution.steps, math.inf)
            fault = _check_norm(one, uncapped, stats.clips if stats else 0, limits)
        if fault is not None:
            faults[name] = fault
        elif one.norm and baseline and clip_factor and one.norm > clip_factor * baseline:
            clips[name] = clip_factor * baseline / one.norm
    return OutlierDecision(
        faults,
        clips,
        weight_max=limits.weight_factor * weight or math.inf,
        rate_factor=limits.weight_factor or math.inf,
        speeds=speeds,
        weights_allowed=_explained_weights(candidates, past, speeds, weight),
    )


def _relative_speeds(learners: Sequence[LearnerInfo], sampled: Collection[str]) -> dict[str, float]:
    """Return S from the step times in the heartbeats. A straggler mostly waits, so its steps count as endless."""
    seconds = {one.learner: math.inf if one.is_straggler else one.step_seconds for one in learners if one.step_seconds}
    typical = median_of_known(seconds.get(name, 0.0) for name in sampled)
    return {name: typical / own for name, own in seconds.items() if own < typical}


def _explained_weights(
    candidates: Sequence[Candidate], past: ScreeningStats, speeds: Mapping[str, float], median_weight: float
) -> dict[ContributionId, float]:
    per_step = [stats.weight / max(1, stats.steps) for stats in past.habits]
    typical = median_of_known([*per_step, *(one.weight / max(1, one.contribution.steps) for one in candidates)])
    quick = [one.contribution for one in candidates if one.contribution.id.learner in speeds]
    return {one.id: min(one.steps * typical, speeds[one.id.learner] * median_weight) for one in quick}


def _check_reported_tokens(
    one: Candidate, tokens_before: int, tokens_max: float, limits: Limits
) -> RejectionReason | None:
    """Check the learner's reported token total against `tokens_max`, where 0 means unknown."""
    tokens = tokens_before + one.contribution.tokens
    if not tokens_max or tokens <= tokens_max:
        return None
    text = (
        f"its {one.contribution.tokens} reported tokens bring the worker's total for this fragment to "
        f"{tokens}; the limit is {tokens_max:.4g}, at {limits.max_token_rate_ratio:g} times the median throughput "
        "(outer.max_token_rate_ratio)"
    )
    return RejectionReason("claim", text)


def _check_direction(cosine: float | None, limits: Limits) -> RejectionReason | None:
    """Build the reason for an opposed delta. `cosine` is None if the delta passed or was not compared."""
    if cosine is None:
        return None
    text = f"its delta opposes the others in the round, with a cosine of {cosine:.2f}; the limit is "
    return RejectionReason("direction", text + f"{-limits.max_negative_cosine:g} (outer.max_negative_cosine)")


def _check_norm(one: Candidate, baseline: float, num_clips: int, limits: Limits) -> RejectionReason | None:
    """Check a norm against `baseline` (0 if unknown), given the learner's number of consecutive clips."""
    if not one.norm or not baseline:
        return None
    times = one.norm / baseline
    if limits.reject_factor and times > limits.reject_factor:
        limit = f"the limit is {limits.reject_factor:g} times (outer.reject_factor)"
    elif (
        limits.clip_factor
        and limits.max_consecutive_clips
        and times > limits.clip_factor
        and num_clips >= limits.max_consecutive_clips
    ):
        limit = (
            f"the limit is {limits.clip_factor:g} times after {num_clips} consecutive clips "
            "(outer.max_consecutive_clips)"
        )
    else:
        return None
    text = f"its delta has norm {one.norm:.4g}, {times:.4g} times the baseline for {one.contribution.steps} steps"
    return RejectionReason("norm", f"{text}; {limit}")


def detect_round_outliers(
    candidates: Sequence[Candidate],
    head: VersionInfo,
    learners: Sequence[LearnerInfo],
    limits: Limits,
    *,
    is_buffers: bool = False,
    by_tokens: bool = False,
) -> OutlierDecision:
    """Run outlier detection for the round on `head`, using only data from a listing.

    With `by_tokens`, the candidates' weights are tokens. The stored statistics always hold the paper's weights, so
    that outers of different releases can follow each other.
    """
    past = head.recipe.conduct if head.recipe is not None else EMPTY_STATS
    if by_tokens:
        past = _convert_weights(past, tokens_of_paper_weight)
    if not past.seen_unix:
        past = past.changed(seen_unix=head.committed_unix)
    # Timestamps of departed learners may come from a clock that was ahead.
    present = [info for info in learners if info.is_live] or learners
    unix = max((info.last_seen_unix for info in present), default=past.seen_unix)
    usual_count = median_of_known(info.tokens for info in present)
    decision = detect_outliers(
        candidates, past, limits, unix=unix, usual_count=usual_count, learners=learners, is_buffers=is_buffers
    )
    if decision.faults:
        return decision
    stats = next_screening_stats(past, candidates, decision, version=head.version + 1, unix=unix)
    return replace(decision, conduct=_convert_weights(stats, paper_weight) if by_tokens else stats)


def _convert_weights(stats: ScreeningStats, convert: Callable[[float, int], float]) -> ScreeningStats:
    return stats.changed(habits=tuple(one.changed(weight=convert(one.weight, one.steps)) for one in stats.habits))


def next_screening_stats(
    past: ScreeningStats, merged: Sequence[Candidate], decision: OutlierDecision, *, version: Version, unix: float
) -> ScreeningStats:
    """Compute the screening statistics to store in the merge record of `version`.

    Norms and weights are recorded after clipping, so an outlier moves the median no more than it moved the model.
    Rounds too small to identify an outlier leave the consecutive clip counts unchanged.
    """
    has_peers = sum(bool(one.norm) for one in merged) >= PEERS_MIN
    before = {stats.learner: stats for stats in past.habits if stats.version > version - STATS_AGE_VERSIONS_MAX}
    for one in merged:
        name = one.contribution.id
        stats = before.get(name.learner)
        tokens, clips = (stats.tokens, stats.clips) if stats else (0, 0)
        if has_peers:
            clips = clips + 1 if name in decision.clips else 0
        before[name.learner] = LearnerStats(
            learner=name.learner,
            version=version,
            norm=(one.norm or 0.0) * decision.clips.get(name, 1.0),
            steps=one.contribution.steps,
            weight=decision.capped(name, one.weight),
            rate=one.rate,
            tokens=min(COUNT_MAX, tokens + one.contribution.tokens),
            clips=clips,
        )
    newest = sorted(before.values(), key=lambda stats: (-stats.version, stats.learner))[:LEARNER_STATS_MAX]
    habits = tuple(sorted(newest, key=lambda stats: stats.learner))
    usual_tokens = _baseline_tokens(past, _baseline_rate(past, merged), unix)
    return ScreeningStats(habits=habits, usual_tokens=usual_tokens, seen_unix=unix)


def _baseline_norm(samples: Iterable[tuple[float, int]], steps: int, growth_max: float) -> float:
    """Return the median of the samples' norms, each scaled to `steps` steps."""
    return median_of_known(norm * min(max(1.0, steps / max(1, others)), growth_max) for norm, others in samples)


def _baseline_rate(past: ScreeningStats, candidates: Sequence[Candidate]) -> float:
    return median_of_known([*(stats.rate for stats in past.habits), *(one.rate for one in candidates)])


def _baseline_tokens(past: ScreeningStats, rate: float, unix: float) -> float:
    """Return the tokens possible since version 0, using each interval's median throughput."""
    return min(float(COUNT_MAX), past.usual_tokens + rate * _interval_seconds(past.seen_unix, unix))


def _interval_seconds(earlier: float, later: float) -> float:
    """Estimate the time between two readings of a clock that may have jumped, or 0 if the first is unknown."""
    seconds = later - earlier if earlier else 0.0
    was_set_back = seconds < -SLACK_SECONDS  # smaller gaps arise from learners' different last-seen times
    return INTERVAL_SECONDS_MAX if was_set_back else min(max(0.0, seconds), INTERVAL_SECONDS_MAX)
