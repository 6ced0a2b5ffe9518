"""In `Learner.epochs`, a scheduler of timm gets the run's epoch and step."""

from contextlib import suppress

import pytest
import torch

from isles.workers.learner.rates.timm_schedulers import TimmScheduler
from support.loop_scripts import Script, loader

pytestmark = pytest.mark.long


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


@pytest.mark.parametrize("kind", ["next epoch", "this epoch", "update"])
def test_a_scheduler_of_timm_has_the_rates_of_one_machine_also_after_a_restart(loop_cluster, kind):
    def run(script, stop=8):
        scheduler, rates = script.scheduler, []
        data = script.learner.share(loader(80))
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
