"""A loop around `Learner.step` is refused if it goes by its own count of steps."""

import signal

import pytest
from torch.optim import lr_scheduler as lr
from torch.optim.swa_utils import SWALR

from isles import Budget
from isles.proto.errors import ScriptError
from isles.workers.learner.checks import own_counts
from support.loop_scripts import Script
from support.wait import until

pytestmark = pytest.mark.long


def start(cluster, num_peers=1, tokens=10_000, **options):
    script = Script(cluster, budget=Budget(tokens=tokens), **options)
    script.learner.start()
    for number in range(num_peers):
        Script(cluster, f"peer-{number}").learner.start()
    until(lambda: script.learner.workload and script.learner.workload.num_peers == num_peers, "the peers")
    return script


def train(script, rate_at, num_steps=20):
    for step in range(num_steps):
        script.rate = rate_at(step)
        script.train()
        script.learner.step(1)
    return script.learner.num_steps


def test_a_rate_that_is_lowered_by_hand_is_refused(loop_cluster):
    with pytest.raises(ScriptError, match=r"lowers its learning rate by hand.*learner\.steps"):
        train(start(loop_cluster), lambda step: 0.01 * (1 - step / 10_000))


@pytest.mark.parametrize(
    ("rate_at", "shown"),
    [(lambda step: 0.01 * (1 - step / 10_000), range(20)), (lambda step: 0.01 if step < 10 else 0.001, [0])],
    ids=["in every step", "once"],
)
def test_showing_the_progress_lifts_no_refusal(loop_cluster, rate_at, shown):
    script, lines = start(loop_cluster), []

    def show_and_set(step):
        if step in shown:
            lines.append((script.learner.progress, script.learner.merged_progress, script.learner.budget_reached))
        return rate_at(step)

    with pytest.raises(ScriptError, match="lowers its learning rate by hand"):
        train(script, show_and_set)


def test_a_drop_at_a_progress_passes(loop_cluster):
    script = start(loop_cluster, tokens=100)
    assert train(script, lambda _: 0.01 if script.learner.progress < 0.1 else 0.001) == 20
    assert script.rate == 0.001


def test_schedulers_that_the_script_steps_one_after_another_are_refused(loop_cluster):
    def make(one):
        return [lr.CosineAnnealingLR(one, 100), SWALR(one, 0.001)]

    script = start(loop_cluster, 0, scheduler=make, scheduler_steps=100)
    with pytest.raises(ScriptError, match=r"steps CosineAnnealingLR without SWALR.*SequentialLR"):
        train(script, lambda _: script.scheduler[0].step() or script.rate, 3)


@pytest.mark.parametrize("reason", ["alone", "warm-up", "progress", "own", "plateau"])
def test_other_changes_of_the_rate_pass(loop_cluster, reason):
    options = {"own": {"scheduler_steps": "own"}, "plateau": {"scheduler": lr.ReduceLROnPlateau}}.get(reason, {})
    script = start(loop_cluster, int(reason != "alone"), **options)
    rates = {"warm-up": lambda step: step / 1000, "progress": lambda _: 0.01 * (1 - script.learner.progress)}
    assert train(script, rates.get(reason, lambda step: 0.01 * 0.9**step)) == 20


def test_a_loop_that_is_stopped_beyond_the_end_of_its_run_is_refused_at_once(loop_cluster):
    script = start(loop_cluster, tokens=20)
    train(script, lambda _: 0.01)
    until(lambda: script.learner.flush() and script.learner.is_finished, "the end")
    train(script, lambda _: 0.01, 1)
    script.learner.engine.signals.received = signal.SIGTERM
    with pytest.raises(ScriptError, match="spent its budget, but this loop goes on"):
        train(script, lambda _: 0.01, 1)
    script.learner.engine.signals.received = 0


def test_a_loop_that_ignores_the_end_of_its_run_is_refused(loop_cluster, monkeypatch):
    monkeypatch.setattr(own_counts, "LATE_SECONDS", 0)
    script = start(loop_cluster, tokens=20)
    with pytest.raises(ScriptError, match="spent its budget, but this loop goes on"):
        until(lambda: not train(script, lambda _: 0.01, 1), "the refusal")


@pytest.mark.parametrize("num_steps", [12, 30], ids=["stopped early", "ran out"])
def test_a_loop_that_runs_out_long_before_its_schedule_is_refused(loop_cluster, num_steps):
    script = start(loop_cluster, 0, scheduler=lambda one: lr.CosineAnnealingLR(one, 30), scheduler_steps=30)
    for _ in range(num_steps):
        script.train()
        script.scheduler.step()
        script.learner.step(1)
    if num_steps < 30:
        assert script.learner.drain()
    else:
        with pytest.raises(ScriptError, match=r"all 30 steps of its scheduler, but at 0\.3% of the budget"):
            script.learner.load_final_weights()


@pytest.mark.parametrize(
    ("make", "call"),
    [
        (lambda one: lr.OneCycleLR(one, 0.1, epochs=4, steps_per_epoch=10), lambda one, _: one.step()),
        (lambda one: lr.CosineAnnealingWarmRestarts(one, 1), lambda one, step: one.step(step / 10)),
    ],
    ids=["one cycle", "fractional epochs"],
)
def test_a_length_in_epochs_does_not_coarsen_a_schedule_that_moves_in_each_step(loop_cluster, make, call):
    alone, script = Script(scheduler=make), start(loop_cluster, 0, 40, scheduler=make, scheduler_steps=4)
    for step in range(1, 40):
        for one in (alone, script):
            one.train()
            call(one.scheduler, step)
        script.learner.step(1)
    assert script.rates == pytest.approx(alone.rates)


def test_a_scheduler_that_follows_the_given_one_in_mid_run_is_refused(loop_cluster):
    script = start(loop_cluster, 0, scheduler=lr.LinearLR, scheduler_steps=100)
    for _ in range(3):
        script.train()
        script.learner.step(1)
    later = lr.ExponentialLR(script.optimizer, 0.9)
    script.train()
    later.step()
    with pytest.raises(ScriptError, match="not given: ExponentialLR"):
        script.learner.step(1)


def test_with_a_plateau_scheduler_all_workers_validate(loop_cluster):
    scripts = [Script(loop_cluster, name, lr.ReduceLROnPlateau, budget=Budget(tokens=100)) for name in "abc"]
    for script in scripts:
        script.learner.start()
    watches = [script.learner.engine.parts.comm_thread.watch for script in scripts]
    until(lambda: sum(watch.validates_for_site for watch in watches) == 1, "the choice of one worker")
    assert all(script.learner.is_validation_due for script in scripts)


@pytest.mark.filterwarnings("ignore:Detected call of")  # torch steps the inner sequence in the constructor
@pytest.mark.parametrize("milestones", [(0, 4), (3, 4)])
def test_a_nested_sequence_rewinds_to_its_own_start(milestones):
    from isles.workers.learner.rates.schedulers import DrivenScheduler

    def make(one):
        inner = lr.SequentialLR(one, [lr.LinearLR(one, 0.1), lr.ExponentialLR(one, 0.5)], [milestones[0]])
        return lr.SequentialLR(one, [inner, lr.ConstantLR(one, 0.3)], [milestones[1]])

    script = Script(scheduler=make)
    driven, rates = DrivenScheduler(script.scheduler), []
    for _ in range(2):
        rates.append([driven.advance_to(step) or script.rate for step in range(8)])
        driven.rewind()
    assert rates[1] == pytest.approx(rates[0])
