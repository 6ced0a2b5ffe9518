"""Links with a bandwidth on the virtual clock, and the table of long runs."""

from pathlib import Path

import pytest
import torch

from isles.ops.planning.capacity.forecast import forecast, planned_round
from isles.ops.planning.capacity.settings import PlanSettings
from isles.proto.rules.automatic import AUTOMATIC
from isles.proto.rules.transfers import MESSAGE_BYTES
from isles.proto.run.features import merge_features
from isles.proto.run.record import SyncSettings

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _benchmarks(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).resolve().parents[2]))


def simulate(round_time, num_steps):
    from benchmarks.convergence.simulator import Simulator
    from benchmarks.quality.problems import WIDTH, LearningRateSchedule, Problem, ProblemTask, vectors

    def network():
        return torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(16)))

    task = ProblemTask(Problem(network, vectors, torch.tanh), LearningRateSchedule(0.001), "adamw")
    sizes = {"num_learners": 2, "num_steps": num_steps, "seed": 0, "spread": 0}
    features = merge_features(AUTOMATIC)
    simulator = Simulator(task, SyncSettings(num_fragments=16), features=features, round_time=round_time, **sizes)
    simulator.run()
    return simulator


def test_a_slow_link_is_busy_and_has_the_planned_interval_and_delay():
    from benchmarks.convergence.simulator import RoundTime

    simulator = simulate(RoundTime(0, step_seconds=0.25, model_steps=30), 900)
    gbit = (1.35e6 + 8 * 16 * MESSAGE_BYTES) / 1e9 / 7.5
    links = {"up_gbit": gbit, "down_gbit": gbit, "round_trip_seconds": 0}
    job = PlanSettings(parameters=10**6, num_fragments=16, sites=2, step_seconds=0.25, **links)
    planned, last = forecast(job, 0), simulator.rounds[0]
    assert (last.recipe.interval_steps, last.recipe.interval_limit) == (planned.interval_steps, "link") == (38, "link")
    assert 0.7 < 30 * last.version / simulator.duration < 0.9
    delay = planned_round(job, 0, planned.codec).learners[0].costs.payload_seconds
    assert simulator.learners[0].wait.round_seconds == pytest.approx(delay, rel=0.3)
    assert 900 / simulator.duration > 0.95


@pytest.mark.soak
def test_the_overhead_takes_time_and_sets_the_interval():
    from benchmarks.convergence.simulator import RoundTime

    simulator = simulate(RoundTime(overhead_steps=0.3), 400)
    assert simulator.rounds[0].recipe.interval_limit == "overhead"
    assert 0.95 < 400 / simulator.duration < 0.98


def test_one_pass_gives_each_learner_its_own_gradient():
    from benchmarks.convergence.simulator import Simulator
    from benchmarks.convergence.stacked import Fleet, StackedFleet
    from benchmarks.quality.training import gpt_task

    task, gradients = gpt_task(None, 0.004, "adamw"), []
    for kind in (Fleet, StackedFleet):
        fleet = Simulator(task, SyncSettings(), num_learners=3, num_steps=1, seed=0, spread=0, fleet_class=kind).fleet
        fleet.values += 0.05 * torch.randn(fleet.values.shape, generator=torch.Generator().manual_seed(0))
        fleet.end(0)
        gradients.append(fleet.gradients)
    assert gradients[0].norm(dim=1).min() > 0.1
    torch.testing.assert_close(*gradients)


def speed_ups(workload, workers, steps, **options):
    from benchmarks.quality.long_runs import Results, Study, table

    _, *rows = table(Study(None, Results({}), [4], **options), [workload], [workers], steps)
    return [float(row.split("|")[-2]) for row in rows]


@pytest.mark.soak
def test_a_slow_link_makes_a_tiny_run_slower_than_one_machine():
    fast, slow = speed_ups("deep-gpt", 2, 40, rate_factors=[1])
    assert 0 < slow < min(1, fast)


def test_a_loss_that_one_machine_never_reaches_counts_as_its_best_run():
    from benchmarks.quality.speed_up import steps_alone

    assert steps_alone(0.5, lambda steps: 1 + abs(steps - 800)) == 800


@pytest.mark.parametrize(
    ("speed_up", "flags", "code"), [(11.2, [], 0), (11.0, [], 1), (1, ["--steps=40"], 0), (1, ["--workers=4"], 0)]
)
def test_the_command_fails_if_eight_workers_lose_their_speed_up(monkeypatch, tmp_path, speed_up, flags, code):
    from benchmarks.quality import long_runs
    from benchmarks.quality.speed_up import Figures

    monkeypatch.setattr("sys.argv", ["long_runs.py", *flags])
    monkeypatch.setattr(long_runs, "LIBRARY", tmp_path)
    monkeypatch.setattr(long_runs, "configure_process", lambda: None)
    monkeypatch.setattr(long_runs.Study, "measure", lambda *_: Figures(1, speed_up, speed_up))
    monkeypatch.setattr(long_runs.Study, "best_loss", lambda *_: 1)
    assert long_runs.main() == code
