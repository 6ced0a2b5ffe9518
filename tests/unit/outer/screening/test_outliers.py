"""Tests for outlier detection with dishonest and heterogeneous learners."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.outer.screening.outliers import (
    DEFAULT_LIMITS,
    GROWTH_MAX,
    INTERVAL_SECONDS_MAX,
    LEARNER_STATS_MAX,
    SLACK_SECONDS,
    STATS_AGE_VERSIONS_MAX,
    Candidate,
    Limits,
    OutlierDecision,
    detect_outliers,
    next_screening_stats,
)
from isles.outer.screening.sketch import sketch
from isles.outer.settings import OuterSettings
from isles.outer.weights import fraction, median_of_known
from isles.proto.messages import COUNT_MAX, BlobRef, Contribution, ScreeningStats
from isles.proto.run.ids import ContributionId
from isles.proto.run.record import RunRecord, SyncSettings

UNIX = 1e9
NO_HISTORY = ScreeningStats()
STRICT = Limits(max_token_rate_ratio=64.0, max_negative_cosine=0.25, max_consecutive_clips=2)
NO_LIMITS = Limits(0.0, 0.0, 0.0, 0.0, 1.0)


def candidate(learner: str, norm: float | None = 1.0, weight: float = 1000.0, **fields: Any) -> Candidate:
    values: dict[str, Any] = {
        "id": ContributionId(learner, 0, "ab" * 8, 1),
        "base_version": 0,
        "blob": BlobRef(digest="0" * 64, size_bytes=1),
        "codec": "int4",
        "tokens": 100,
        "steps": 10,
        "seconds": 1.0,
    }
    return Candidate(Contribution(**(values | fields)), weight, norm)


def stats_after(rounds: Sequence[Sequence[Candidate]], limits: Limits = DEFAULT_LIMITS) -> ScreeningStats:
    """Return the screening statistics after these rounds, one second apart."""
    past = NO_HISTORY
    for version, candidates in enumerate(rounds, start=1):
        unix = UNIX + version
        decision = detect_outliers(candidates, past, limits, unix=unix)
        passed = [one for one in candidates if one.contribution.id not in decision.faults]
        past = next_screening_stats(past, passed, decision, version=version, unix=unix)
    return past


def honest(num: int = 7) -> list[Candidate]:
    return [candidate(f"h{number}") for number in range(num)]


def kinds(decision: OutlierDecision) -> list[str]:
    return [fault.kind for fault in decision.faults.values()]


# ------------------------------------------------------------------------------------------------------ accepted deltas


@given(st.lists(st.floats(1.0, 2.9), min_size=1, max_size=20), st.floats(1e-20, 1e20))
def test_normal_variation_passes(sizes: list[float], unit: float) -> None:
    candidates = [candidate(f"h{number}", size * unit) for number, size in enumerate(sizes)]
    decision = detect_outliers(candidates, NO_HISTORY, DEFAULT_LIMITS, unix=UNIX)
    assert not decision.faults
    assert not decision.clips


def test_many_step_counts_need_few_medians(monkeypatch: pytest.MonkeyPatch) -> None:
    """One median per step count would take longer than a lease with thousands of learners."""
    num_medians = 0

    def count(values: Iterable[float]) -> float:
        nonlocal num_medians
        num_medians += 1
        return median_of_known(values)

    monkeypatch.setattr("isles.outer.screening.outliers.median_of_known", count)
    candidates = [candidate(f"h{number}", 1 + number / 500, steps=number) for number in range(1, 500)]
    candidates.append(candidate("far", 1000.0, steps=1000))
    assert kinds(detect_outliers(candidates, NO_HISTORY, DEFAULT_LIMITS, unix=UNIX)) == ["norm"]
    assert num_medians < 10


@pytest.mark.long
@given(st.lists(st.floats(1e-6, 1e6), min_size=1, max_size=12))
def test_a_lone_learner_is_never_rejected(norms: list[float]) -> None:
    past = NO_HISTORY
    for version, norm in enumerate(norms, start=1):
        one = candidate("only", norm)
        decision = detect_outliers([one], past, DEFAULT_LIMITS, unix=UNIX)
        assert not decision.faults
        assert not decision.clips, "of two votes, one is at most twice their median"
        past = next_screening_stats(past, [one], decision, version=version, unix=UNIX)


@given(st.floats(1e-3, 1e3))
def test_a_common_change_of_norm_is_accepted(change: float) -> None:
    past = stats_after([honest()])
    decision = detect_outliers(
        [candidate(f"h{number}", change) for number in range(7)], past, DEFAULT_LIMITS, unix=UNIX + 2
    )
    assert not decision.faults
    assert not decision.clips


@given(st.integers(1, 10))
def test_a_short_contribution_passes(steps: int) -> None:
    past = stats_after([honest()])
    one = candidate("h0", norm=math.sqrt(steps / 10), weight=10.0, steps=steps, tokens=10 * steps)
    decision = detect_outliers([one], past, DEFAULT_LIMITS, unix=UNIX + 2)
    assert not decision.faults
    assert not decision.clips


@given(st.integers(10, 100_000))
def test_the_first_contribution_after_a_long_absence_is_not_rejected(steps: int) -> None:
    """The norm grows with the square root of the steps, and the time for those steps has passed."""
    past = stats_after([honest()] * 3)
    one = candidate("late", math.sqrt(steps / 10), 1e9, steps=steps, tokens=10 * steps, seconds=steps / 10)
    decision = detect_outliers([*honest(3), one], past, DEFAULT_LIMITS, unix=UNIX + 3 + steps / 10)
    assert not decision.faults
    if steps <= 10 * GROWTH_MAX**2:
        assert not decision.clips


@pytest.mark.long
@given(st.floats(1 / 30, 30))
def test_slow_and_fast_learners_pass(speed: float) -> None:
    fast = candidate("fast", tokens=max(1, round(100 * speed)), seconds=1.0)
    past = stats_after([[*honest(), fast]] * 20)
    assert not detect_outliers([*honest(), fast], past, DEFAULT_LIMITS, unix=UNIX + 21).faults


@pytest.mark.parametrize("num_together", [1, 2, 3, 6])
def test_a_common_change_of_norm_is_accepted_in_small_rounds(num_together: int) -> None:
    past, version = NO_HISTORY, 0
    for size in [0.001, 1.0, 1.0, 1.0, 1.0, 1e-6, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0]:
        for first in range(0, 6, num_together):
            version += 1
            together = [candidate(f"h{first + number}", size) for number in range(num_together)]
            decision = detect_outliers(together, past, DEFAULT_LIMITS, unix=UNIX + version)
            assert not decision.faults
            past = next_screening_stats(past, together, decision, version=version, unix=UNIX + version)
    assert {stats.norm for stats in past.habits} == {1.0}


@pytest.mark.long
@pytest.mark.parametrize("slowdown", [1e-4, 1e4])
def test_a_common_change_of_speed_is_accepted(slowdown: float) -> None:
    past = stats_after([honest()] * 1000)
    seconds = 1.0 * slowdown
    for version in range(1001, 1010):
        slow = [candidate(f"h{number}", seconds=seconds) for number in range(7)]
        decision = detect_outliers(slow, past, DEFAULT_LIMITS, unix=past.seen_unix + seconds)
        assert not decision.faults
        past = next_screening_stats(past, slow, decision, version=version, unix=past.seen_unix + seconds)


def sites(deltas):
    return [replace(one, sketch=sketch(delta)) for one, delta in zip(honest(len(deltas)), deltas, strict=True)]


@pytest.mark.parametrize("seed", range(8))
def test_sites_whose_deltas_cancel_at_the_optimum_are_merged(seed):
    optima = np.random.default_rng(seed).standard_normal((4, 2000), np.float32)
    for own in (optima, optima[[0, 0, 0, 1]]):
        candidates = sites(own - own.mean(axis=0))
        assert not detect_outliers(candidates, NO_HISTORY, DEFAULT_LIMITS, unix=UNIX).faults
        assert "direction" in kinds(detect_outliers(candidates, NO_HISTORY, STRICT, unix=UNIX))


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"norm": 10.0}, id="other data"),
        pytest.param({"norm": 10.0, "tokens": 1}, id="small noisy batches"),
        pytest.param({"norm": 5.0, "tokens": 100_000}, id="large batches"),
        pytest.param({"norm": 1000.0, "tokens": 100_000, "steps": 10_000}, id="fast"),
        pytest.param({"norm": 0.1, "tokens": 10, "steps": 1, "seconds": 3600.0}, id="pauses"),
    ],
)
@pytest.mark.parametrize("num_unlike", [1, 4])
def test_unequal_learners_are_never_rejected(fields, num_unlike):
    candidates = [*honest(5 - num_unlike), *(candidate(f"u{number}", **fields) for number in range(num_unlike))]
    past = NO_HISTORY
    for version in range(1, 100):
        unix = UNIX + version * fields.get("seconds", 1.0)
        decision = detect_outliers(candidates, past, DEFAULT_LIMITS, unix=unix)
        assert not decision.faults
        past = next_screening_stats(past, candidates, decision, version=version, unix=unix)


@pytest.mark.parametrize(
    ("setting", "fields", "sign"),
    [
        ("reject_factor", {"norm": 100.0}, 1),
        ("max_consecutive_clips", {"norm": 5.0}, 1),
        ("max_token_rate_ratio", {"tokens": 10**6}, 1),
        ("max_negative_cosine", {}, -1),
    ],
)
def test_a_rejection_names_its_setting(setting, fields, sign):
    delta = np.ones(500, np.float32)
    past = stats_after([[*honest(3), candidate("odd", 5.0)]] * 2)
    odd = replace(candidate("odd", **fields), sketch=sketch(sign * delta))
    [rejection] = detect_outliers([*sites([delta] * 3), odd], past, STRICT, unix=UNIX + 3).rejections
    assert f"(outer.{setting})" in rejection.reason


def test_a_missing_norm_is_not_screened() -> None:
    candidates = [candidate("a", None), candidate("b", 0.0), candidate("c", 5.0)]
    decision = detect_outliers(candidates, NO_HISTORY, DEFAULT_LIMITS, unix=UNIX)
    assert not decision.faults
    assert not decision.clips


# ------------------------------------------------------------------------------------------------------------- outliers


@given(st.floats(1e-300, 1e300), st.integers(0, COUNT_MAX), st.booleans())
def test_the_merged_norm_of_one_learner_is_bounded(norm: float, steps: int, has_past: bool) -> None:
    past = stats_after([honest()] * 2) if has_past else NO_HISTORY
    one = candidate("outlier", norm, steps=steps)
    decision = detect_outliers([*honest(), one], past, DEFAULT_LIMITS, unix=UNIX + 3)
    assert set(decision.faults) | set(decision.clips) <= {one.contribution.id}
    if not decision.faults:
        assert norm * decision.clips.get(one.contribution.id, 1.0) <= 1.001 * DEFAULT_LIMITS.clip_factor * GROWTH_MAX


@given(st.floats(0, 1e300))
def test_the_weight_of_one_learner_is_bounded(weight: float) -> None:
    decision = detect_outliers([*honest(), candidate("outlier", weight=weight)], NO_HISTORY, DEFAULT_LIMITS, unix=UNIX)
    assert decision.weight_max == DEFAULT_LIMITS.weight_factor * 1000.0
    assert decision.rate_factor == DEFAULT_LIMITS.weight_factor


@pytest.mark.long
@given(st.lists(st.integers(0, COUNT_MAX), min_size=1, max_size=30), st.floats(0.1, 1e6))
def test_merged_tokens_are_bounded_by_elapsed_time(reported: list[int], seconds: float) -> None:
    past = stats_after([honest()])
    total = 0
    for version, tokens in enumerate(reported, start=2):
        one = candidate("outlier", tokens=tokens, seconds=seconds)
        decision = detect_outliers([one], past, DEFAULT_LIMITS, unix=UNIX + version)
        if not decision.faults:
            total += tokens
            past = next_screening_stats(past, [one], decision, version=version, unix=UNIX + version)
    assert total <= DEFAULT_LIMITS.max_token_rate_ratio * 100.0 * (len(reported) + 1 + SLACK_SECONDS)


@pytest.mark.parametrize("num_honest", [2, 3, 7])
def test_a_hundredfold_delta_is_rejected_in_the_first_round(num_honest: int) -> None:
    decision = detect_outliers([*honest(num_honest), candidate("loud", 100.0)], NO_HISTORY, DEFAULT_LIMITS, unix=UNIX)
    [(name, fault)] = decision.faults.items()
    assert (name.learner, fault.kind) == ("loud", "norm")
    assert "100 times the baseline for 10 steps; the limit is 30 times" in fault.text
    [rejection] = decision.rejections
    assert (rejection.kind, rejection.reason) == ("norm", f"worker loud, fragment 0: {fault.text}")


def test_two_learners_are_screened_by_their_history() -> None:
    past = stats_after([honest(2)])
    assert not detect_outliers([*honest(1), candidate("h1", 100.0)], NO_HISTORY, DEFAULT_LIMITS, unix=UNIX).faults
    decision = detect_outliers([*honest(1), candidate("h1", 100.0)], past, DEFAULT_LIMITS, unix=UNIX)
    assert decision.clips == {candidate("h1").contribution.id: pytest.approx(0.09)}


def test_a_frequent_contributor_has_one_vote() -> None:
    loud = [[candidate("loud", 2.5, weight=3000.0)] for _ in range(STATS_AGE_VERSIONS_MAX - 1)]
    past = stats_after([honest(5), *loud])
    decision = detect_outliers([candidate("loud", 10.0)], past, DEFAULT_LIMITS, unix=UNIX + 100)
    assert decision.clips == {candidate("loud").contribution.id: pytest.approx(9.0 / 10.0)}


def test_the_history_records_clipped_values() -> None:
    past = stats_after([[*honest(), candidate("loud", 10.0, weight=1e6)]])
    [stats] = [stats for stats in past.habits if stats.learner == "loud"]
    assert (stats.norm, stats.weight) == (pytest.approx(3.0), 4000.0)


def test_repeated_clips_lead_to_rejection() -> None:
    far = candidate("far", norm=5.0)
    twice = stats_after([[*honest(3), far]] * 2)
    [fault] = detect_outliers([*honest(3), far], twice, STRICT, unix=UNIX + 3).faults.values()
    assert fault.kind == "norm"
    assert "after 2 consecutive clips" in fault.text
    assert not detect_outliers([*honest(3), far], stats_after([[*honest(3), far]]), STRICT, unix=UNIX + 2).faults
    without = Limits(max_consecutive_clips=0)
    assert not detect_outliers([*honest(3), far], twice, without, unix=UNIX + 3).faults


def test_a_normal_delta_resets_the_clip_count() -> None:
    far, usual = candidate("far", norm=5.0), candidate("far")
    past = stats_after([[*honest(3), far], [*honest(3), far], [*honest(3), usual], [*honest(3), far]])
    assert not detect_outliers([*honest(3), far], past, STRICT, unix=UNIX + 5).faults


def test_a_rejection_keeps_the_clip_count() -> None:
    far = candidate("far", norm=5.0)
    past = stats_after([[*honest(3), far]] * 5, STRICT)
    assert detect_outliers([*honest(3), far], past, STRICT, unix=UNIX + 6).faults


def test_clips_do_not_count_with_too_few_peers() -> None:
    far = candidate("far", norm=20.0)
    past = stats_after([honest(3), *([[honest(1)[0], far]] * 4)])
    assert not detect_outliers([honest(1)[0], far], past, STRICT, unix=UNIX + 6).faults
    assert all(stats.clips == 0 for stats in past.habits)


def test_buffers_are_clipped_and_not_rejected() -> None:
    decision = detect_outliers(
        [*honest(), candidate("loud", 1000.0)], NO_HISTORY, DEFAULT_LIMITS, unix=UNIX, is_buffers=True
    )
    assert not decision.faults
    assert decision.clips == {candidate("loud").contribution.id: pytest.approx(0.003)}


def test_norm_growth_during_warmup_passes() -> None:
    """Norms and steps of the first versions of a run whose learning rate rises within two contributions."""
    rounds = [
        [("a", 0.31, 24)],
        [("b", 0.20, 14), ("c", 0.09, 6), ("d", 0.02, 1)],
        [("c", 1.78, 48)],
        [("d", 1.94, 45)],
        [("a", 1.56, 44), ("b", 1.70, 41)],
        [("a", 5.95, 48)],
        [("e", 3.42, 24), ("b", 5.88, 44), ("c", 6.11, 48), ("d", 6.02, 48)],
    ]
    past = NO_HISTORY
    for version, contributions in enumerate(rounds, start=1):
        candidates = [candidate(name, norm, steps=steps, seconds=float(steps)) for name, norm, steps in contributions]
        decision = detect_outliers(candidates, past, DEFAULT_LIMITS, unix=UNIX + 10 * version)
        assert not decision.faults
        assert not decision.clips
        past = next_screening_stats(past, candidates, decision, version=version, unix=UNIX + 10 * version)


def test_without_limits_everything_passes() -> None:
    loud = candidate("loud", 1e30, weight=1e30, tokens=COUNT_MAX, steps=1)
    assert detect_outliers([*honest(), loud], NO_HISTORY, NO_LIMITS, unix=UNIX) == OutlierDecision()


# -------------------------------------------------------------------------------------------------------------- history


@given(st.permutations(range(6)))
def test_arrival_order_does_not_matter(order: list[int]) -> None:
    candidates = [candidate(f"h{number}", 1.0 + number**3) for number in range(6)]
    straight = detect_outliers(candidates, NO_HISTORY, DEFAULT_LIMITS, unix=UNIX)
    shuffled = [candidates[number] for number in order]
    assert detect_outliers(shuffled, NO_HISTORY, DEFAULT_LIMITS, unix=UNIX) == straight
    assert next_screening_stats(NO_HISTORY, shuffled, straight, version=1, unix=UNIX) == next_screening_stats(
        NO_HISTORY, candidates, straight, version=1, unix=UNIX
    )


def test_the_history_is_bounded() -> None:
    past = stats_after([[candidate(f"l{number}")] for number in range(3 * LEARNER_STATS_MAX)])
    assert len(past.habits) == LEARNER_STATS_MAX
    assert min(stats.version for stats in past.habits) == 2 * LEARNER_STATS_MAX + 1


def test_a_long_absent_learner_has_no_vote() -> None:
    past = stats_after([[candidate("gone")], *[[candidate("here")]] * STATS_AGE_VERSIONS_MAX])
    assert [stats.learner for stats in past.habits] == ["here"]


def test_a_backward_clock_jump_is_ignored() -> None:
    past = next_screening_stats(NO_HISTORY, honest(), OutlierDecision(), version=1, unix=UNIX)
    past = next_screening_stats(past, honest(), OutlierDecision(), version=2, unix=UNIX + 100)
    past = next_screening_stats(past, honest(), OutlierDecision(), version=3, unix=UNIX + 99)
    assert past.usual_tokens == pytest.approx(100 * 100.0)
    past = next_screening_stats(past, honest(), OutlierDecision(), version=4, unix=UNIX - 1e6)
    past = next_screening_stats(past, honest(), OutlierDecision(), version=5, unix=UNIX - 1e6 + 10)
    assert past.usual_tokens == pytest.approx((110 + INTERVAL_SECONDS_MAX) * 100.0)


def test_merged_tokens_accumulate() -> None:
    past = stats_after([[candidate("a", tokens=10)], [candidate("b", tokens=1)], [candidate("a", tokens=5)]])
    assert {stats.learner: stats.tokens for stats in past.habits} == {"a": 15, "b": 1}


@pytest.mark.parametrize(
    ("run", "given", "is_credited"),
    [
        ({}, {}, True),
        ({}, {"weight_factor": 4}, False),
        ({"sync": SyncSettings(bounded_influence=True)}, {}, False),
    ],
)
def test_only_quick_steps_raise_the_default_caps(make_learner, run, given, is_credited):
    record = RunRecord.model_construct(**{"sync": SyncSettings()} | run)
    large = [candidate(name, 24.0, 25_000, steps=250, tokens=2500) for name in ("fast", "false-steps")]
    large.append(candidate("other-unit", weight=25_000))
    names = [one.contribution.id.learner for one in (*honest(), *large)]
    learners = [make_learner(name, step_seconds=1 if name in ("fast", "other-unit") else 25) for name in names]
    limits = OuterSettings(**given).limits_for(record)
    decision = detect_outliers([*honest(), *large], NO_HISTORY, limits, unix=UNIX, learners=learners)
    weights = [decision.capped(one.contribution.id, one.weight) for one in large]
    assert weights == [25_000 if is_credited else 4000, 4000, 4000]
    assert [decision.clips.get(one.contribution.id, 1) for one in large] == [1 if is_credited else 0.5, 0.5, 1]
    absent = [one.changed(tokens_per_second=100) for one in learners[:5]]
    part = fraction([large[0].contribution], absent, rate_factor=4, speeds=decision.speeds)
    assert part == pytest.approx(25 / 30 if is_credited else 4 / 9)
