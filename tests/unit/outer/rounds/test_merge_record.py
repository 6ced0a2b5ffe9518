"""Tests for building and validating merge records."""

from collections.abc import Callable
from typing import Any

import pytest

from isles.outer.rounds.merge_record import make_merge_record, merge_record_error
from isles.proto.messages import Averages, Contribution, LearnerInfo, MergeRecord
from isles.proto.run.record import SyncSettings

SYNC = SyncSettings(merge_rule="mean")
TIMES: dict[str, Any] = {
    "head_version": 0,
    "learning_rate": None,
    "averages": Averages(step_seconds=0.1),
    "grace_seconds": 0.2,
    "waited_seconds": 0.3,
}


@pytest.fixture
def record(make_contribution: Callable[..., Contribution], make_learner: Callable[..., LearnerInfo]) -> MergeRecord:
    merged = [make_contribution("b", 9), make_contribution("a", 10)]
    return make_merge_record(merged, [make_learner(name) for name in "abcd"], SYNC, **TIMES)


def test_a_merge_record_lists_its_inputs_in_id_order(record: MergeRecord) -> None:
    assert [merge_input.id.learner for merge_input in record.ingredients] == ["a", "b"]
    assert [merge_input.weight for merge_input in record.ingredients] == [100_000.0, 100_000.0]
    assert [merge_input.clip for merge_input in record.ingredients] == [1.0, 1.0]


def test_a_merge_record_has_fraction_rule_settings_and_times(record: MergeRecord) -> None:
    assert record.fraction == 0.5
    assert record.merge_rule == "mean"
    assert record.settings_digest == SYNC.digest
    assert (record.averages, record.grace_seconds, record.waited_seconds) == (TIMES["averages"], 0.2, 0.3)


def test_without_fractional_steps_every_round_takes_a_full_one(
    make_contribution: Callable[..., Contribution], make_learner: Callable[..., LearnerInfo]
) -> None:
    sync = SyncSettings(merge_rule="mean", has_fractional_steps=False)
    record = make_merge_record([make_contribution("a")], [make_learner("a"), make_learner("b")], sync, **TIMES)
    assert record.fraction == 1.0


@pytest.fixture
def two(
    make_contribution: Callable[..., Contribution], make_learner: Callable[..., LearnerInfo]
) -> Callable[..., MergeRecord]:
    """Return a function that builds the record of one fresh and one stale contribution among four learners."""

    def make(sync: SyncSettings, **fields: Any) -> MergeRecord:
        fresh, old = make_contribution("a", base_version=8), make_contribution("b", base_version=5)
        return make_merge_record(
            [old, fresh], [make_learner(name) for name in "abcd"], sync, **{**TIMES, "head_version": 8, **fields}
        )

    return make


def test_a_stale_base_is_discounted_by_the_exponent(two: Callable[..., MergeRecord]) -> None:
    record = two(SyncSettings(merge_rule="mean", staleness_exponent=0.5))
    assert [merge_input.weight for merge_input in record.ingredients] == [100_000.0, 50_000.0]
    assert record.fraction == pytest.approx(0.5 * 0.75)


def test_a_discount_does_not_affect_other_contributions(two: Callable[..., MergeRecord]) -> None:
    plain, discounted = two(SYNC), two(SyncSettings(merge_rule="mean", staleness_exponent=1.0))

    def effects(record: MergeRecord) -> list[float]:
        total = sum(merge_input.weight for merge_input in record.ingredients)
        return [record.fraction * merge_input.weight / total for merge_input in record.ingredients]

    assert effects(discounted) == pytest.approx([effects(plain)[0], effects(plain)[1] / 4])


def test_without_an_exponent_the_base_does_not_matter(two: Callable[..., MergeRecord]) -> None:
    record = two(SYNC)
    assert [merge_input.weight for merge_input in record.ingredients] == [100_000.0, 100_000.0]
    assert record.fraction == 0.5


@pytest.mark.parametrize(("versions", "share"), [(0, 1), (4, 1), (5, 4 / 5), (40, 4 / 40)])
@pytest.mark.parametrize("fields", [{"base_version": 0}, {"base_version": 4, "since_version": 0}])
def test_very_stale_work_gets_a_smaller_fraction(
    fields: dict[str, int],
    make_contribution: Callable[..., Contribution],
    make_learner: Callable[..., LearnerInfo],
    versions: int,
    share: float,
) -> None:
    late = make_contribution("a", **fields)
    learners = [make_learner("a"), make_learner("b")]
    record = make_merge_record([late], learners, SYNC, **{**TIMES, "head_version": versions})
    assert record.fraction == pytest.approx(share / 2)


def test_stale_work_is_not_reduced_without_fractional_steps(
    make_contribution: Callable[..., Contribution], make_learner: Callable[..., LearnerInfo]
) -> None:
    sync = SyncSettings(merge_rule="mean", has_fractional_steps=False)
    rows = [make_contribution("a", base_version=0), make_contribution("b", base_version=20)]
    record = make_merge_record(rows, [make_learner("a"), make_learner("b")], sync, **{**TIMES, "head_version": 20})
    assert [merge_input.weight for merge_input in record.ingredients] == [100_000.0, 100_000.0]


def test_a_merge_record_has_the_learning_rate(two: Callable[..., MergeRecord]) -> None:
    assert two(SYNC, learning_rate=0.25).learning_rate == 0.25
    assert two(SYNC).learning_rate is None


def test_buffers_always_take_fractional_steps(
    two: Callable[..., MergeRecord],
) -> None:
    for sync in (SYNC, SyncSettings(merge_rule="mean", has_fractional_steps=False)):
        record = two(sync, is_buffers=True)
        left = 0.75**3  # the stale delta's weight after three versions
        assert [merge_input.weight for merge_input in record.ingredients] == [100_000.0, 100_000.0 * left]
        assert record.fraction == pytest.approx(0.5 * (1 + left) / 2)


def test_very_stale_buffers_give_a_valid_record(
    make_contribution: Callable[..., Contribution], make_learner: Callable[..., LearnerInfo]
) -> None:
    times = {**TIMES, "head_version": 1_000_000}
    record = make_merge_record([make_contribution("a")], [make_learner("a")], SYNC, **times, is_buffers=True)
    assert merge_record_error(record, SYNC) is None


def test_unmeasured_learners_count_for_buffers(
    make_contribution: Callable[..., Contribution], make_learner: Callable[..., LearnerInfo]
) -> None:
    idle = make_learner("b", tokens_per_second=0.0)
    gone = make_learner("c", is_live=False)
    merged, learners = [make_contribution("a")], [make_learner("a"), idle, gone]
    assert make_merge_record(merged, learners, SYNC, **TIMES).fraction == 1.0
    assert make_merge_record(merged, learners, SYNC, **TIMES, is_buffers=True).fraction == 0.5


def test_different_settings_have_different_digests() -> None:
    assert SYNC.digest == SyncSettings(merge_rule="mean").digest
    assert SYNC.digest != SyncSettings(merge_rule="mean", outer_learning_rate=0.71).digest


def test_a_valid_record_has_no_error(record: MergeRecord) -> None:
    assert merge_record_error(record, SYNC) is None


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"ingredients": ()}, "no inputs"),
        ({"merge_rule": "median"}, "median"),
        ({"settings_digest": "0" * 64}, "other settings"),
        ({"fraction": 0.0}, "step fraction is 0"),
    ],
)
def test_an_invalid_record_is_explained(changes: dict[str, Any], word: str, record: MergeRecord) -> None:
    fault = merge_record_error(record.model_copy(update=changes), SYNC)
    assert fault is not None
    assert word in fault


def test_unordered_inputs_are_an_error(record: MergeRecord) -> None:
    backwards = record.model_copy(update={"ingredients": record.ingredients[::-1]})
    assert "order" in str(merge_record_error(backwards, SYNC))


@pytest.mark.parametrize(
    ("options", "scale_max", "parts"),
    [
        ({"is_buffers": True}, 20, [1 / 3, 1 / 3, 1 / 3]),
        ({}, 20, [0.5, 0.5, 0.5]),
        ({}, 2.8, [0.5, 0.5, 0.4]),
        ({}, 1, [0.5, 0.5, 1 / 3]),
    ],
    ids=["buffers", "low rate", "near the limit", "high rate"],
)
def test_a_straggler_adds_to_the_step_as_far_as_the_rate_allows(
    make_contribution, make_learner, options, scale_max, parts
):
    merged = [make_contribution(name, tokens=steps, steps=steps) for name, steps in {"a": 10, "b": 10, "c": 10}.items()]
    fields = {"steps": 10, "tokens_per_second": 100.0, "scale_max": scale_max}
    learners = [make_learner(name).changed(is_straggler=name in "cd", **fields) for name in "abcd"]
    record = make_merge_record(merged, learners, SYNC, **TIMES, **options)
    total = sum(one.weight for one in record.ingredients)
    assert [record.fraction * one.factor * one.weight / total for one in record.ingredients] == pytest.approx(parts)


def test_a_little_work_of_a_straggler_counts_in_full_at_any_rate(make_contribution, make_learner):
    merged = [make_contribution(name, tokens=steps, steps=steps) for name, steps in {"a": 9, "b": 1}.items()]
    learners = [make_learner(name, steps=10, scale_max=1, is_straggler=name == "b") for name in "ab"]
    record = make_merge_record(merged, learners, SYNC, **TIMES)
    assert [one.factor * one.weight / 10 for one in record.ingredients] == pytest.approx([1, 1])


def test_a_straggler_with_an_impossible_speed_adds_nothing(make_contribution, make_learner):
    merged = [make_contribution("a"), make_contribution("b", seconds=1e-158)]
    learners = [make_learner(name, steps=10, tokens_per_second=100, is_straggler=name == "b") for name in "ab"]
    _, straggler = make_merge_record(merged, learners, SYNC, **TIMES).ingredients
    assert straggler.factor * straggler.weight == pytest.approx(0)
