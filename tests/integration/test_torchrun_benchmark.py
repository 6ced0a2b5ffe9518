"""The comparison with torchrun gives both systems the same kills, and accounts for all of their time."""

import json
import math
import subprocess
import sys
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _importable(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))


@pytest.fixture
def plan(_importable):
    from benchmarks.torchrun.plan import Plan

    return Plan(
        system="isles",
        kill_seconds=30.0,
        machines=4,
        steps=600,
        pace_seconds=0.1,
        start_seconds=3.0,
        down_seconds=10.0,
        megabits=1000.0,
        milliseconds=2.0,
        rate=0.004,
        seed=2,
        rendezvous="",
        text="",
    )


def test_the_kills_depend_on_the_seed_and_not_on_the_system(plan):
    from benchmarks.torchrun.plan import outages_of

    assert outages_of(plan) == outages_of(replace(plan, system="torchrun"))
    assert outages_of(plan) != outages_of(replace(plan, seed=3))
    assert outages_of(replace(plan, kill_seconds=0)) == []


def test_each_period_has_one_kill_which_spares_the_first_machine(plan):
    from benchmarks.torchrun.plan import outages_of

    outages = outages_of(plan)
    assert [outage.killed_at // 30 for outage in outages] == list(range(120))
    assert {outage.machine for outage in outages} == {1, 2, 3}
    assert all(outage.returns_at == outage.killed_at + 10 for outage in outages)


def test_a_machine_that_is_down_is_not_killed_again(plan):
    from benchmarks.torchrun.plan import outages_of

    outages = outages_of(replace(plan, kill_seconds=2.0))[:50]
    pairs = [(first, second) for first, second in combinations(outages, 2) if first.machine == second.machine]
    assert pairs
    assert all(first.returns_at <= second.killed_at for first, second in pairs)


@pytest.mark.parametrize(("kill_seconds", "cost_seconds", "steps"), [(100, 0.01, 10), (25, 0.04, 10), (0, 0.01, 0)])
def test_the_checkpoint_interval_follows_youngs_formula(plan, kill_seconds, cost_seconds, steps):
    from benchmarks.torchrun.plan import checkpoint_interval

    assert checkpoint_interval(replace(plan, kill_seconds=kill_seconds), cost_seconds) == steps


def test_goodput_counts_only_the_steps_in_the_final_model(plan):
    from benchmarks.torchrun.accounting import Event, account
    from benchmarks.torchrun.plan import Outage

    first = [Event("step", at) for at in (1, 2, 3, 7, 8, 9, 10)] + [Event("checkpoint", 8, 0.5), Event("finished", 10)]
    second = [Event("relaunch", -1), *(Event("step", at) for at in (1, 2, 3, 8, 9, 11))]
    outages = [Outage(1, 3.5, 5.5), Outage(1, 9, 11), Outage(1, 20, 22)]
    found = account(replace(plan, machines=2, steps=5, pace_seconds=1.0), outages, [first, second])
    shares = (found.goodput, found.down, found.discarded, found.checkpoints, found.waiting)
    assert shares == pytest.approx((10 / 20, 3 / 20, 2 / 20, 1 / 20, 4 / 20))
    assert (found.seconds, found.num_kills, found.num_relaunches) == (10, 2, 0)
    assert (found.pauses, found.rejoins) == ([3], [2.5])


def test_a_machine_that_is_killed_again_before_its_first_step_has_one_rejoin(plan):
    from benchmarks.torchrun.accounting import Event, account
    from benchmarks.torchrun.plan import Outage

    journals = [[Event("finished", 10)], [Event("step", 7)]]
    assert account(replace(plan, machines=2), [Outage(1, 1, 2), Outage(1, 3, 4)], journals).rejoins == [3]


def test_a_journal_ignores_a_line_that_is_still_being_written(tmp_path):
    from benchmarks.torchrun.accounting import Journal

    journal = Journal(tmp_path, 0)
    journal.add("checkpoint", 0.5)
    with next(tmp_path.iterdir()).open("a") as file:
        file.write('["st')
    assert [(event.kind, event.seconds) for event in journal.events()] == [("checkpoint", 0.5)]


@pytest.mark.parametrize(("target", "seconds"), [(4.0, 10), (2.75, 15), (2.0, 40)])
def test_the_time_to_a_loss_is_that_of_its_first_crossing(target, seconds):
    from benchmarks.torchrun.accounting import seconds_to_reach

    assert seconds_to_reach([(10, 3.0), (20, 2.5), (30, 2.9), (40, 2.0)], target) == seconds


def test_training_continues_exactly_from_the_baselines_checkpoint(tmp_path):
    from benchmarks.torchrun.training import load_checkpoint, save_checkpoint

    def step(model, optimizer):
        model(torch.ones(3)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    models = [torch.nn.Linear(3, 2), torch.nn.Linear(3, 2)]
    saved, restored = [(model, torch.optim.AdamW(model.parameters(), lr=0.1)) for model in models]
    step(*saved)
    save_checkpoint(tmp_path / "checkpoint", *saved, 12)
    assert load_checkpoint(tmp_path / "checkpoint", *restored) == 12
    step(*saved)
    step(*restored)
    torch.testing.assert_close(models[0].state_dict(), models[1].state_dict(), rtol=0, atol=0)


def run(path, *flags):
    """Return the benchmark's output, and its results by system and time between kills."""
    command = [sys.executable, "-P", ROOT / "benchmarks" / "torchrun" / "run.py", f"--json={path}", *flags]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "nothing was measured" not in done.stdout, done.stdout
    results = json.loads(path.read_text())
    return done.stdout, {
        (result["settings"]["system"], result["settings"]["kill_seconds"]): result for result in results
    }


@pytest.mark.soak
@pytest.mark.parametrize("system", ["torchrun", "isles"])
def test_a_short_run_learns_through_a_kill(tmp_path, system):
    _, results = run(tmp_path / "runs.json", "--short", f"--only={system}")
    result = results[system, 9]
    assert result["account"]["num_kills"] >= 1
    assert 0 < result["account"]["goodput"] < 1 - result["account"]["down"]
    assert result["curve"][-1][1] < math.log(256) - 1
    if system == "torchrun":
        assert result["account"]["pauses"], "the survivor restarts too"
    output, saved = run(tmp_path / "runs.json", "--short", f"--only={system}")
    assert "Measuring" not in output
    assert saved == results


@pytest.mark.parametrize(
    ("kills", "goodput", "loss", "code"),
    [(20, 0.8, 2.09, 0), (20, 0.7, 2, 1), (20, 0.8, 2.11, 1), (20, 0.8, math.nan, 1), (0, 0.6, 2, 0)],
)
def test_with_kills_isles_must_have_more_goodput_and_a_similar_loss(kills, goodput, loss, code):
    from benchmarks.torchrun.run import exit_code, limits

    def result(system, goodput, loss):
        settings = {"system": system, "kill_seconds": 20}
        return {"settings": settings, "account": {"goodput": goodput, "num_kills": kills}, "curve": [(60, loss)]}

    assert exit_code(limits([result("isles", goodput, loss), result("torchrun", 0.7, 2)])) == code
