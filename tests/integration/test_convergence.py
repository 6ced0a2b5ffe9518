"""The saved results of the studies on the virtual clock, and its fleet of models."""

from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(ROOT))


def test_difference_averages_over_common_seeds() -> None:
    from benchmarks.convergence.results import difference

    found = difference({1: 2.02, 2: 2.0, 3: 9.0}, {1: 2.0, 2: 2.0, 4: 1.0})
    assert found is not None
    assert (found.percent, found.num_seeds) == (pytest.approx(0.5), 2)
    assert found.standard_error == pytest.approx(0.5)
    assert str(found) == "+0.50 ± 0.50 %"


def test_difference_with_one_or_no_common_seed() -> None:
    from benchmarks.convergence.results import difference

    assert str(difference({1: 2.02}, {1: 2.0})) == "+1.00 %"
    assert difference({1: 2.0}, {2: 2.0}) is None


def test_diverged_run_is_saved_and_reported(tmp_path: Path) -> None:
    from benchmarks.convergence.results import Results, Run, difference

    results = Results({"num_learners": 2})
    results.add(Run("one", 1, float("inf")))
    results.save(tmp_path / "runs.json")
    kept = Results.load(tmp_path / "runs.json", {"num_learners": 2})
    assert kept.runs == results.runs
    assert str(difference(kept.losses("one"), {1: 2.0})) == "diverges"


def test_results_of_another_size_are_refused(tmp_path: Path) -> None:
    from benchmarks.convergence.results import Results

    Results({"num_learners": 2}).save(tmp_path / "runs.json")
    with pytest.raises(SystemExit, match="name another file or equal sizes"):
        Results.load(tmp_path / "runs.json", {"num_learners": 8})


def test_batched_gradients_match_per_learner_gradients() -> None:
    import torch

    from benchmarks.convergence.fleet import Fleet
    from isles.workers.trainer.tasks.discovery import load_task

    task = load_task("gpt", {"layers": 1, "width": 16, "heads": 2, "context": 16, "batch_size": 2})
    fleet = Fleet(task, seed=1, num_members=3)
    batches = [task.batches({shard: 0}, seed=1).next_batch() for shard in range(3)]
    fleet.values[1] += 0.01
    fleet.begin(1, batches[1])
    fleet.begin(2, batches[2])
    fleet.end(2)
    for member in (1, 2):
        alone = task.build_model(1)
        alone.load_state_dict(fleet.models[member].state_dict())
        task.loss(alone, batches[member]).backward()
        torch.nn.utils.clip_grad_norm_(alone.parameters(), task.gradient_norm_max)
        for one, other in zip(alone.parameters(), fleet.models[member].parameters(), strict=True):
            torch.testing.assert_close(one.grad, other.grad)
    assert all(not one.grad.any() for one in fleet.models[0].parameters())
