"""The loss curve samples a whole run evenly in bounded memory."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from isles.ops.monitor.loss_curve import POINTS_MAX, LossCurve, Metric
from isles.proto.messages import ReportInfo


def report(seq: int, value: float, *versions: int, name: str = "validation_loss") -> ReportInfo:
    return ReportInfo(
        seq=seq, name=name, value=value, versions=dict(enumerate(versions)), tokens=100.0 * seq, reporter="e", unix=1.0
    )


def test_the_first_loss_is_that_of_version_0_only() -> None:
    reports = [report(3, 2.0, 4, 4), report(2, 3.0, 1, 0), report(1, 5.5, 0, 0)]
    assert LossCurve.of(reports).first == 5.5
    assert LossCurve.of(reports[:2]).first is None


def test_the_last_loss_is_that_of_the_newest_versions_even_if_reported_earlier() -> None:
    assert LossCurve.of([report(1, 5.5, 0, 0), report(2, 2.0, 9, 9), report(3, 3.0, 4, 4)]).last == 2.0
    assert LossCurve.of([report(1, 2.0, 9, 9), report(2, 2.5, 9, 9)]).last == 2.5
    assert LossCurve().last is None


def test_other_metrics_are_not_losses() -> None:
    curve = LossCurve.of([report(1, 0.5, 1, name="accuracy")])
    assert (curve.last, curve.points) == (None, [])


def test_a_scripts_metrics_keep_their_names_and_their_first_and_last_values() -> None:
    validations = [{"loss": 3.0, "accuracy": 10.0, "num_examples": 9}, {"loss": None, "accuracy": 85.0, "gain": None}]
    reports = [
        report(seq, metrics["loss"] or 0.0, seq, name="site_validation").changed(metrics=metrics)
        for seq, metrics in enumerate(validations)
    ]
    curve = LossCurve.of([*reports, reports[0].changed(seq=2, site="north")])
    assert (curve.first, curve.last, len(curve.points), curve.num_examples, curve.accuracy) == (3.0, 3.0, 1, 9, None)
    assert curve.metrics == {"accuracy": Metric(10.0, 85.0, 100.0), "gain": Metric(None, None, 100.0)}


@pytest.mark.long
@given(st.integers(0, 5 * POINTS_MAX))
def test_few_losses_are_all_kept_and_many_evenly_with_both_ends(num_losses: int) -> None:
    curve = LossCurve()
    for number in range(num_losses):
        curve.take([report(number + 1, float(number), number)])
    values = [int(point.value) for point in curve.points]
    if num_losses < POINTS_MAX:
        assert values == list(range(num_losses))
        return
    assert POINTS_MAX / 2 <= len(values) <= POINTS_MAX
    assert (values[0], values[-1]) == (0, num_losses - 1)
    gaps = {after - before for before, after in pairwise(values[:-1])}
    assert len(gaps) == 1, "evenly"


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 7, 100_000])
def test_curve_is_independent_of_batching(size: int) -> None:
    reports = [report(number + 1, 5.0 - number / 1e4, number) for number in range(20_000)]
    curve = LossCurve()
    for begin in range(0, len(reports), size):
        curve.take(reports[begin : begin + size])
    assert curve.points == LossCurve.of(reports).points
    assert curve.last == reports[-1].value
