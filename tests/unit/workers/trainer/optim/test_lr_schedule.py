"""The inner learning-rate schedule."""

import pytest

from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule


def test_the_rate_rises_to_its_peak_and_falls_to_its_floor() -> None:
    schedule = LearningRateSchedule(peak=2.0, warmup_fraction=0.1, floor_fraction=0.25, start_fraction=0.5)
    assert schedule.at(0.0) == 1.0
    assert schedule.at(0.05) == pytest.approx(1.5)
    assert schedule.at(0.1) == pytest.approx(2.0)
    assert schedule.at(0.55) == pytest.approx((2.0 + 0.5) / 2)
    assert schedule.at(1.0) == pytest.approx(0.5)


def test_the_first_rate_is_above_zero() -> None:
    assert LearningRateSchedule(peak=1e-3, warmup_fraction=0.5).at(0.0) > 0


def test_without_warm_up_the_peak_comes_first() -> None:
    assert LearningRateSchedule(peak=3.0, warmup_fraction=0.0).at(0.0) == 3.0


def test_after_the_warm_up_the_rate_never_rises() -> None:
    schedule = LearningRateSchedule(peak=1.0, warmup_fraction=0.05)
    rates = [schedule.at(0.05 + 0.95 * step / 200) for step in range(201)]
    assert rates == sorted(rates, reverse=True)


def test_progress_is_clamped() -> None:
    schedule = LearningRateSchedule(peak=1.0)
    assert schedule.at(-0.5) == schedule.at(0.0)
    assert schedule.at(1.5) == schedule.at(1.0)


@pytest.mark.parametrize(
    "fields",
    [
        {"peak": 0.0},
        {"peak": float("nan")},
        {"peak": float("inf")},
        {"peak": 1.0, "warmup_fraction": 1.0},
        {"peak": 1.0, "warmup_fraction": -0.1},
        {"peak": 1.0, "floor_fraction": 1.1},
        {"peak": 1.0, "start_fraction": 0.0},
    ],
)
def test_invalid_schedules_are_refused(fields: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=list(fields)[-1]):
        LearningRateSchedule(**fields)


@pytest.mark.parametrize(
    ("kind", "rates"),
    [("linear", [1.5, 2.0, 1.25, 0.875, 0.5]), ("constant", [1.5, 2, 2, 2, 2]), ("wsd", [1.5, 2.0, 2.0, 1.25, 0.5])],
)
def test_each_type_has_its_shape(kind, rates):
    schedule = LearningRateSchedule(2.0, 0.2, 0.25, 0.5, kind=kind, decay_fraction=0.4)
    assert [schedule.at(progress) for progress in (0.1, 0.2, 0.6, 0.8, 1.0)] == pytest.approx(rates)


@pytest.mark.parametrize("kind", ["constant", "wsd"])
def test_an_extended_run_has_had_the_rates_of_the_longer_run(kind):
    short = LearningRateSchedule(1.0, kind=kind)
    rates = [short.at(tokens / 1000) for tokens in range(801)]
    assert [short.extended(50).at(tokens / 50_000) for tokens in range(801)] == pytest.approx(rates)
    assert short.extended(50).at(1.0) == short.at(1.0)


def test_wsd_that_is_extended_in_its_decay_jumps_to_the_longer_schedule():
    schedule = LearningRateSchedule(1.0, floor_fraction=0.0, kind="wsd")
    assert schedule.at(900 / 1000) == pytest.approx(0.5)
    assert schedule.extended(2).at(900 / 2000) == 1.0
    assert schedule.extended(1.1).at(900 / 1100) == pytest.approx(200 / 220)


@pytest.mark.parametrize("kind", ["cosine", "linear"])
def test_other_types_stretch_with_the_budget(kind):
    assert LearningRateSchedule(1.0, kind=kind).extended(3) == LearningRateSchedule(1.0, kind=kind)


@pytest.mark.parametrize(
    "fields", [{"kind": "step"}, {"kind": "wsd", "decay_fraction": 0.0}, {"kind": "wsd", "decay_fraction": 0.96}]
)
def test_an_unknown_type_and_an_impossible_decay_are_refused(fields):
    with pytest.raises(ValueError, match=list(fields)[-1]):
        LearningRateSchedule(1.0, **fields)
