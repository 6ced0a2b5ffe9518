"""The worth of workers, and the measurements that it comes from."""

from itertools import product

import pytest

from isles.ops.planning.payoff.worth import LONG_RUNS, LONG_STEPS, SHORT_RUNS, TUNED_WORTH, worth
from support.manual import ROOT


def test_a_measured_run_gets_its_measured_range():
    assert worth(4, 400, 32) == pytest.approx(SHORT_RUNS[400][32][4])


@pytest.mark.parametrize("count", [1, 1.5, 2, 6, 8, 100])
def test_workers_are_never_worth_more_than_their_number(count):
    for steps, round_steps in product((1, 50, 400, 10**6), (0.01, 8, 10**4)):
        low, high = worth(count, steps, round_steps)
        assert 0.9 < low <= high <= count + 1e-9


def test_one_workload_far_above_the_number_of_workers_does_not_sink_the_lower_end():
    assert SHORT_RUNS[400][1][4][1] > 8
    assert worth(4, 400, 1) == pytest.approx((4 * TUNED_WORTH / LONG_RUNS[48][4], 4))


@pytest.mark.long
def test_the_tables_are_those_of_the_committed_results(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.convergence.results import Results
    from benchmarks.quality.long_runs import LINKS
    from benchmarks.quality.speed_up import RATES, Cell, Study, round_time

    def study(name, size):
        return Study(None, Results.load(ROOT / "benchmarks/quality" / name, size), [4])

    short, long = study("speed_up.json", {"text": "tinyshakespeare.txt"}), study("long_runs.json", {})
    for steps, round_steps, count in product(SHORT_RUNS, (1, 32), (2, 4, 8)):
        found = [short.measure(Cell(name, count, steps, round_time(float(round_steps)))).worth for name in RATES]
        assert SHORT_RUNS[steps][round_steps][count] == pytest.approx((min(found), max(found)), abs=0.006)
    for link, count in product(LINKS.values(), (4, 8)):
        found = long.measure(Cell("deep-gpt", count, LONG_STEPS, link)).worth
        assert LONG_RUNS[link.model_steps][count] == pytest.approx(found, abs=0.006)


def test_the_lower_end_is_that_of_the_worst_real_run(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.wan.long_run import RECIPE, LongStudy, Runs

    study = LongStudy(Runs.read(ROOT / "benchmarks/wan/long_run.json"), RECIPE.steps)
    seconds = min(study.speed_up_over_best(row)[0] * row.seconds for row in study.real_runs())
    assert pytest.approx(seconds / RECIPE.pace_seconds / RECIPE.steps, abs=0.006) == TUNED_WORTH


def test_the_range_reaches_down_to_the_worst_run_with_a_real_vocabulary(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.wan.long_run import VOCABULARY, Runs, VocabularyStudy

    study = VocabularyStudy(Runs.read(ROOT / "benchmarks/wan/vocabulary.json"), VOCABULARY.steps)
    seconds = min(study.speed_up_over_best(row)[0] * row.seconds for row in study.real_runs())
    measured = seconds / VOCABULARY.pace_seconds / VOCABULARY.steps
    assert worth(4, VOCABULARY.steps, 30).low == pytest.approx(measured, abs=0.006)
