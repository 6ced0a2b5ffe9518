"""The quality benchmark treats all methods alike, resumes, and shows that the defaults match data parallel."""

import math
import re
import statistics
import subprocess
import sys
from importlib.util import find_spec
from itertools import product
from pathlib import Path

import pytest
import torch

from isles import SyncSettings
from support.ports import free_ports

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _importable(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))


def run(program, *arguments):
    command = [sys.executable, "-P", ROOT / "benchmarks" / program, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def cells(table, start):
    return next(line for line in table.splitlines() if line.startswith(f"| {start} |")).strip("| ").split(" | ")


def test_the_sweep_grows_for_both_sides_and_other_seeds_decide():
    from benchmarks.convergence.results import Results, Run
    from benchmarks.quality.cases import DATA_PARALLEL, ISLES, Workload, missing

    workload, results, best, trials = Workload("images", 2), Results({}), {DATA_PARALLEL: 4, ISLES: 2}, []
    while trial := next(missing(workload, results), None):
        trials.append(trial[1:])
        results.add(Run(trial.key, trial.seed, 1 + abs(math.log(trial.rate / best[trial.method]))))
    swept = [(method, rate, 1) for method in best for rate in (1, 2, 4, 8)]
    paired = [(*row, seed) for row in (*best.items(), (ISLES, 4)) for seed in (2, 3, 4)]
    assert sorted(trials) == sorted(swept + paired)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda patch, training: patch.setattr(training, "TASK", {**training.TASK, "heads": 4}), "task.heads was 2"),
        (lambda patch, training: patch.setitem(training.SYNC, "isles", SyncSettings(quorum=2)), "sync.quorum was 1"),
        (lambda patch, training: patch.setattr(training, "AUTOMATIC", ()), "features was"),
        (lambda patch, _: patch.setattr("isles.outer.rounds.outer_step.MOMENTUM_MAX", 0.5), "MOMENTUM_MAX was 0.7"),
        (lambda patch, _: patch.setattr("isles.outer.rounds.gain.RISE_MAX", 1.0), "rules.RISE_MAX was 0.3"),
    ],
    ids=["model", "sync", "features", "rules", "gain"],
)
def test_a_saved_run_is_used_only_while_its_settings_are_the_same(tmp_path, monkeypatch, capsys, change, named):
    from benchmarks.convergence.results import Results, Run
    from benchmarks.quality import provenance, training
    from benchmarks.quality.cases import ISLES, Sources, Trial, Workload

    text, path = tmp_path / "text.txt", tmp_path / "runs.json"
    text.write_text("".join(f"line {number}\n" for number in range(30_000)))
    workload, sources = Workload("gpt", 0.004), Sources(text, None, "", Path())
    trial = Trial(workload, ISLES, 0.004)
    Results({}, [Run(trial.key, trial.seed, 2.0, settings=provenance.settings_of(trial, sources))]).save(path)

    def is_used():
        training.gpt_task.cache_clear()
        provenance.settings_of.cache_clear()
        results = Results.load(path, {})
        provenance.set_aside_outdated([workload], results, sources)
        results.save(path)
        return trial.is_in(results)

    assert is_used()
    with monkeypatch.context() as patch:
        change(patch, training)
        assert not is_used()
    assert named in capsys.readouterr().out
    assert is_used()  # the file has kept it


@pytest.mark.long
def test_scavenged_learners_shorten_a_run_of_equal_tokens():
    from benchmarks.quality.cases import DATA_PARALLEL, ISLES, SCAVENGING, Trial, Workload
    from benchmarks.quality.training import train

    workload = Workload("full-rank", 0.6, "sgd", num_steps=160, disturbance=SCAVENGING)
    parallel, isles = (train(Trial(workload, method, 0.6), None) for method in (DATA_PARALLEL, ISLES))
    assert parallel.duration == 80 + 80 / 4
    assert parallel.duration < isles.duration < 0.75 * 160  # the work that the killed learners lose is redone
    assert 4 < isles.participants < 16
    assert isles.loss < 0.01


def test_a_skewed_split_deals_every_image_once_and_most_by_label():
    from benchmarks.quality.images import partition

    labels = torch.arange(4000) % 4
    parts = partition(labels, 4, 0.9, seed=1)
    assert sorted(torch.cat(parts).tolist()) == list(range(4000))
    own = statistics.fmean((labels[part] == number).float().mean() for number, part in enumerate(parts))
    assert own == pytest.approx(0.925, abs=0.02)


def test_the_steps_for_a_loss_are_interpolated_but_never_extrapolated():
    from benchmarks.quality.cases import steps_to_reach

    curve = [(100, 4.0), (400, 1.0), (1600, 0.5)]
    assert [steps_to_reach(loss, curve) for loss in (5.0, 2.0, 0.5, 0.4)] == [None, pytest.approx(200), 1600, None]


@pytest.mark.long
@pytest.mark.parametrize(
    "data",
    [
        "low-rank",
        "converged",
        "table",
        pytest.param("experts", marks=pytest.mark.soak),
        *(pytest.param(one, marks=pytest.mark.soak) for one in ("full-rank", "masked", "sine", "factorisation")),
    ],
)
@pytest.mark.in_ci("low-rank", "table")
def test_the_defaults_keep_their_published_loss_and_are_at_most_a_tenth_worse_than_the_fixed_preset(data):
    from benchmarks.quality.cases import FIXED, ISLES, WORKLOADS, Trial
    from benchmarks.quality.ceilings import LOSSES
    from benchmarks.quality.training import train

    workload = next(one for one in WORKLOADS if one.data == data)
    isles, fixed = (train(Trial(workload, method, workload.rate, 2), None).loss for method in (ISLES, FIXED))
    assert isles < 1.1 * fixed < math.inf
    assert isles < 1.2 * LOSSES[workload.name]  # the ceiling is for the mean of three seeds


def test_every_workload_has_a_ceiling():
    from benchmarks.quality.cases import WORKLOADS
    from benchmarks.quality.ceilings import LOSSES, RATIOS

    assert {workload.name for workload in WORKLOADS} == {*LOSSES, *RATIOS}


def low_rank_loss(monkeypatch, **sync):
    from benchmarks.quality.cases import ISLES, WORKLOADS, Trial
    from benchmarks.quality.training import SYNC, train

    monkeypatch.setitem(SYNC, ISLES, SyncSettings(**sync))
    workload = next(one for one in WORKLOADS if one.data == "low-rank")
    return train(Trial(workload, ISLES, workload.rate, 2), None).loss


@pytest.mark.long
@pytest.mark.parametrize(
    ("sync", "factor"),
    [({}, 1.1), ({"sync_requests": False, "grace_max_seconds": 0}, 2)],
    ids=["defaults", "one contribution per round"],
)
def test_a_regression_of_low_rank_comes_close_to_its_noise_floor(monkeypatch, sync, factor):
    assert low_rank_loss(monkeypatch, **sync) < factor * 0.01**2


@pytest.mark.long
def test_whitening_beats_rda_in_fifteen_rounds(monkeypatch):
    assert low_rank_loss(monkeypatch, interval_steps=20) < low_rank_loss(
        monkeypatch, interval_steps=20, merge_rule="rda"
    )


@pytest.mark.soak
@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
def test_wide_whitening_does_no_harm_to_a_regression_of_low_rank(optimizer):
    from benchmarks.quality.cases import ISLES, NARROW, WORKLOADS, Trial
    from benchmarks.quality.training import train

    workload = next(found for found in WORKLOADS if found.name == f"wide-low-rank-{optimizer}-4")
    # With SGD, one seed's ratio lies between 1.01 and 1.11, and depends on the processor.
    wide, narrow = (
        sum(train(Trial(workload, method, workload.rate, seed), None).loss for seed in (2, 3, 4))
        for method in (ISLES, NARROW)
    )
    assert wide < 1.1 * narrow < math.inf


def loss_of(data, rate, method, num_learners, total_steps):
    from benchmarks.quality.cases import Trial, Workload
    from benchmarks.quality.training import train

    workload = Workload(data, rate, "adamw", num_learners, total_steps // num_learners)
    return train(Trial(workload, method, rate, 2), None).loss


@pytest.mark.soak
def test_at_a_low_rate_step_scaling_gives_the_loss_of_one_worker_at_that_rate(monkeypatch):
    from benchmarks.quality.cases import DATA_PARALLEL, ISLES, UNSCALED
    from benchmarks.quality.ceilings import loss_ceiling

    first, alone = (loss_of("full-rank", 0.0003, DATA_PARALLEL, 1, steps) for steps in (0, 400))
    with monkeypatch.context() as without_boost:
        without_boost.setattr("isles.outer.rounds.gain.RISE_MAX", 0.0)
        assert loss_of("full-rank", 0.0003, UNSCALED, 4, 400) > loss_ceiling(first, alone, 0.2)
    assert loss_of("full-rank", 0.0003, UNSCALED, 4, 400) > loss_ceiling(first, alone, 0.05)  # the boost is not enough
    for num_learners in (2, 4, 8):
        assert loss_of("full-rank", 0.0003, ISLES, num_learners, 400) < loss_ceiling(first, alone, 0.05)


@pytest.mark.soak
def test_the_boost_does_no_harm_to_a_tuned_run_with_rounds_of_three_steps(monkeypatch):
    from benchmarks.quality.cases import ISLES, Sources, Trial, Workload
    from benchmarks.quality.training import train

    trial, sources = (
        Trial(Workload("tiny", 0.016, "muon", num_steps=64), ISLES, 0.016, 2),
        Sources(None, None, "", ROOT),
    )
    boosted = train(trial, sources).loss
    monkeypatch.setattr("isles.outer.rounds.gain.RISE_MAX", 0.0)
    assert boosted < 1.02 * train(trial, sources).loss


@pytest.mark.long
@pytest.mark.parametrize(("data", "rate"), [("converged", 0.002), ("sine", 0.02)])
@pytest.mark.in_ci("converged-0.002")
def test_at_a_high_rate_step_scaling_does_no_harm(data, rate):
    from benchmarks.quality.cases import ISLES, UNSCALED

    scaled, unscaled = (loss_of(data, rate, method, 4, 600) for method in (ISLES, UNSCALED))
    assert scaled < 1.05 * unscaled < math.inf


def with_slow_rounds(num_steps, round_time, **sync):
    """Return a finished simulation of four learners."""
    from benchmarks.convergence.simulator import Simulator
    from benchmarks.quality.cases import ISLES, Trial, Workload
    from benchmarks.quality.training import features_of, make_task

    task = make_task(Trial(Workload("sine", 0.02), ISLES, 0.02), None)
    sizes = {"num_learners": 4, "num_steps": num_steps, "seed": 2, "spread": 0.0}
    simulator = Simulator(task, SyncSettings(**sync), features=features_of(ISLES), round_time=round_time, **sizes)
    simulator.run()
    return simulator


@pytest.mark.long
@pytest.mark.parametrize(
    ("outer_steps", "step_seconds", "sync", "rounds", "rule"),
    [
        (10, 0.04, {}, 20, "rda"),
        (10, 4.0, {}, 10, "rda"),
        (60, 0.04, {}, 10, "whitened"),
        (60, 0.04, {"min_rounds": 20}, 20, "whitened"),
        (60, 0.04, {"min_rounds": 0}, 3, "rda"),
    ],
)
@pytest.mark.in_ci("10-4.0-sync1-10-rda", "60-0.04-sync2-10-whitened", "60-0.04-sync3-20-whitened")
def test_the_rules_see_the_round_time_of_the_virtual_clock(outer_steps, step_seconds, sync, rounds, rule):
    from benchmarks.convergence.simulator import RoundTime

    simulator = with_slow_rounds(60, RoundTime(1, outer_steps, step_seconds), **sync)
    assert all(rounds <= fragment.version <= rounds + 4 for fragment in simulator.rounds)
    assert {fragment.recipe.merge_rule for fragment in simulator.rounds} == {rule}
    assert simulator.waits_first == (rule == "whitened")


@pytest.mark.long
def test_waiting_first_does_not_keep_itself_on(monkeypatch):
    from benchmarks.convergence.simulator import RoundTime
    from isles.proto.rules.lead import WaitOrder
    from isles.proto.rules.round_plan import RoundPlan

    order = WaitOrder()
    order.resume()
    monkeypatch.setattr("benchmarks.convergence.simulator.RoundPlan", lambda: RoundPlan(order=order))
    assert not with_slow_rounds(100, RoundTime(1, 11, 0.04)).waits_first


@pytest.mark.long
@pytest.mark.parametrize("num_steps", [30, 60, 400])
@pytest.mark.in_ci("30", "60")
def test_the_plan_predicts_the_time_on_the_virtual_clock(num_steps):
    from benchmarks.convergence.simulator import UNWHITENED_SHARE, RoundTime
    from isles.ops.planning.capacity.forecast import duration
    from isles.ops.planning.capacity.settings import PlanSettings

    simulator = with_slow_rounds(num_steps, RoundTime(0, 12, 0.1))
    rates = {"contribution": 0, "version": 1200, "unwhitened_version": 1200 * UNWHITENED_SHARE}
    rates |= dict.fromkeys(("blocking", "commit", "submit"), 0)  # the virtual clock has no such costs
    job = {"parameters": 10**6, "sites": 4, "step_seconds": 0.1, "round_trip_seconds": 0, "cores_per_outer": 1}
    planned = duration(PlanSettings(**job, days=0.1 * num_steps / 86_400, rates=rates))
    assert planned.is_whitened == (simulator.rounds[0].recipe.merge_rule == "whitened") == (num_steps != 60)
    assert planned.seconds == pytest.approx(0.1 * simulator.finished_at, rel=0.2)


@pytest.mark.soak
def test_with_very_slow_rounds_four_workers_are_worth_two_machines_only_by_waiting():
    from benchmarks.convergence.results import Results
    from benchmarks.quality.speed_up import Cell, Study, round_time

    study = Study(None, Results({}), seeds=[4], rate_factors=[1.0])
    waiting, hurried = (study.measure(Cell("gpt", 4, 100, round_time(128), rounds)) for rounds in (None, 0))
    assert waiting.worth > 1.8 > 1.3 > hurried.worth, (waiting, hurried)
    assert waiting.speed_up < hurried.speed_up < 1


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_the_mlp_keeps_its_speed_ups_in_the_published_table():
    table = run("quality/speed_up.py", f"--text={__file__}", "--workloads=mlp", "--workers=8")  # it reads no text
    for steps, measured in {100: (2.8, 2.6, 3.6, 0.8), 400: (15.5, 15.2, 2.0, 1.9)}.items():
        found = map(float, cells(table, f"{steps} | 8")[3:])
        assert all(one >= 0.85 * figure for one, figure in zip(found, measured, strict=True)), table


def test_the_worth_is_measured_against_the_best_rate_of_each_length():
    from benchmarks.convergence.results import Results, Run
    from benchmarks.quality.speed_up import RATE_FACTORS, Cell, Study, round_time

    fleet, losses = Cell("gpt", 8, 25, round_time(32)), {12: (9, 8, 7), 25: (6, 5, 4), 50: (3, 4, 5)}
    runs = [Run(str(fleet), 1, 3, duration=100)]
    for steps, row in losses.items():
        runs += [Run(str(Cell("gpt", 1, steps, rate_factor=one)), 1, row[at]) for at, one in enumerate(RATE_FACTORS)]
    assert Study(None, Results({}, runs), seeds=[1]).measure(fleet) == (3, 2, 0.5)


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("workload", "factor"), [("gpt", 1.0), ("lora", 0.05)])
def test_no_time_of_a_round_leaves_the_loss_far_above_one_workers(workload, factor):
    import pydoc_data.topics

    from benchmarks.convergence.results import Results
    from benchmarks.quality.ceilings import loss_ceiling
    from benchmarks.quality.speed_up import Cell, Study, round_time

    study = Study(Path(pydoc_data.topics.__file__), Results({}), seeds=[4])
    round_steps = {25: (0.5, 8, 32), 100: (0.5, 8, 32, 128), 400: (2, 32, 128)}
    for steps, workers in product(round_steps, (2, 4, 8)):
        first, alone = (study.loss(Cell(workload, 1, total, rate_factor=factor)) for total in (0, workers * steps))
        ceiling = loss_ceiling(first, alone, 0.18 if (workload, steps) == ("gpt", 25) else 0.1)
        for cell in (Cell(workload, workers, steps, round_time(one), rate_factor=factor) for one in round_steps[steps]):
            assert study.loss(cell) <= ceiling, cell


@pytest.mark.soak
@pytest.mark.parametrize(("workers", "steps"), [(2, 30), (8, 60)])
def test_real_workers_that_outrun_the_outer_get_their_rounds_and_a_low_loss(workers, steps):
    from benchmarks.quality.ceilings import loss_ceiling

    flags = f"--workers={workers}", f"--steps={steps}", f"--port={free_ports(3)[0]}", "--only=default"
    output = run("quality/real_rounds.py", *flags)
    first, alone = map(float, re.search(r"loss from (\S+) to (\S+)\.", output).groups())
    _, loss, rounds, *_ = cells(output, "default")
    assert float(loss) <= loss_ceiling(first, alone, 0.22), output
    assert float(rounds) >= 10, output


@pytest.mark.timeout(3600)
@pytest.mark.soak
def test_fine_tunes_match_one_worker_at_the_default_rate_but_only_data_parallel_at_a_tuned_one():
    import pydoc_data.topics

    from benchmarks.quality.ceilings import loss_ceiling

    table = run("quality/workers.py", f"--text={pydoc_data.topics.__file__}", "--jobs=2", "--max-steps=400")
    rates = (("adapters", "0.0004", "0.008"), ("weights", "0.0001", "0.003"))
    for (data, default, tuned), steps, workers in product(rates, (48, 400), (2, 4, 8)):
        low, high = (cells(table, f"{data} | {rate} | {steps} | {workers}") for rate in (default, tuned))
        first, alone, loss = map(float, low[4:7])
        assert loss <= loss_ceiling(first, alone, 0.1), low
        first, alone, loss = map(float, high[4:7])
        assert loss <= float(high[8]) + 0.1 * (first - alone), high  # data parallel
        if steps == 48:
            assert float(high[9]) <= loss_ceiling(first, alone, 0.35), high  # with a quarter of the batch
        elif data == "adapters":
            assert loss <= loss_ceiling(first, alone, 0.4), high


@pytest.mark.soak  # other tests keep the published losses and the worth of waiting
def test_the_defaults_beat_plain_averaging_in_a_short_run(monkeypatch):
    from benchmarks.quality.cases import AVERAGING, DATA_PARALLEL, ISLES, Trial, Workload
    from benchmarks.quality.training import SYNC, Sources, train

    sources = Sources(None, None, "", Path("/usr/share/datasets/fashion-mnist"))
    workload = Workload("images", 0.004, num_steps=100)
    parallel, isles, averaging = (
        train(Trial(workload, one, 0.004), sources) for one in (DATA_PARALLEL, ISLES, AVERAGING)
    )
    assert isles.loss < (parallel.loss + averaging.loss) / 2 < averaging.loss
    assert isles.num_rounds >= 20
    assert isles.bits_up + isles.bits_down < 64 / 90  # the rounds that a short run waits for come before the bytes
    monkeypatch.setitem(SYNC, ISLES, SYNC[ISLES].model_copy(update={"min_rounds": 0}))
    unwaited = train(Trial(workload, ISLES, 0.004), sources)
    assert unwaited.bits_up + unwaited.bits_down < 64 / 100


@pytest.mark.soak  # the next test trains a GPT too
def test_two_learners_pretrain_a_gpt_as_well_as_data_parallel():
    from benchmarks.quality.cases import DATA_PARALLEL, ISLES, Sources, Trial, Workload
    from benchmarks.quality.training import train

    workload, sources = Workload("code", 0.008, num_learners=2, num_steps=250), Sources(None, None, "", Path())
    parallel, isles = (train(Trial(workload, method, 0.008), sources).loss for method in (DATA_PARALLEL, ISLES))
    assert isles < 1.02 * parallel < math.log(256) / 2


@pytest.mark.soak
@pytest.mark.timeout(400)
def test_a_short_sweep_prints_its_table_and_saved_runs_are_skipped(tmp_path):
    arguments = ("quality/run.py", "--short", "--only=gpt-adamw-2", f"--json={tmp_path}/runs.json")
    first, second = run(*arguments), run(*arguments)
    assert "CPU seconds" in first
    assert "CPU seconds" not in second
    assert cells(first, "gpt-adamw-2 | isles") == cells(second, "gpt-adamw-2 | isles")


@pytest.mark.parametrize(
    ("flags", "ratio", "code", "text"),
    [
        (["--only=gpt-muon"], 1.06, 0, "Limits met: 1 of 1"),
        (["--only=gpt-muon"], 1.06, 0, "Ceilings not checked: gpt-adamw"),
        (["--only=gpt-muon"], 1.08, 1, "gpt-muon-4, isles: the loss over data parallel's is 1.08, and must be below"),
        (["--only=sine"], 1, 1, "sine-adamw-4: the loss is 1, and must be below 0.0135"),
        (["--only=lora", f"--fine-tuning-text={find_spec('pydoc_data.topics').origin}"], 1.04, 1, "lora-adamw-4"),
        (["--only=lora", f"--fine-tuning-text={__file__}"], 2, 0, "no limits"),
        (["--only=gpt-muon", f"--text={__file__}"], 2, 0, "no limits"),
        (["--only=gpt-muon", "--no-sweep"], 2, 0, "no limits"),
        (["--only=gpt-muon", "--no-runs"], 2, 0, "no limits"),
    ],
)
def test_the_command_fails_if_a_published_row_misses_its_ceiling(monkeypatch, capsys, flags, ratio, code, text):
    from benchmarks.quality import run as command

    def train(workloads, results, _sources, num_jobs, **_):
        [workload] = workloads
        while num_jobs and (trial := next(command.missing(workload, results), None)):
            loss = (ratio if trial.method == "isles" else 1) + abs(math.log(trial.rate / workload.rate))
            results.add(command.Run(trial.key, trial.seed, loss, bits_up=1))

    monkeypatch.setattr(sys, "argv", ["run.py", *flags])
    monkeypatch.setattr(command, "train_missing", train)
    assert command.main() == code
    assert text in capsys.readouterr().out.partition("CPU minutes")[2]
