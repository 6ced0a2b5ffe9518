"""Unequal fleets on the virtual clock, against their fastest worker alone."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.long


@pytest.fixture
def fleets(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).resolve().parents[2]))
    from benchmarks.quality import fleets

    return fleets


def test_a_somewhat_slower_worker_lowers_the_loss(fleets):
    case = fleets.Case((fleets.Machine(1, 0.5), fleets.Machine(2, 0.5)), "short", "low")
    assert fleets.measure(case).over_fastest < 1


def test_a_late_worker_and_an_absent_outer_lose_no_work(fleets):
    machines = fleets.Machine(1, 0.5), fleets.Machine(1, 4, joins_at=60)
    simulator = fleets.Case(machines, "short", "low", outer_away=(100, 150)).simulator()
    simulator.run()
    assert (simulator.participants[0], max(simulator.participants)) == (1, 2)
    assert max(simulator.waits) > 40
    assert {one.tokens for one in simulator.rounds} == {simulator.budget.tokens}


def test_the_benchmark_names_its_worst_fleet(fleets, capsys):
    fleets.summarise({fleets.draw(seed): fleets.Result(1 + seed / 10, None) for seed in range(8)})
    assert "late:\n1.700  seed 7, long, tuned rate" in capsys.readouterr().out


@pytest.mark.soak
@pytest.mark.parametrize(
    ("others", "rate", "ceiling"),
    [
        pytest.param((25, 0.5), "low", 1.03, id="slow, low rate"),
        pytest.param((1, 48), "low", 1.03, id="far, low rate"),
        pytest.param((25, 0.5), "tuned", 1.07, id="slow, tuned rate"),
        pytest.param((1, 48), "tuned", 1.2, id="far, tuned rate"),
    ],
)
def test_the_harm_of_a_majority_of_stragglers_is_bounded(fleets, others, rate, ceiling):
    machines = fleets.Machine(1, 0.5), *[fleets.Machine(*others)] * 5
    ratios = [max(fleets.measure(fleets.Case(machines, "short", rate, seed=seed))) for seed in range(4)]
    assert sum(ratios) / len(ratios) < ceiling


def test_an_outage_takes_about_a_fifth_of_the_budget(fleets):
    simulator = fleets.Case((fleets.Machine(1, 0.5),) * 2, "short", "low", outer_away=(40, 1000)).simulator()
    progress = []
    simulator.at(999, lambda _: progress.append(simulator.progress))
    simulator.run()
    assert progress == [pytest.approx(0.4, abs=0.03)]


@pytest.fixture
def speed_up(fleets):
    from benchmarks.quality import fleet_speed_up

    return fleet_speed_up


@pytest.mark.soak
@pytest.mark.timeout(400)
def test_a_slow_majority_speeds_up_a_long_run(fleets, speed_up):
    study = speed_up.FleetStudy(None, speed_up.Results.load(None, {}), rate_factors=(1.0,))
    figures = study.measure("gpt", fleets.draw(3015).machines)
    assert figures.speed_up > 0.8 * figures.summed_speed > 2


def test_a_second_worker_speeds_up_a_short_run(fleets, speed_up, monkeypatch):
    monkeypatch.setattr(speed_up, "BUDGET", fleets.LENGTHS["short"])
    study = speed_up.FleetStudy(None, speed_up.Results.load(None, {}), rate_factors=(1.0,))
    figures = study.measure("mlp", (fleets.Machine(1, 0.5),) * 2)
    assert figures.summed_speed == 2
    assert figures.speed_up > 1


@pytest.mark.parametrize(("median", "worst", "code"), [(1.83, 0.74, 0), (1.82, 0.74, 1), (1.83, 0.73, 1)])
def test_the_command_fails_if_two_dozen_fleets_lose_their_speed_ups(speed_up, monkeypatch, median, worst, code):
    found = iter([worst, *23 * [median]])
    monkeypatch.setattr("sys.argv", ["fleet_speed_up.py", "--workloads=gpt"])
    monkeypatch.setattr(speed_up, "configure_process", lambda: None)
    monkeypatch.setattr(speed_up.FleetStudy, "measure", lambda *_: speed_up.Figures(next(found), 2))
    assert speed_up.main() == code


def test_a_site_that_accumulates_adds_to_a_run_at_a_low_rate(fleets):
    case = fleets.Case((fleets.Machine(1, 0.5), fleets.Machine(8, 0.5, num_batches=8)), "short", "low")
    assert fleets.measure(case).over_fastest < 1


def test_the_speed_up_stands_beside_the_summed_speed(speed_up):
    rows = [speed_up.Figures(0.9, 1.2), speed_up.Figures(1.8, 2.0), speed_up.Figures(2.0, 4.0)]
    assert list(speed_up.table({"gpt": rows}))[-1] == "| gpt | 2.00 | 1.80 | 0.90 of 1.20 | 1 of 3 | 75 % | 50 % |"
