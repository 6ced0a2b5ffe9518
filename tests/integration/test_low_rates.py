"""At a rate that is low on purpose, several workers move the weights about as far as one process."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from torch.nn.utils import parameters_to_vector

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.long
@pytest.mark.parametrize(
    ("data", "num_steps", "counts", "min_rounds", "ratio_max"),
    [
        ("table", 192, (2, 32), None, 1.4),
        pytest.param("table", 1280, (2, 8, 32), None, 1.4, marks=pytest.mark.soak),
        pytest.param("converged", 1280, (2, 8), None, 1.4, marks=pytest.mark.soak),
        pytest.param("converged", 1280, (32,), 0, 1.5, marks=pytest.mark.soak, id="known miss with 32 workers"),
        pytest.param("converged", 1280, (32,), None, 1.7, marks=pytest.mark.soak, id="larger miss if they wait"),
    ],
)
def test_simulated_learners_move_as_far_as_one(monkeypatch, data, num_steps, counts, min_rounds, ratio_max):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.convergence.cases import EVEN
    from benchmarks.convergence.simulator import Simulator
    from benchmarks.quality.cases import ISLES, Trial, Workload
    from benchmarks.quality.training import SYNC, data_parallel, features_of, make_task

    task = make_task(Trial(Workload(data, 5e-7), ISLES, 5e-7), None)
    first = parameters_to_vector(task.build_model(2).parameters())

    def distance(model):
        return (parameters_to_vector(model.parameters()) - first).norm().item()

    alone = distance(data_parallel(task, num_learners=1, num_steps=num_steps, seed=2, shards_each=1)[0])
    sync, ratios = SYNC[ISLES].model_copy(update={"min_rounds": min_rounds}), {}
    for count in counts:
        sizes = {"num_learners": count, "num_steps": num_steps // count, "seed": 2, "spread": EVEN}
        simulator = Simulator(task, sync, features=features_of(ISLES), **sizes)
        simulator.run()
        ratios[count] = round(distance(simulator.fleet.models[0]) / alone, 2)
    print(data, ratios)  # noqa: T201
    assert all(0.75 <= ratio <= ratio_max for ratio in ratios.values())


@pytest.mark.long
@pytest.mark.parametrize(
    ("optimizer", "rate", "num_steps", "far_link_steps", "ratios"),
    [
        pytest.param("sgd", 1e-4, 1600, 0.5, (0.8, 1.05), id="boosted"),
        pytest.param("adamw", 1e-5, 400, 12, (1.1, 1.3), id="two become stragglers"),
    ],
)
@pytest.mark.in_ci("two become stragglers")
def test_the_outers_corrections_keep_that_distance(monkeypatch, optimizer, rate, num_steps, far_link_steps, ratios):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.convergence.simulator import Machine
    from benchmarks.quality.scorecard import trial_of
    from benchmarks.quality.scorecard_cases import NEAR, case, fleet
    from benchmarks.quality.training import data_parallel, make_simulator, make_task, timing_of

    machines = fleet(num_steps, NEAR, NEAR, *[Machine(1, far_link_steps)] * 2)
    trial = trial_of(case("low", "piecewise", rate, optimizer=optimizer, **machines))
    task, sizes = make_task(trial, None), {"seed": 2, "shards_each": 1}
    timing = timing_of(trial.workload)
    simulator = make_simulator(trial, task, num_learners=4, num_steps=num_steps // 4, **timing, **sizes)
    simulator.run()
    alone = data_parallel(task, num_learners=1, num_steps=num_steps, **sizes)[0]
    first, one, several = (
        parameters_to_vector(model.parameters()) for model in (task.build_model(2), alone, simulator.fleet.models[0])
    )
    assert ratios[0] <= ((several - first).norm() / (one - first).norm()).item() <= ratios[1]


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("kind", "batch_size", "ratio_max", "slack"),
    [
        pytest.param("bert", 4, 2.2, 0.05, id="bert"),
        pytest.param("distilbert", 4, 1.85, 0.1, id="distilbert"),
        pytest.param("dpo", 1, 1.4, 0.25, id="dpo"),
    ],
)
def test_eight_workers_keep_their_published_loss(tmp_path, kind, batch_size, ratio_max, slack):
    """The BERTs' rates are near enough to the limit to get the usual outer step, which moves further."""
    script = [sys.executable, "-P", ROOT / "tests/support/low_rate_script.py", kind, "2"]
    up = [Path(sys.executable).with_name("isles"), "up", tmp_path / "run", "--workers=8", "--port=0", "--"]

    def train(mode, *launcher):
        result = tmp_path / f"{mode}.json"
        command = [*launcher, *script, str(batch_size), mode, result]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(result.read_text())

    alone, several = train("alone"), train("worker", *up)
    ratio = several["distance"] / alone["distance"]
    print(f"{kind}: {ratio:.2f} times the distance; {alone=}, {several=}")  # noqa: T201
    assert 0.75 <= ratio <= ratio_max
    assert several["loss"] < alone["loss"] + slack * (alone["first_loss"] - alone["loss"])
