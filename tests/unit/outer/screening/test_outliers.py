"""Tests for outlier detection with dishonest and heterogeneous learners."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.outer.rounds.weights import median_of_known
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
from isles.proto.ids import ContributionId
from isles.proto.messages import COUNT_MAX, BlobRef, Contribution, ScreeningStats

UNIX = 1e9
NOTHING = ScreeningStats()
STRICT = Limits(claim_factor=64.0, opposition_max=0.25, clips_max=2)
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


def after(rounds: Sequence[Sequence[Candidate]], limits: Limits = DEFAULT_LIMITS) -> ScreeningStats:
    """The conduct after these rounds, one second apart."""
    past = NOTHING
    for version, candidates in enumerate(rounds, start=1):
        unix = UNIX + version
        judgement = detect_outliers(candidates, past, limits, unix=unix)
        passed = [one for one in candidates if one.contribution.id not in judgement.faults]
        past = next_screening_stats(past, passed, judgement, version=version, unix=unix)
    return past


def honest(num: int = 7) -> list[Candidate]:
    return [candidate(f"h{number}") for number in range(num)]


def kinds(judgement: OutlierDecision) -> list[str]:
    return [fault.kind for fault in judgement.faults.values()]


# --------------------------------------------------------------------------------------------------- what is left alone


@given(st.lists(st.floats(1.0, 2.9), min_size=1, max_size=20), st.floats(1e-20, 1e20))
def test_learners_that_differ_as_honest_ones_do_are_left_alone(sizes: list[float], unit: float) -> None:
    candidates = [candidate(f"h{number}", size * unit) for number, size in enumerate(sizes)]
    judgement = detect_outliers(candidates, NOTHING, DEFAULT_LIMITS, unix=UNIX)
    assert not judgement.faults
    assert not judgement.clips


def test_learners_of_many_paces_are_judged_by_a_few_medians(monkeypatch: pytest.MonkeyPatch) -> None:
    """One median of thousands for each pace would take longer than a lease."""
    num_medians = 0

    def count(values: Iterable[float]) -> float:
        nonlocal num_medians
        num_medians += 1
        return median_of_known(values)

    monkeypatch.setattr("isles.outer.screening.outliers.median_of_known", count)
    candidates = [candidate(f"h{number}", 1 + number / 500, steps=number) for number in range(1, 500)]
    candidates.append(candidate("far", 1000.0, steps=1000))
    assert kinds(detect_outliers(candidates, NOTHING, DEFAULT_LIMITS, unix=UNIX)) == ["norm"]
    assert num_medians < 10


@given(st.lists(st.floats(1e-6, 1e6), min_size=1, max_size=12))
def test_one_learner_alone_is_judged_by_itself_and_never_rejected(norms: list[float]) -> None:
    past = NOTHING
    for version, norm in enumerate(norms, start=1):
        one = candidate("only", norm)
        judgement = detect_outliers([one], past, DEFAULT_LIMITS, unix=UNIX)
        assert not judgement.faults
        assert not judgement.clips, "of two votes, one is at most twice their median"
        past = next_screening_stats(past, [one], judgement, version=version, unix=UNIX)


@given(st.floats(1e-3, 1e3))
def test_a_change_that_all_make_together_is_followed_at_once(change: float) -> None:
    past = after([honest()])
    judgement = detect_outliers(
        [candidate(f"h{number}", change) for number in range(7)], past, DEFAULT_LIMITS, unix=UNIX + 2
    )
    assert not judgement.faults
    assert not judgement.clips


@given(st.integers(1, 10))
def test_few_steps_are_as_good_as_many(steps: int) -> None:
    past = after([honest()])
    one = candidate("h0", norm=math.sqrt(steps / 10), weight=10.0, steps=steps, tokens=10 * steps)
    judgement = detect_outliers([one], past, DEFAULT_LIMITS, unix=UNIX + 2)
    assert not judgement.faults
    assert not judgement.clips


@given(st.integers(10, 100_000))
def test_the_first_contribution_after_a_long_absence_is_not_rejected(steps: int) -> None:
    """Work whose norm grows with the root of its steps, handed in after all that time has passed."""
    past = after([honest()] * 3)
    one = candidate("late", math.sqrt(steps / 10), 1e9, steps=steps, tokens=10 * steps, seconds=steps / 10)
    judgement = detect_outliers([*honest(3), one], past, DEFAULT_LIMITS, unix=UNIX + 3 + steps / 10)
    assert not judgement.faults
    if steps <= 10 * GROWTH_MAX**2:
        assert not judgement.clips


@given(st.floats(1 / 30, 30))
def test_slow_and_fast_learners_are_believed(speed: float) -> None:
    fast = candidate("fast", tokens=max(1, round(100 * speed)), seconds=1.0)
    past = after([[*honest(), fast]] * 20)
    assert not detect_outliers([*honest(), fast], past, DEFAULT_LIMITS, unix=UNIX + 21).faults


@pytest.mark.parametrize("num_together", [1, 2, 3, 6])
def test_norms_that_change_for_all_are_followed_however_few_are_in_a_round(num_together: int) -> None:
    past, version = NOTHING, 0
    for size in [0.001, 1.0, 1.0, 1.0, 1.0, 1e-6, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0]:
        for first in range(0, 6, num_together):
            version += 1
            together = [candidate(f"h{first + number}", size) for number in range(num_together)]
            judgement = detect_outliers(together, past, DEFAULT_LIMITS, unix=UNIX + version)
            assert not judgement.faults
            past = next_screening_stats(past, together, judgement, version=version, unix=UNIX + version)
    assert {habit.norm for habit in past.habits} == {1.0}


@pytest.mark.parametrize("slowdown", [1e-4, 1e4])
def test_learners_that_all_become_slower_or_faster_are_believed(slowdown: float) -> None:
    past = after([honest()] * 1000)
    seconds = 1.0 * slowdown
    for version in range(1001, 1010):
        slow = [candidate(f"h{number}", seconds=seconds) for number in range(7)]
        judgement = detect_outliers(slow, past, DEFAULT_LIMITS, unix=past.seen_unix + seconds)
        assert not judgement.faults
        past = next_screening_stats(past, slow, judgement, version=version, unix=past.seen_unix + seconds)


def sites(deltas):
    return [replace(one, sketch=sketch(delta)) for one, delta in zip(honest(len(deltas)), deltas, strict=True)]


@pytest.mark.parametrize("seed", range(8))
def test_sites_whose_deltas_cancel_at_the_optimum_are_merged(seed):
    optima = np.random.default_rng(seed).standard_normal((4, 2000), np.float32)
    for own in (optima, optima[[0, 0, 0, 1]]):
        candidates = sites(own - own.mean(axis=0))
        assert not detect_outliers(candidates, NOTHING, DEFAULT_LIMITS, unix=UNIX).faults
        assert "direction" in kinds(detect_outliers(candidates, NOTHING, STRICT, unix=UNIX))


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
    past = NOTHING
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
    past = after([[*honest(3), candidate("odd", 5.0)]] * 2)
    odd = replace(candidate("odd", **fields), sketch=sketch(sign * delta))
    [rejection] = detect_outliers([*sites([delta] * 3), odd], past, STRICT, unix=UNIX + 3).rejections
    assert f"(outer.{setting})" in rejection.reason


def test_what_was_not_measured_is_not_judged() -> None:
    candidates = [candidate("a", None), candidate("b", 0.0), candidate("c", 5.0)]
    judgement = detect_outliers(candidates, NOTHING, DEFAULT_LIMITS, unix=UNIX)
    assert not judgement.faults
    assert not judgement.clips


# ------------------------------------------------------------------------------------------------- what is not believed


@given(st.floats(1e-300, 1e300), st.integers(0, COUNT_MAX), st.booleans())
def test_whatever_one_of_many_says_its_delta_is_merged_no_longer_than_the_limit(
    norm: float, steps: int, has_past: bool
) -> None:
    past = after([honest()] * 2) if has_past else NOTHING
    one = candidate("liar", norm, steps=steps)
    judgement = detect_outliers([*honest(), one], past, DEFAULT_LIMITS, unix=UNIX + 3)
    assert set(judgement.faults) | set(judgement.clips) <= {one.contribution.id}
    if not judgement.faults:
        assert norm * judgement.clips.get(one.contribution.id, 1.0) <= 1.001 * DEFAULT_LIMITS.clip_factor * GROWTH_MAX


@given(st.floats(0, 1e300))
def test_whatever_one_of_many_claims_it_counts_no_more_than_the_limit(weight: float) -> None:
    judgement = detect_outliers([*honest(), candidate("liar", weight=weight)], NOTHING, DEFAULT_LIMITS, unix=UNIX)
    assert judgement.weight_max == DEFAULT_LIMITS.weight_factor * 1000.0
    assert judgement.rate_factor == DEFAULT_LIMITS.weight_factor


@given(st.lists(st.integers(0, COUNT_MAX), min_size=1, max_size=30), st.floats(0.1, 1e6))
def test_the_tokens_that_one_learner_gets_merged_are_bounded_by_the_time_that_there_was(
    claims: list[int], seconds: float
) -> None:
    past = after([honest()])
    total = 0
    for version, tokens in enumerate(claims, start=2):
        one = candidate("liar", tokens=tokens, seconds=seconds)
        judgement = detect_outliers([one], past, DEFAULT_LIMITS, unix=UNIX + version)
        if not judgement.faults:
            total += tokens
            past = next_screening_stats(past, [one], judgement, version=version, unix=UNIX + version)
    assert total <= DEFAULT_LIMITS.claim_factor * 100.0 * (len(claims) + 1 + SLACK_SECONDS)


@pytest.mark.parametrize("num_honest", [2, 3, 7])
def test_a_hundredfold_delta_is_rejected_in_the_first_round_with_two_others(num_honest: int) -> None:
    judgement = detect_outliers([*honest(num_honest), candidate("loud", 100.0)], NOTHING, DEFAULT_LIMITS, unix=UNIX)
    [(name, fault)] = judgement.faults.items()
    assert (name.learner, fault.kind) == ("loud", "norm")
    assert "100 times the baseline for 10 steps; the limit is 30 times" in fault.text
    [rejection] = judgement.rejections
    assert (rejection.kind, rejection.reason) == ("norm", f"learner loud, fragment 0: {fault.text}")


def test_one_of_two_is_judged_by_the_past_of_both() -> None:
    past = after([honest(2)])
    assert not detect_outliers([*honest(1), candidate("h1", 100.0)], NOTHING, DEFAULT_LIMITS, unix=UNIX).faults
    judgement = detect_outliers([*honest(1), candidate("h1", 100.0)], past, DEFAULT_LIMITS, unix=UNIX)
    assert judgement.clips == {candidate("h1").contribution.id: pytest.approx(0.09)}


def test_who_contributes_often_has_no_more_votes_than_others() -> None:
    loud = [[candidate("loud", 2.5, weight=3000.0)] for _ in range(STATS_AGE_VERSIONS_MAX - 1)]
    past = after([honest(5), *loud])
    judgement = detect_outliers([candidate("loud", 10.0)], past, DEFAULT_LIMITS, unix=UNIX + 100)
    assert judgement.clips == {candidate("loud").contribution.id: pytest.approx(9.0 / 10.0)}


def test_what_went_too_far_enters_the_past_as_it_was_merged() -> None:
    past = after([[*honest(), candidate("loud", 10.0, weight=1e6)]])
    [habit] = [habit for habit in past.habits if habit.learner == "loud"]
    assert (habit.norm, habit.weight) == (pytest.approx(3.0), 4000.0)


def test_who_goes_too_far_again_and_again_is_rejected_in_the_end() -> None:
    far = candidate("far", norm=5.0)
    twice = after([[*honest(3), far]] * 2)
    [fault] = detect_outliers([*honest(3), far], twice, STRICT, unix=UNIX + 3).faults.values()
    assert fault.kind == "norm"
    assert "after 2 consecutive clips" in fault.text
    assert not detect_outliers([*honest(3), far], after([[*honest(3), far]]), STRICT, unix=UNIX + 2).faults
    without = Limits(clips_max=0)
    assert not detect_outliers([*honest(3), far], twice, without, unix=UNIX + 3).faults


def test_one_that_is_as_long_as_others_is_forgiven_what_was_clipped_before() -> None:
    far, usual = candidate("far", norm=5.0), candidate("far")
    past = after([[*honest(3), far], [*honest(3), far], [*honest(3), usual], [*honest(3), far]])
    assert not detect_outliers([*honest(3), far], past, STRICT, unix=UNIX + 5).faults


def test_a_rejection_does_not_forgive_it() -> None:
    far = candidate("far", norm=5.0)
    past = after([[*honest(3), far]] * 5, STRICT)
    assert detect_outliers([*honest(3), far], past, STRICT, unix=UNIX + 6).faults


def test_where_nobody_can_tell_the_odd_one_out_nobody_is_rejected_for_what_was_clipped() -> None:
    far = candidate("far", norm=20.0)
    past = after([honest(3), *([[honest(1)[0], far]] * 4)])
    assert not detect_outliers([honest(1)[0], far], past, STRICT, unix=UNIX + 6).faults
    assert all(habit.clips == 0 for habit in past.habits)


def test_buffers_are_clipped_and_not_rejected() -> None:
    judgement = detect_outliers(
        [*honest(), candidate("loud", 1000.0)], NOTHING, DEFAULT_LIMITS, unix=UNIX, is_buffers=True
    )
    assert not judgement.faults
    assert judgement.clips == {candidate("loud").contribution.id: pytest.approx(0.003)}


def test_what_grows_as_fast_as_when_a_short_run_begins_is_left_alone() -> None:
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
    past = NOTHING
    for version, contributions in enumerate(rounds, start=1):
        candidates = [candidate(name, norm, steps=steps, seconds=float(steps)) for name, norm, steps in contributions]
        judgement = detect_outliers(candidates, past, DEFAULT_LIMITS, unix=UNIX + 10 * version)
        assert not judgement.faults
        assert not judgement.clips
        past = next_screening_stats(past, candidates, judgement, version=version, unix=UNIX + 10 * version)


def test_without_limits_nothing_is_judged() -> None:
    loud = candidate("loud", 1e30, weight=1e30, tokens=COUNT_MAX, steps=1)
    assert detect_outliers([*honest(), loud], NOTHING, NO_LIMITS, unix=UNIX) == OutlierDecision()


# ------------------------------------------------------------------------------------------------------------- the past


@given(st.permutations(range(6)))
def test_the_order_in_which_contributions_came_decides_nothing(order: list[int]) -> None:
    candidates = [candidate(f"h{number}", 1.0 + number**3) for number in range(6)]
    straight = detect_outliers(candidates, NOTHING, DEFAULT_LIMITS, unix=UNIX)
    shuffled = [candidates[number] for number in order]
    assert detect_outliers(shuffled, NOTHING, DEFAULT_LIMITS, unix=UNIX) == straight
    assert next_screening_stats(NOTHING, shuffled, straight, version=1, unix=UNIX) == next_screening_stats(
        NOTHING, candidates, straight, version=1, unix=UNIX
    )


def test_the_past_has_a_bound() -> None:
    past = after([[candidate(f"l{number}")] for number in range(3 * LEARNER_STATS_MAX)])
    assert len(past.habits) == LEARNER_STATS_MAX
    assert min(habit.version for habit in past.habits) == 2 * LEARNER_STATS_MAX + 1


def test_a_learner_that_was_not_merged_for_long_has_no_vote() -> None:
    past = after([[candidate("gone")], *[[candidate("here")]] * STATS_AGE_VERSIONS_MAX])
    assert [habit.learner for habit in past.habits] == ["here"]


def test_a_clock_that_is_set_back_never_turns_time_back() -> None:
    past = next_screening_stats(NOTHING, honest(), OutlierDecision(), version=1, unix=UNIX)
    past = next_screening_stats(past, honest(), OutlierDecision(), version=2, unix=UNIX + 100)
    past = next_screening_stats(past, honest(), OutlierDecision(), version=3, unix=UNIX + 99)
    assert past.usual_tokens == pytest.approx(100 * 100.0)
    past = next_screening_stats(past, honest(), OutlierDecision(), version=4, unix=UNIX - 1e6)
    past = next_screening_stats(past, honest(), OutlierDecision(), version=5, unix=UNIX - 1e6 + 10)
    assert past.usual_tokens == pytest.approx((110 + INTERVAL_SECONDS_MAX) * 100.0)


def test_what_a_learner_has_had_merged_is_added_up() -> None:
    past = after([[candidate("a", tokens=10)], [candidate("b", tokens=1)], [candidate("a", tokens=5)]])
    assert {habit.learner: habit.tokens for habit in past.habits} == {"a": 15, "b": 1}
