"""Without `share`, `Learner.epochs` gives each epoch to one worker, and its body is that of one machine."""

import copy
import threading
from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lr

from isles import Budget, Learner
from isles.proto.errors import ScriptError
from isles.proto.messages import Finish, LowerBudget, RaiseBudget
from isles.workers.learner.rates.timm_schedulers import TimmScheduler
from support.loop_scripts import INPUTS, Script, are_equal, loader, together
from support.wait import WAIT_SECONDS, until

pytestmark = pytest.mark.long


def train(script, num_epochs, data=None, meet=lambda: None, after_step=lambda *_: None):
    """Return each epoch with the number of its batches, and the model at the last batch of the last epoch."""
    epochs, saved, data = [], None, loader(80, shuffle=True) if data is None else data
    for epoch in script.learner.epochs(num_epochs):
        for index, [rows] in enumerate(data):
            meet()
            script.learner.report(loss=script.train(rows))
            after_step(epoch, index)
            if (epoch, index) == (num_epochs - 1, len(data) - 1):
                saved = script.state()
        epochs.append((epoch, index + 1))
    return epochs, saved


def numbers(epochs):
    return [epoch for epoch, _ in epochs]


def leave_at(script, num_epochs, place, error):
    def fail(*present):
        if present == place:
            raise error

    with suppress(error):
        train(script, num_epochs, after_step=fail)


def test_each_epoch_goes_to_one_worker_and_the_last_one_saves_the_final_weights(loop_cluster):
    scripts = [Script(loop_cluster, name) for name in "abc"]
    results = together(scripts, lambda script, meet: train(script, 10, meet=meet))
    assert {one for epochs, _ in results for one in epochs} == {(epoch, 10) for epoch in range(10)}
    assert sum(script.learner.num_steps for script in scripts) == 100
    [saved] = [one for _, one in results if one is not None]
    assert are_equal(saved, *(script.state() for script in scripts))


@pytest.mark.parametrize("data", [loader(80), loader(8), [[None]] * 7], ids=["loader", "one batch", "list"])
def test_a_lone_worker_trains_every_step_and_needs_no_further_pass(loop_cluster, data):
    script, counts = Script(loop_cluster), []
    epochs, saved = train(script, 4, data, after_step=lambda *_: counts.append(script.learner.step_number))
    assert epochs == [(epoch, len(data)) for epoch in range(4)]
    assert counts == list(range(1, 4 * len(data) + 1))
    assert script.learner.num_steps == script.learner.step_number == 4 * len(data)
    assert are_equal(saved, script.state())
    assert loop_cluster.status().progress == 1


def test_a_growing_data_set_trains_all_its_rows(loop_cluster):
    script = Script(loop_cluster)
    for epoch in script.learner.epochs(4):
        for [rows] in loader(16 << epoch):
            script.train(rows)
    assert (script.learner.num_steps, len(script.rates)) == (30, 30)


def test_an_epoch_that_is_shorter_than_foreseen_is_followed_by_a_pass_on_the_final_weights(loop_cluster):
    script, seen = Script(loop_cluster), []
    for epoch in script.learner.epochs(3):
        for _ in range(8 - epoch):
            script.train()
        seen.append((epoch, script.state()))
    assert numbers(seen) == [0, 1, 2, 2]
    assert are_equal(seen[-1][1], script.state())


def test_a_slow_worker_keeps_its_one_epoch_while_the_other_takes_the_rest(loop_cluster):
    slow, quick = Script(loop_cluster, "slow"), Script(loop_cluster, "quick")
    is_nearly_done = threading.Event()

    def after_step(script, epoch, index):
        if script is slow:
            assert is_nearly_done.wait(WAIT_SECONDS)
        elif (epoch, index) == (5, 8):
            is_nearly_done.set()

    (few, _), (many, saved) = together(
        [slow, quick], lambda one, meet: train(one, 6, meet=meet, after_step=lambda *at: after_step(one, *at))
    )
    assert (len(few), set(numbers(few + many))) == (1, set(range(6)))
    assert are_equal(saved, slow.state(), quick.state())


def test_a_killed_workers_epoch_is_trained_again_and_a_late_worker_saves_the_final_weights(loop_cluster):
    leave_at(Script(loop_cluster), 4, (2, 5), KeyError)
    epochs, saved = train(Script(loop_cluster), 4)
    assert epochs[0] == (2, 10)
    assert epochs[-1] == (3, 10)
    late, late_saved = train(Script(loop_cluster, "late"), 4)
    assert late == [(3, 10)]
    assert are_equal(saved, late_saved)


def test_a_stop_ends_the_epoch_at_once_and_returns_it(loop_cluster):
    stops = []
    script = Script(loop_cluster, should_stop=lambda: bool(stops))
    epochs, _ = train(script, 6, after_step=lambda *at: at == (1, 2) and stops.append(True))
    assert epochs == [(0, 10), (1, 4)]
    assert numbers(train(Script(loop_cluster, "b"), 6)[0]) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (Finish(), [(0, 10), (1, 4), (3, 1)]),
        (RaiseBudget(budget=Budget(tokens=8_000_000)), [(epoch, 10) for epoch in (0, 1, 1, 1, 2, 2, 3, 3)]),
    ],
    ids=["finished", "doubled"],
)
def test_a_changed_budget_acts_within_the_epoch(loop_cluster, change, expected):
    script, changes = Script(loop_cluster), [change]
    learner = script.learner

    def after_step(*place):
        if place == (1, 2) and changes:
            loop_cluster.ask(changes.pop())
            until(lambda: learner.is_finished or learner.record.budget.tokens != 4_000_000, "the change")

    assert train(script, 4, after_step=after_step)[0] == expected


def test_a_cooldown_lowers_the_rate_and_ends_within_the_epoch(loop_cluster):
    script = Script(loop_cluster, scheduler=lambda one: lr.ConstantLR(one, 1.0))
    learner, rates = script.learner, []

    def after_step(*place):
        rates.append(script.rate)
        script.scheduler.step()
        if place == (1, 2):
            loop_cluster.ask(LowerBudget(cooldown=0.1))
            until(lambda: learner.record.budget_cuts, "the cooldown")

    data = loader(160, batch_size=2)  # the worker trains on for the few steps in which its last work is merged
    epochs, _ = train(script, 20, data, after_step=after_step)
    assert (numbers(epochs), epochs[1][1] < len(data)) == ([0, 1, 19], True)
    assert min(rates) < 0.005


def test_an_early_end_leaves_batches_to_a_script_that_calls_next(loop_cluster):
    script = Script(loop_cluster)
    for _ in script.learner.epochs(4):
        batches = iter(loader(80))
        for _ in range(10):
            script.train(*next(batches))
            script.learner.finish()
    assert script.learner.num_steps == 2


def test_an_outage_does_not_hold_up_the_next_epoch(loop_cluster):
    script = Script(loop_cluster)

    def after_step(*place):
        if place == (1, 7):
            loop_cluster.kill_broker()
        if place == (2, 0):
            loop_cluster.start_broker()

    assert numbers(train(script, 12, after_step=after_step)[0])[:12] == list(range(12))


SCHEDULERS = {
    "by step": lambda one: lr.OneCycleLR(one, 0.02, total_steps=60),
    "by epoch": lambda one: lr.SequentialLR(one, [lr.LinearLR(one, 0.1, 1, 2), lr.CosineAnnealingLR(one, 4)], [2]),
    "by number": lambda one: lr.CosineAnnealingWarmRestarts(one, 6),
    "by fraction": lambda one: lr.CosineAnnealingWarmRestarts(one, 2),
}


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_each_epoch_has_the_rates_and_step_numbers_of_one_machine(loop_cluster, kind):
    def run(script, epochs, meet=lambda: None):
        rates = {}
        for epoch in epochs:
            for index, [rows] in enumerate(loader(80, shuffle=True)):
                meet()
                rates.setdefault((epoch, index), script.rate)
                script.train(rows)
                assert not hasattr(script, "learner") or script.learner.step_number == 10 * epoch + index + 1
                if kind in ("by step", "by fraction"):
                    script.scheduler.step(*[epoch + (index + 1) / 10] * (kind == "by fraction"))
            if kind in ("by epoch", "by number"):
                script.scheduler.step(*[epoch + 1] * (kind == "by number"))
        return rates

    expected = run(Script(scheduler=SCHEDULERS[kind]), range(6))
    scripts = [Script(loop_cluster, name, SCHEDULERS[kind]) for name in "ab"]
    for rates in together(scripts, lambda script, meet: run(script, script.learner.epochs(6), meet)):
        known = sorted(rates)[kind == "by step" :]  # only the script's first call shows the unit
        assert {at: rates[at] for at in known} == pytest.approx({at: expected[at] for at in known})


def test_accumulation_and_skipped_steps_still_end_in_the_last_epoch(loop_cluster):
    script, seen = Script(loop_cluster), []
    scaler = torch.amp.GradScaler("cpu")
    for epoch in script.learner.epochs(3):
        for index, [rows] in enumerate(loader(160)):
            loss = script.model(INPUTS[rows]).square().mean()
            scaler.scale(loss * (float("inf") if (epoch, index) == (2, 5) else 0.01)).backward()
            if index % 2:
                scaler.step(script.optimizer)
                scaler.update()
                script.optimizer.zero_grad()
        seen.append(epoch)
    assert (seen, script.learner.num_steps) == ([0, 1, 2], 29)


def test_accelerates_accumulation_trains_until_the_last_step(loop_cluster):
    accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True, gradient_accumulation_steps=2)
    script, seen = Script(), []
    model, optimizer, data = accelerator.prepare(script.model, script.optimizer, loader(80))
    learner = Learner(model, optimizer, connect=loop_cluster.transport.connect, sync=loop_cluster.sync)
    loop_cluster.learners.append(learner)
    for epoch in learner.epochs(3):
        for [rows] in data:
            with accelerator.accumulate(model):
                script.backward(rows)
                optimizer.step()
                optimizer.zero_grad()
        seen.append((epoch, learner.num_steps))
    assert seen == [(0, 5), (1, 10), (2, 15)]


def test_a_compiled_step_is_seen(loop_cluster):
    script = Script(loop_cluster)
    script.update = torch.compile(lambda: (script.optimizer.step(), script.optimizer.zero_grad()), backend="eager")
    epochs, saved = train(script, 3)
    assert (numbers(epochs), script.learner.num_steps) == ([0, 1, 2], 30)
    assert are_equal(saved, script.state())


def test_two_optimizers_synchronise_after_the_second(loop_cluster):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    first, second = (torch.optim.SGD(one.parameters(), 0.01) for one in model)
    learner = Learner(model, [first, second], connect=loop_cluster.transport.connect, sync=loop_cluster.sync)
    loop_cluster.learners.append(learner)
    for epoch in learner.epochs(3):
        for index, [rows] in enumerate(loader(40)):
            hidden = model[0](INPUTS[rows])
            model[1](hidden.detach()).square().mean().backward()
            second.step()
            assert learner.num_steps == 5 * epoch + index
            model[1](hidden).square().mean().backward()
            first.step()
            model.zero_grad()
    assert learner.num_steps == 15


@pytest.mark.parametrize("is_by_step", [True, False], ids=["by step", "by epoch"])
def test_an_average_covers_the_other_workers_epochs(loop_cluster, is_by_step):
    def run(script, meet):
        average = torch.optim.swa_utils.AveragedModel(
            script.model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.9)
        )
        options = {"connect": loop_cluster.transport.connect, "sync": loop_cluster.sync}
        script.learner = Learner(script.model, script.optimizer, ema=average, learner=script.name, **options)
        loop_cluster.learners.append(script.learner)
        for _ in script.learner.epochs(12):
            for [rows] in loader(80, shuffle=True):
                meet()
                script.train(rows)
                if is_by_step:
                    average.update_parameters(script.model)
            if not is_by_step:
                average.update_parameters(script.model)
        return int(average.n_averaged) / (10 if is_by_step else 1)

    scripts = [Script(), Script()]
    scripts[0].name, scripts[1].name = "ab"
    assert max(together(scripts, run)) == pytest.approx(12, abs=3.5)


def test_too_few_epochs_for_the_fleet_start_no_run(loop_cluster, monkeypatch):
    monkeypatch.setenv("ISLES_RUN__LEARNERS", "4")
    with pytest.raises(ScriptError, match=r"too few to keep 4 workers busy.*learner\.share"):
        Script(loop_cluster).learner.epochs(11)
    assert not loop_cluster.status().run


def test_a_run_keeps_its_kind_of_epochs(loop_cluster):
    train(Script(loop_cluster), 2)
    script = Script(loop_cluster, "b")
    script.learner.share(loader())
    with pytest.raises(ScriptError, match=r"began without learner\.share"):
        script.learner.epochs(2)


def test_steps_that_cannot_be_seen_are_refused_in_the_first_epoch(loop_cluster):
    script = Script(loop_cluster)
    script.optimizer = copy.copy(script.optimizer)
    with pytest.raises(ScriptError, match=r"sees no call of `step`.*learner\.share"):
        train(script, 4)
    assert len(script.rates) == 10


def test_a_scheduler_that_follows_validations_is_refused(loop_cluster):
    with pytest.raises(ScriptError, match=r"follows validations.*learner\.share"):
        Script(loop_cluster, scheduler=lr.ReduceLROnPlateau).learner.epochs(9)


def test_a_scheduler_that_only_some_epochs_step_is_refused(loop_cluster):
    with pytest.raises(ScriptError, match="did not step StepLR"):
        train(Script(loop_cluster, scheduler=lambda one: lr.StepLR(one, 2)), 4)


def test_a_rate_for_the_next_epoch_is_refused(loop_cluster):
    script = Script(loop_cluster)
    with pytest.raises(ScriptError, match="at the end of epoch 0"):
        train(script, 4, after_step=lambda _, index: index == 9 and setattr(script, "rate", 0.001))


def test_a_call_that_changes_the_model_in_a_single_epoch_is_refused(loop_cluster, monkeypatch):
    monkeypatch.setattr(
        "isles.workers.learner.checks.epoch_changes.find_line",
        lambda finder: "train.py:7" * (getattr(finder, "func", finder).__name__ == "single_epoch_lines"),
    )
    script = Script(loop_cluster)
    with pytest.raises(ScriptError, match=r"Epoch 2 has changed 0\.weight\.requires_grad, and train\.py:7"):
        train(script, 4, after_step=lambda epoch, _: epoch == 2 and script.model[0].requires_grad_(False))


class TimmLike:
    """The interface of timm's schedulers."""

    def __init__(self, optimizer, *, is_by_epoch):
        self.optimizer, self.is_by_epoch = optimizer, is_by_epoch
        optimizer.param_groups[0]["initial_lr"] = 0.01

    def step(self, epoch, metric=None):
        if self.is_by_epoch:
            self.update_groups(0.01 / (1 + epoch))

    def step_update(self, num_updates):
        if not self.is_by_epoch:
            self.update_groups(0.01 / (1 + num_updates))

    def update_groups(self, value):
        self.optimizer.param_groups[0]["lr"] = value


@pytest.mark.parametrize("updates_per_step", [1, 4])
def test_a_scheduler_of_timm_keeps_its_unit_when_the_last_epoch_repeats_lost_steps(updates_per_step):
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), lr=0.01)
    scheduler = TimmLike(optimizer, is_by_epoch=False)
    driver = TimmScheduler(scheduler, 0)
    driver.begin_epoch(7)
    for count, step in enumerate([70, 71, *range(10, 60), 72, 73], start=71):
        driver.move_to(step, is_of_earlier_epoch=step < 70)
        assert step == 70 or optimizer.param_groups[0]["lr"] == 0.01 / (1 + updates_per_step * step)
        scheduler.step_update(updates_per_step * count)


@pytest.mark.parametrize("is_shared", [False, True], ids=["whole", "shared"])
@pytest.mark.parametrize("kind", ["next epoch", "this epoch", "update"])
@pytest.mark.in_ci("next epoch-whole", "this epoch-shared", "update-whole")
def test_a_scheduler_of_timm_has_the_rates_of_one_machine_also_after_a_restart(loop_cluster, kind, is_shared):
    def run(script, stop=8):
        scheduler, rates = script.scheduler, []
        data = script.learner.share(loader(80)) if is_shared else loader(80, shuffle=True)
        with suppress(KeyError):
            for epoch in script.learner.epochs(8):
                if epoch == stop:
                    raise KeyError
                num_updates = 10 * epoch
                for [rows] in data:
                    rates.append((epoch, script.learner.step_number, script.rate))
                    script.train(rows)
                    scheduler.step_update(num_updates := num_updates + 1)
                scheduler.step(epoch + (kind == "next epoch"), metric=None)
        assert type(scheduler) is TimmLike
        return rates

    def make(optimizer):
        return TimmLike(optimizer, is_by_epoch=kind != "update")

    first, second = run(Script(loop_cluster, "a", make), 3), run(Script(loop_cluster, "a", make))
    assert second[0][0] > 0
    for rates in (first, second):
        for epoch, step, rate in rates:
            lag = kind == "this epoch" and epoch > rates[0][0]  # only the script's first call shows it
            assert rate == 0.01 / (1 + (step if kind == "update" else epoch - lag))
