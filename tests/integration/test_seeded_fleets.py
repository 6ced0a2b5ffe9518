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
