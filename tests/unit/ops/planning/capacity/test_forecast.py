"""The automatic choices and the times that `isles plan` predicts."""

import json
from pathlib import Path
from statistics import fmean

import pytest

from isles.ops.planning.capacity.forecast import duration, forecast, site_costs
from isles.ops.planning.capacity.model import join_seconds, merge_seconds, restart_seconds, site_gbit
from isles.ops.planning.capacity.report import render
from isles.ops.planning.capacity.settings import PlanSettings, Rates

RATES = {"contribution": 1, "version": 40, "learner": 8, "load": 4, "blocking": 0, "commit": 0, "submit": 0}


def plan(**given):
    return PlanSettings(**{"parameters": 10**9, "sites": 8, "rates": RATES, "cores_per_outer": 1} | given)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, (60, "outer", "step0.5")),
        ({"num_fragments": 200}, (60, "outer", "step0.5")),
        ({"outers": 2}, (30, "outer", "step0.5")),
        ({"outers": 8, "largest_fragment": 5 * 10**8}, (30, "outer", "step0.9")),
        ({"up_gbit": 0.011}, (159, "link", "step1.5")),
        ({"parameters": 10**6}, (5, "schedule", "step0.5")),
        ({"days": 100 / 86_400}, (10, "budget", "step1.5")),
    ],
)
def test_the_forecast_names_the_limit_that_decides(given, expected):
    found = forecast(plan(**given), 0.0)
    assert (found.interval_steps, found.interval_limit, found.codec) == expected


@pytest.mark.parametrize("progress", [0.0, 0.5, 1.0])
def test_one_outer_and_the_links_carry_the_sizing_example(progress):
    model = {"parameters": 12_247_782_400, "largest_fragment": 671_088_640, "num_fragments": 154}
    limits = forecast(PlanSettings(**model, sites=4, step_seconds=8, cores_per_outer=32), progress).limits
    assert max(limits["outer"], limits["link"]) <= 48


def lasting(steps, **given):
    """A version of every fragment takes 48 s with whitening and 16 s without, and a step takes 1 s."""
    return duration(plan(days=steps / 86_400, rates=RATES | {"unwhitened_version": 8}, **given))


def test_a_short_run_is_not_whitened_and_waits_for_ten_rounds():
    found = lasting(100)
    assert (found.is_whitened, found.round_seconds, found.rounds) == (False, 16, 10)
    assert (found.waiting_seconds, found.seconds, found.alone_seconds) == (10 * 6 + 16, 176, 800)


@pytest.mark.parametrize(("rate", "is_whitened", "rounds"), [(1e-2, True, 10), (1e-4, False, 20)])
def test_sites_that_would_mostly_wait_take_their_steps_between_the_rounds(rate, is_whitened, rounds):
    found = lasting(20, sites=2, parameters=5 * 10**8, learning_rate=rate, rate_limit=1e-2)
    assert (found.is_whitened, found.rounds, found.alone_seconds) == (is_whitened, rounds, 40)
    assert found.round_seconds == pytest.approx(21 if is_whitened else 5, abs=1)
    assert found.seconds == 20 + rounds * found.round_seconds == pytest.approx(20 * found.break_even)


def test_a_run_with_a_fixed_interval_waits_only_for_its_last_version():
    found = lasting(100, interval_steps=25, features=())
    assert (found.mode, found.rounds, found.waiting_seconds) == ("free", 4, 16)


@pytest.mark.parametrize(("blocking", "sets_interval"), [(5, True), (0.1, False)])
def test_the_plan_gives_the_interval_without_the_assumed_pause_if_that_sets_it(blocking, sets_interval):
    lines = [str(part) for part in render(plan(rates=RATES | {"blocking": blocking})) if "that pause" in str(part)]
    assert lines == ["Without that pause, H is 60 at the start, 60 halfway, 60 at the end."] * sets_interval


def test_a_long_run_is_whitened_and_waits_only_for_its_last_version():
    found = lasting(9600)
    assert (found.is_whitened, found.rounds, found.waiting_seconds) == (True, 160, 48)


@pytest.mark.parametrize("given", [{"sites": 1}, {"learning_rate": 1e-6, "rate_limit": 1e-4}])
def test_one_site_and_a_low_rate_are_never_whitened(given):
    assert not lasting(9600, **given).is_whitened


def test_one_site_does_not_wait_for_rounds():
    found = lasting(20, sites=1)
    assert found.seconds == 20 + found.round_seconds


def test_the_bytes_in_flight_limit_a_long_link():
    assert site_gbit(plan(round_trip_seconds=0), 2, 1) == 2
    assert site_gbit(plan(round_trip_seconds=1), 2, 1) == pytest.approx(8e-9 * (64 << 20))


def test_a_join_and_a_restart_include_the_versions_since_the_checkpoint():
    assert join_seconds(plan(), 2) == pytest.approx((27.1 + 2 * 1.35) / 2 + 4 + 2 * 4)
    assert restart_seconds(plan(), 2) == pytest.approx((3 * 27.1 + 2 * 9 * 1.35) / 3.5 + 3 * 4 + 2 * 48)


def test_the_plan_agrees_with_the_rounds_and_the_delay_of_real_runs():
    runs = json.loads((Path(__file__).parents[5] / "benchmarks/wan/long_run.json").read_text())["results"]
    real = [
        runs[f"isles optimizer=muon rate=0.004 weight_decay=0.00625{end}"] for end in ("", " repeat=1", " repeat=2")
    ]
    links = {"up_gbit": 5e-4, "down_gbit": 5e-4, "broker_gbit": 5e-4 * 4 / 3, "round_trip_seconds": 0.08}
    sizes = {"parameters": real[0]["parameters"], "num_fragments": real[0]["fragments"], "sites": 4}
    found = duration(PlanSettings(**sizes, **links, step_seconds=0.1, days=450 / 86_400))
    assert [run["rounds"] for run in real] == pytest.approx(3 * [found.rounds], rel=0.2)
    assert found.delay_seconds == pytest.approx(fmean(run["round_seconds"] for run in real), rel=0.2)
    on_time = [run["round_seconds"] for run in real if run["late_fraction"] < 0.01]  # a busy host delays rounds
    assert len(on_time) >= 2
    assert [found.delay_seconds] * len(on_time) == pytest.approx(on_time, rel=0.2)


@pytest.mark.parametrize(("cores", "largest", "seconds"), [(1, 0, 48), (6, 0, 12), (16, 0, 7.5), (16, 5 * 10**8, 7.8)])
def test_the_serial_share_and_the_largest_fragment_limit_an_outer(cores, largest, seconds):
    settings = plan(cores_per_outer=cores, largest_fragment=largest, rates=RATES | {"serial_share": 0.1})
    assert merge_seconds(settings) == pytest.approx(seconds)


def test_a_cpu_pauses_for_its_coding_but_a_gpu_only_for_its_arithmetic():
    rates = Rates(blocking=0.05, submit=0.001, cpu_learner=8, cpu_copies=1, cpu_submit=0.002)
    pauses = [site_costs(plan(rates=one, num_fragments=10), "step1.5").cycle_seconds for one in (rates, rates.on_cpu)]
    assert pauses == pytest.approx([0.06, 9.02])
