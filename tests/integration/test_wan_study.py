"""`benchmarks/wan/loss.py` tunes every method alike, compares whole runs, and resumes."""

import json
import math
import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _importable(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))
    monkeypatch.setattr("benchmarks.wan.loss_study.commit", lambda: "unknown")  # saves a call of git for each run


def modelled(job):
    """Stand in for training: a power law in the steps, with a known best value of each setting."""
    from benchmarks.wan.loss_job import Streaming

    best_rate, worth, excess, seconds = 0.004, 3.0, 0.0, job.steps * job.pace_seconds
    if job.method == "pooled":
        best_rate, worth = 0.00025 * job.learners, job.learners
    elif job.method.startswith("torchft"):
        one = Streaming.parse(job.method)
        best_rate, worth = 0.002, 2.0
        excess = abs(one.rate - 0.4) + abs(one.momentum - 0.9) + one.alpha + 1e-6 * one.interval_steps
        seconds = max(seconds, job.steps / one.interval_steps * 100 / one.link_factor)
    loss = 10 * (worth * job.steps) ** -0.2 + abs(math.log(job.rate / best_rate)) + excess
    figures = dict.fromkeys(("rounds", "megabytes", "busy_seconds", "speed", "fragments", "round_seconds"), 1)
    others = {"late_fraction": 0, "final_losses": {}, "steps_each": [], "intervals": [(20, "link")]}
    return {"curve": [(seconds, loss)], **figures, **others}


def make_study(path=None, train=modelled):
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_study import Runs, Study

    return Study(Runs(Job(), path, train), search_steps=400)


def run(folder, *arguments):
    path = folder / "results.json"
    command = [sys.executable, "-P", ROOT / "benchmarks/wan/loss.py", f"--json={path}", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout, json.loads(path.read_text())["results"]


def test_the_searches_find_each_methods_best_settings_and_speed_ups_come_from_whole_runs():
    from benchmarks.wan.loss import measure
    from benchmarks.wan.loss_report import report, saved_rows
    from benchmarks.wan.loss_study import ROWS

    study = make_study()
    study.runs.results["plan"] = {"interval_steps": 10, "interval_limit": "link", "rounds": 1, "seconds": 800}
    assert measure(study, list(ROWS))
    study.runs.deadline = -math.inf
    rows = saved_rows(study)
    assert [row.job.rate for row in rows.values()] == [0.00025, 0.001, 0.001, 0.002, 0.002, *4 * [0.004]]
    assert rows["torchft"].job.method == "torchft:200,0.4,0.9,0,1"
    assert rows["torchft-fast"].job.method == "torchft:50,0.4,0.9,0,4"
    assert list(study.searches["isles: loss by inner rate"]) == [0.001, 0.0005, 0.002, 0.004, 0.008]
    lines = list(report(study, rows))
    assert "| isles | 0.004 | 1.835 | +5.9 % | 800 | 3.00 | 1 | 1 |" in lines
    assert "| Median H | 10 | 20 | 2.00 |" in lines


def test_a_loss_that_one_machine_does_not_reach_gives_a_bound():
    assert make_study().steps_alone(0.1) == (12_800, "over ")


def test_a_search_that_starts_in_divergence_goes_down():
    from benchmarks.wan.loss_study import best_of, descend

    assert best_of(descend(range(10), 8, lambda value: math.inf if value > 4 else abs(value - 3))) == 3


def test_a_failed_run_spares_the_other_rows_and_is_the_only_one_that_a_second_call_runs(tmp_path):
    from benchmarks.wan.loss import measure
    from benchmarks.wan.loss_job import RunError

    def failing(job):
        if job.is_rough:
            raise RunError("it broke")
        return modelled(job)

    jobs, path, names = [], tmp_path / "runs.json", ["torchft", "rough", "preset"]
    assert not measure(make_study(path, failing), names)
    study = make_study(path, lambda job: jobs.append(job) or modelled(job))
    assert measure(study, names)
    assert [job.is_rough for job in jobs] == [True]
    study.runs.forget("isles", "simulated")
    assert measure(study, names)
    assert {job.method for job in jobs} == {"isles", "simulated"}


def test_an_unknown_row_is_refused(monkeypatch, capsys):
    from benchmarks.wan.loss import parse

    monkeypatch.setattr(sys, "argv", ["loss.py", "--only=island"])
    with pytest.raises(SystemExit):
        parse()
    assert "invalid choice: 'island'" in capsys.readouterr().err


def test_a_file_with_other_settings_is_refused(tmp_path):
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_study import Runs

    Runs(Job(), tmp_path / "runs.json")
    with pytest.raises(SystemExit, match="use another file"):
        Runs(Job(megabits=3), tmp_path / "runs.json")


@pytest.mark.long
def test_no_text_is_read_twice_by_any_site_or_after_a_restart(tmp_path):
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_learner import Text, make_task

    (tmp_path / "text.txt").write_text("".join(f"{number:8}" for number in range(1200)))
    job = Job(text=str(tmp_path / "text.txt"), context=8)
    task, windows = make_task(job), set()
    for site in 2 * [*range(4)]:
        text = Text(task, job, site, tmp_path)
        windows |= {bytes(row) for _ in range(32) for row in text.next_batch()[0].tolist()}
    assert len(windows) == 1024
    with pytest.raises(SystemExit, match="would repeat"):
        text.next_batch()


@pytest.mark.long
def test_the_full_size_gets_the_fragments_of_a_large_model_and_has_enough_text():
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_learner import make_task, sync_of
    from isles.proto.sizing import STREAMED_FRAGMENTS, choose_num_fragments

    job, task = Job(), make_task(Job())
    sizes = [one.numel() for one in task.build_model(0).parameters()]
    assert not sync_of(job).model_fields_set
    assert choose_num_fragments(sizes, sync_of(job)) == STREAMED_FRAGMENTS
    assert task.tokens_per_batch == 256
    assert task.tokens_per_epoch / job.learners > job.learners * job.steps * 256  # even if one learner does it all


@pytest.mark.long
@pytest.mark.parametrize("fixed", [{}, {"preset": "decoupled", "interval_steps": 3}])
def test_a_miniature_of_isles_learns(fixed):
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_sites import run_job

    job = Job(method="simulated", learners=2, steps=6, context=4, pace_seconds=2.0, **fixed)
    assert run_job(job)["curve"][-1][1] < math.log(256) - 0.3


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_tiny_study_survives_both_kills_and_is_not_run_twice(tmp_path):
    rows = ("--only=isles", "--only=rough", "--only=data-parallel")
    text, results = run(tmp_path, "--short", "--search-steps=0", *rows, f"--plot={tmp_path}/loss.svg")
    for one in (results["isles"], results["isles is_rough=True"]):
        assert one["curve"][-1][1] < 4
        assert one["rounds"] > 0
        assert sum(one["steps_each"]) >= 2 * 64
    assert results["isles is_rough=True"]["resumed_at"][1] > 0
    assert results["pooled"]["curve"][-1][0] == pytest.approx(64 * 0.1)
    assert "| Median H |" in text
    assert ("torchft is not installed" in text) == (find_spec("torchft") is None)
    assert "pending" not in text
    assert "one machine" in (tmp_path / "loss.svg").read_text()
    assert run(tmp_path, "--short", "--search-steps=0", *rows)[1] == results


@pytest.mark.soak
def test_torchft_counts_with_the_best_of_its_local_global_and_averaged_parameters():
    pytest.importorskip("torchft")
    from benchmarks.wan.loss import SHORT
    from benchmarks.wan.loss_sites import run_job

    result = run_job(replace(SHORT, method="torchft:8,1,0.5,0.5", steps=18))
    losses = result["final_losses"]
    assert losses["mean"] == pytest.approx(losses["local"], rel=0.05)
    assert result["curve"][-1][1] == min(losses["local"], losses["global"], losses["mean"])


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_rough_run_ends_even_if_its_killed_worker_returns_too_late(monkeypatch):
    from benchmarks.wan import loss_sites
    from benchmarks.wan.loss import SHORT

    monkeypatch.setattr(loss_sites, "OUTAGE_FRACTION", 20)
    result = loss_sites.run_job(replace(SHORT, learners=4, steps=20, is_rough=True))
    assert sum(result["steps_each"]) >= 4 * 20
    assert result["steps_each"][0] > result["steps_each"][3]


@pytest.mark.soak
@pytest.mark.timeout(8 * 3600)
def test_at_the_full_size_the_link_sets_h_and_four_workers_beat_one_machine(tmp_path):
    run(tmp_path)
    study = make_study(tmp_path / "results.json")
    study.runs.deadline = -math.inf
    limits = [limit for _, limit in study.isles().result["intervals"]]
    assert 2 * limits.count("link") > len(limits)
    for row in (study.isles(), study.isles(repeat=1), study.rough()):
        assert study.steps_alone(row.loss)[0] * row.job.pace_seconds > row.seconds
    for repeat in (0, 1):
        row = study.isles(repeat)
        assert row.loss < 1.03 * study.data_parallel(repeat).loss
        gradient_bytes = 2 * 4 * row.result["parameters"] * row.job.steps  # fp32, up and down at every step
        assert 1e6 * row.result["megabytes"] < gradient_bytes / 100
