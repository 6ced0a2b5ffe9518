"""`benchmarks/wan/loss.py` tunes every method alike, compares whole runs, and resumes."""

import json
import math
import os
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
    monkeypatch.setattr("benchmarks.wan.loss_runs.commit", lambda: "unknown")  # saves a call of git for each run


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
    if job.optimizer == "muon":
        best_rate, worth = 2 * best_rate, 1.5 * worth
    if job.learners * job.steps <= 1600 and not job.method.startswith("torchft"):
        best_rate *= 2  # so a search on shorter runs would choose the wrong rate
    loss = 10 * (worth * job.steps) ** -0.2 + abs(math.log(job.rate / best_rate)) + excess
    figures = dict.fromkeys(("rounds", "megabytes", "busy_seconds", "speed", "fragments", "round_seconds"), 1)
    others = {
        "late_fraction": 0,
        "final_losses": {},
        "steps_each": [],
        "intervals": [(20, "link")],
        "parameters": 10**4,
    }
    return {"curve": [(seconds, loss)], **figures, **others}


def make_study(path=None, train=modelled):
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_runs import Runs
    from benchmarks.wan.loss_study import Study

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
    rates = {"alone": 0.00025, "data-parallel": 0.001, "isles": 0.004}
    rates |= {f"{name}-shorter": 2 * rate for name, rate in rates.items()} | {"alone-muon": 0.0005}
    rates |= {"data-parallel-2": 0.001, "isles-2": 0.004, "rough": 0.004, "preset": 0.008}
    rates |= {"torchft": 0.002, "torchft-fast": 0.002, "torchft-half": 0.001}
    assert {name: row.job.rate for name, row in rows.items()} == rates
    assert replace(rows["isles-shorter"].job, steps=1600, rate=0.004, points=16) == rows["isles"].job
    assert rows["torchft"].job.method == "torchft:200,0.4,0.9,0,1"
    assert rows["torchft-fast"].job.method == "torchft:50,0.4,0.9,0,4"
    assert list(study.searches["isles, adamw, 1600 steps: loss by inner rate"]) == [1e-3, 5e-4, 2e-3, 4e-3, 8e-3]
    lines = list(report(study, rows))
    assert "| isles | 0.004 | 1.835 | +5.9 % | 800 | 3.00 | 2.00 | 1 | 1 |" in lines
    assert "| Median H | 10 | 20 | 2.00 |" in lines
    assert "| isles, shorter run | 0.008 | 2.422 | +5.9 % | 200 | 3.00 | 2.00 | 1 | 1 |" in lines


@pytest.mark.parametrize("name", ["alone", "data-parallel", "isles"])
def test_a_best_rate_between_two_tied_ones_is_found(name):
    from benchmarks.wan.loss_study import ROWS

    study = make_study(train=lambda job: {"curve": [(1, 1 + 0.1 * math.log(job.rate / 0.0007) ** 2)]})
    assert ROWS[name].measure(study).job.rate == 0.00071


@pytest.mark.parametrize(
    ("change", "failure"),
    [
        ({}, None),
        ({"curve": [(800, 1.79)]}, "the loss over data parallel's is 1.033, and must be below 1.03"),
        ({"curve": [(3200, 1.75)]}, "the speed-up is 0.95"),
        ({"megabytes": 2}, "data parallel's traffic over its own is 64, and must be above 100"),
        ({"intervals": [(20, "link"), (20, "overhead")]}, "the share of rounds whose H the link set is 0.5"),
    ],
)
def test_the_command_judges_a_file_without_changing_it(tmp_path, monkeypatch, capsys, change, failure):
    from benchmarks.wan import loss

    path, ours = tmp_path / "runs.json", {"curve": [(800, 1.75)], **change}
    study = make_study(path, lambda job: modelled(job) | (ours if job.method == "isles" else {}))
    assert loss.measure(study, ["data-parallel-2", "isles-2"])
    saved = path.read_bytes()
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr(sys, "argv", ["loss.py", f"--json={path}", "--minutes=0"])
    assert loss.main() == (1 if failure else 0)
    assert (failure or "Limits met: 4 of 4") in capsys.readouterr().out
    assert path.read_bytes() == saved


@pytest.mark.parametrize("flag", ["--seed=5", "--search-steps=0"])
def test_a_report_for_other_flags_than_the_files_is_refused(tmp_path, monkeypatch, flag):
    from benchmarks.wan import loss

    make_study(tmp_path / "runs.json").isles()
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr(sys, "argv", ["loss.py", f"--json={tmp_path}/runs.json", "--minutes=0", flag])
    with pytest.raises(SystemExit, match="pass the flags that made it"):
        loss.main()


def test_a_comparison_with_a_better_optimizer_trains_only_the_two_lengths_around_its_loss():
    jobs = []
    study = make_study(train=lambda job: jobs.append(job) or modelled(job))
    assert study.speed_up(study.torchft(), "muon")[0] == pytest.approx(2 / 1.5, rel=0.01)
    assert {job.steps for job in jobs if job.optimizer == "muon"} == {1600, 3200}


def test_a_loss_that_one_machine_does_not_reach_gives_a_bound():
    assert make_study().steps_alone(0.1) == (6_400, "over ")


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
    study = make_study(path, failing)
    study.speed_up_over_best(study.isles())  # the rough fleet needs the same baselines
    assert not measure(study, names)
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
    from benchmarks.wan.loss_runs import Runs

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
    from isles.proto.rules.sizing import STREAMED_FRAGMENTS, choose_num_fragments

    job, task = Job(), make_task(Job(library=""))
    sizes = [one.numel() for one in task.build_model(0).parameters()]
    assert not sync_of(job).model_fields_set
    assert choose_num_fragments(sizes, sync_of(job)) == STREAMED_FRAGMENTS
    assert task.tokens_per_batch == 256
    assert task.tokens_per_epoch / job.learners > job.learners * job.steps * 256  # even if one learner does it all


@pytest.mark.long
@pytest.mark.parametrize(
    "fixed", [pytest.param({"optimizer": "muon"}, marks=pytest.mark.soak), {"preset": "decoupled", "interval_steps": 3}]
)
def test_a_miniature_of_isles_learns(fixed):
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_sites import run_job

    job = Job(method="simulated", library="", learners=2, steps=6, context=4, pace_seconds=2.0, **fixed)
    assert run_job(job)["curve"][-1][1] < math.log(256) - 0.3


@pytest.mark.soak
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
def test_torchft_counts_with_the_best_of_its_local_global_and_averaged_parameters(tmp_path, monkeypatch):
    from benchmarks.wan.loss import SHORT
    from benchmarks.wan.loss_sites import run_job

    # Its dependencies conflict with those of `make setup`, so only the learners get them.
    install = [sys.executable, "-m", "pip", "install", "--target", tmp_path]
    subprocess.run([*install, "--no-deps", "torchft==0.2.0"], check=True)
    subprocess.run([*install, "opentelemetry-sdk<1.43", "opentelemetry-exporter-otlp-proto-http<1.43"], check=True)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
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


def modelled_with_decay(job):
    """One machine prefers the lower decay, and the others the recipe's."""
    [(seconds, loss)] = (result := modelled(replace(job, rate=job.rate / 8)))["curve"]
    return result | {"curve": [(seconds, loss + abs(job.weight_decay - (0.025 if job.learners == 1 else 0.1)))]}


def test_the_long_run_tunes_the_baselines_and_gives_isles_the_recipe_of_one_machine():
    from benchmarks.wan.long_run import RECIPE, LongStudy, table
    from benchmarks.wan.loss_job import OPTIMIZERS
    from benchmarks.wan.loss_runs import Runs

    jobs = []
    study = LongStudy(Runs(RECIPE, None, lambda job: jobs.append(job) or modelled_with_decay(job)), RECIPE.steps)
    lines = list(table(study))
    recipes = [(row.job.rate, row.job.weight_decay) for row in study.rows().values()]
    assert recipes == [(0.004, 0.025), (0.016, 0.1), (0.004, 0.025), (0.004, 0.025)]
    assert [line.split(" | ")[:3] for line in lines[-2:]] == [
        ["| isles", "0.004", "0.025"],
        ["| isles, `--preset decoupled`", "0.004", "0.025"],
    ]
    assert lines[2].endswith("| 1,800 | 1.00 |")
    for search in (*((one, "pooled", 18_000) for one in OPTIMIZERS), ("muon", "pooled", 4500)):
        decays = [job.weight_decay for job in jobs if (job.optimizer, job.method, job.steps) == search]
        assert min(decays.count(0.1), decays.count(0.025)) >= 3
    assert {job.learners for job in jobs if job.weight_decay == 0.00625} == {1}, "only where the lower decay won"
    real = [(job.optimizer, job.repeat, job.preset) for job in jobs if job.method == "isles"]
    assert real == [("muon", 0, ""), ("muon", 1, ""), ("muon", 2, ""), ("muon", 0, "decoupled")]


def test_a_slowed_run_keeps_the_ratio_of_link_to_step_and_reports_the_jobs_own_time(monkeypatch):
    from benchmarks.wan import loss_sites
    from benchmarks.wan.loss_job import Job

    jobs = []
    monkeypatch.setattr(loss_sites, "run_job", lambda job: jobs.append(job) or modelled(job))
    slowed = loss_sites.run_slowed(Job(), 2)
    assert jobs == [Job(pace_seconds=1, megabits=1, milliseconds=160)]
    assert slowed == modelled(Job()) | {"busy_seconds": 0.5, "round_seconds": 0.5, "slowdown": 2}


def test_a_mean_row_has_the_mean_time_loss_and_traffic():
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_runs import Row, mean_row

    runs = [{"curve": [(1, 4), (10, 2)], "megabytes": 3}, {"curve": [(3, 6), (20, 1)], "megabytes": 5}]
    mean = mean_row([Row(Job(), run) for run in runs])
    assert (mean.curve, mean.result["megabytes"]) == ([(2, 5), (15, 1.5)], 4)


def test_a_file_from_before_a_setting_existed_resumes(tmp_path):
    make_study(path := tmp_path / "runs.json").isles()
    saved = json.loads(path.read_text())
    del saved["settings"]["weight_decay"]
    path.write_text(json.dumps(saved))
    assert make_study(path, lambda job: pytest.fail(f"{job} ran again")).isles().job.rate == 0.004


@pytest.mark.long
def test_the_long_run_has_twenty_tokens_per_parameter_and_a_decay_that_matters():
    from benchmarks.wan.long_run import RECIPE
    from benchmarks.wan.loss_learner import make_task

    task = make_task(replace(RECIPE, weight_decay=0.025))
    model = task.build_model(0)
    tokens = RECIPE.learners * RECIPE.steps * task.tokens_per_batch
    assert 20 * sum(one.numel() for one in model.parameters()) <= tokens <= task.tokens_per_epoch / 2
    assert RECIPE.rate * RECIPE.weight_decay * RECIPE.steps >= 3
    assert task.make_optimizer(model).param_groups[0]["weight_decay"] == 0.025


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_tiny_long_run_trains_its_rows_and_reports_them_again(tmp_path):
    command = [sys.executable, "-P", ROOT / "benchmarks/wan/long_run.py", "--short", f"--json={tmp_path}/runs.json"]
    trained, shown = (subprocess.check_output([*command, *more], text=True) for more in ([], ["--minutes=0"]))
    assert shown in trained
    losses = [float(line.split(" | ")[3]) for line in shown.splitlines() if line.startswith("| isles")]
    assert len(losses) == 2
    assert max(losses) < 4
