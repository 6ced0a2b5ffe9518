"""The scorecard records its results, and fails only for a change beyond both its tolerance and the seeds' spread."""

import json
import math
import sys
from dataclasses import replace
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


@pytest.fixture
def scorecard(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).resolve().parents[2]))
    from benchmarks.quality import scorecard

    return scorecard


@pytest.mark.parametrize(
    ("recorded", "loss", "time", "is_worse"),
    [
        ((1, 1, 1), 1.009, 105, False),
        ((1, 1, 1), 1.011, 100, True),
        ((1, 0.98, 1.02), 1.039, 100, False),
        ((1, 0.98, 1.02), 1.041, 100, True),
        ((1.02, 1, 0.98), 1.05, 100, False),
        ((1, 1, 1), 0.5, 50, False),
        ((1, 1, 1), 1, 107, True),
        ((1, 1, 1), math.inf, 100, True),
    ],
)
def test_a_workload_is_judged_against_its_own_seed(scorecard, recorded, loss, time, is_worse):
    record = [scorecard.Run("gpt", *pair, 1, duration=100) for pair in zip(scorecard.SEEDS, recorded, strict=True)]
    results = scorecard.Results({}, [replace(record[0], loss=loss, duration=time)])
    assert scorecard.report(results, scorecard.Results({}, record)) == ["gpt"] * is_worse


@pytest.mark.soak
def test_the_command_records_compares_and_refuses_other_data(scorecard, tmp_path, monkeypatch, capsys):
    path = tmp_path / "record.json"

    def run(*flags):
        usual = "scorecard.py", f"--text={__file__}", f"--json={path}", "--only=short-ten-rounds"
        monkeypatch.setattr(sys, "argv", [*usual, *flags])
        return scorecard.main()

    assert run() == 2
    assert run("--record") == 0
    record = json.loads(path.read_text())
    for one in record["runs"]:
        one["loss"] /= 2
    path.write_text(json.dumps(record))
    assert run() == 1
    assert "| +100.0 % |" in capsys.readouterr().out
    for reference, title in (("data-parallel", "Data parallel"), ("one-machine", "One machine")):
        assert run(f"--against={reference}") == 0
        assert f"| {record['runs'][0]['loss']:.4g} |" in capsys.readouterr().out.partition(f"| {title} |")[2]
    assert json.loads(path.read_text()) == record
    record["runs"][0]["settings"]["data"] = "other"
    path.write_text(json.dumps(record))
    assert run() == 2
    assert "Cannot compare short-ten-rounds: data was other" in capsys.readouterr().out


def test_the_committed_record_has_every_workload_and_seed_from_a_clean_tree(scorecard):
    runs = scorecard.Results.load(scorecard.RECORD, {}).runs
    wanted = {(one.name, seed) for one in scorecard.WORKLOADS for seed in scorecard.SEEDS}
    assert {(run.key, run.seed) for run in runs} == wanted
    assert all(run.commit and "dirty" not in run.commit and run.settings["data"] for run in runs)


def test_the_text_of_the_gpts_on_code_is_the_recorded_one(scorecard, tmp_path):
    scorecard.write_code(tmp_path)
    workload = next(one for one in scorecard.WORKLOADS if one.name == "long-adamw")
    sources = scorecard.Sources(None, None, "", Path(), tmp_path)
    assert scorecard.why_incomparable(workload, scorecard.Results.load(scorecard.RECORD, {}), sources) == ""


@pytest.mark.parametrize("name", ["slow-link-small-batch", "low-rate-tables"])
@pytest.mark.in_ci("low-rate-tables")
def test_the_workloads_of_the_brake_and_the_boost_keep_their_recorded_loss(scorecard, name):
    from benchmarks.quality.training import train

    workload = next(one for one in scorecard.WORKLOADS if one.name == name)
    record = scorecard.Results.load(scorecard.RECORD, {})
    assert scorecard.why_incomparable(workload, record, None) == ""
    recorded = record.losses(workload.name)[2]
    assert train(scorecard.trial_of(workload)._replace(seed=2), None).loss == pytest.approx(recorded, rel=0.2)


def test_every_worker_is_replaced_and_the_run_still_learns(scorecard):
    from benchmarks.quality.training import REPLACEMENT, make_simulator, make_task

    trial = scorecard.Trial(scorecard.Workload("full-rank", 0.6, "sgd", disturbance=REPLACEMENT), "isles", 0.6)
    simulator = make_simulator(trial, make_task(trial, None), num_learners=2, num_steps=300, seed=2, spread=0)
    assert simulator.run() < 0.001
    assert [one.incarnation // 2 for one in simulator.learners] == [4, 3]
