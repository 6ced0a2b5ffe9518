"""The shares of the steps that pacing leaves to the sites."""

import pytest

from isles.brokers.core.pacing import plan_paces


def paced_rates(sizes, speeds):
    seconds = {f"s{number}": {f"s{number}": 1 / speed} for number, speed in enumerate(speeds)}
    paces = plan_paces(seconds, dict(zip(seconds, sizes, strict=True)), 10)
    return [
        1 / paces[site].step_seconds if site in paces else speed for site, speed in zip(seconds, speeds, strict=True)
    ]


@pytest.mark.parametrize(("sizes", "share"), [((1, 3), 0.5), ((3, 1), 0.75), ((1, 3, 6, 7), 0.25)])
def test_a_fast_site_gets_the_larger_of_an_equal_and_a_proportional_share(sizes, share):
    others = [1] * (len(sizes) - 1)
    rates = paced_rates(sizes, [8, *others])
    assert rates[0] / sum(rates) == pytest.approx(1.05 * share)
    assert rates[1:] == others


@pytest.mark.parametrize(("sizes", "speeds"), [((1, 9), [1.05, 1]), ((1,), [5]), ((500, 500, 1), [1, 1, 0.001])])
def test_similar_speeds_and_a_tiny_slow_site_cost_nothing(sizes, speeds):
    assert paced_rates(sizes, speeds) == speeds


@pytest.mark.parametrize("speed", [1e-3, 1e-300])
def test_the_cost_of_an_extremely_slow_site_is_bounded(speed):
    assert paced_rates((1, 1, 1), (20, 10, speed)) == pytest.approx([2, 1.0774, speed], rel=1e-3)


def test_the_workers_of_a_site_share_its_steps():
    paces = plan_paces({"a": {"a-0": 1.0, "a-1": 0.5}, "b": {"b-0": 1.0}}, {"a": 1, "b": 1}, 10)
    assert sum(1 / pace.step_seconds for pace in paces.values()) == pytest.approx(0.525 / 0.475)
    assert paces["a-0"].step_seconds == pytest.approx(2 * paces["a-1"].step_seconds)
