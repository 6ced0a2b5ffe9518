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


@pytest.mark.parametrize("others", [(25, 0.5), (1, 48)], ids=["slow", "far"])
@pytest.mark.parametrize("rate", ["low", "tuned"])
def test_a_majority_of_stragglers_does_little_harm(fleets, others, rate):
    result = fleets.measure(fleets.Case((fleets.Machine(1, 0.5), *[fleets.Machine(*others)] * 5), "short", rate))
    assert max(result) < 1.1


def test_an_outage_takes_about_a_fifth_of_the_budget(fleets):
    simulator = fleets.Case((fleets.Machine(1, 0.5),) * 2, "short", "low", outer_away=(40, 1000)).simulator()
    progress = []
    simulator.at(999, lambda _: progress.append(simulator.progress))
    simulator.run()
    assert progress == [pytest.approx(0.4, abs=0.03)]
