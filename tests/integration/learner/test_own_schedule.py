"""`Learner` drives a script's scheduler by the run's progress, and refuses one that it was not given."""

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lr

from isles import Budget, Learner
from isles.proto.errors import ConfigError, UsageError
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long

STEPS = 24
SCHEDULES = {
    "cosine": (lambda one: [lr.CosineAnnealingLR(one, STEPS)], [STEPS]),
    "one cycle": (lambda one: [lr.OneCycleLR(one, 0.1, STEPS)], [STEPS]),
    "warm-up from 0": (lambda one: [lr.LambdaLR(one, lambda step: min(1, step / 4))], [STEPS]),
    "epochs": (lambda one: [lr.StepLR(one, 1, 0.5)], [3]),
    "sequential": (lambda one: [lr.SequentialLR(one, [lr.LinearLR(one), lr.ExponentialLR(one, 0.9)], [5])], [STEPS]),
    "two in turns": (lambda one: [lr.CosineAnnealingLR(one, STEPS, 0.01), lr.StepLR(one, 1, 0.5)], [STEPS, 3]),
}


class Script:
    def __init__(self, name="cosine"):
        self.model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.05, momentum=0.5)
        make, self.counts = SCHEDULES.get(name, (lambda _: [], []))
        self.schedulers = make(self.optimizer)
        self.given = {"scheduler": self.schedulers, "scheduler_steps": self.counts}

    def learner(self, cluster, name="a", optimizers=(), **options):
        options |= {"budget": Budget(tokens=STEPS), "sync": cluster.sync, "connect": cluster.transport.connect}
        optimizers = optimizers or self.optimizer
        return Learner(self.model, optimizers, learner=name, join_timeout_seconds=WAIT_SECONDS, **options)

    def train(self, num_steps, learner=None):
        """Take steps as on one machine, and return their rates."""
        rates = []
        for step in range(1, num_steps + 1):
            rates.append(self.optimizer.param_groups[0]["lr"])
            self.model(torch.randn(2, 4)).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            for scheduler, count in zip(self.schedulers, self.counts, strict=True):
                if step % (STEPS // count) == 0:
                    scheduler.step()
            if learner is not None:
                learner.step(tokens=1)
        return rates


@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.in_ci("one cycle", "sequential", "epochs")
def test_a_late_learner_and_a_restart_continue_the_schedule_of_one_machine(make_cluster, tmp_path, name):
    cluster, rates = make_cluster(), []
    for worker, num_steps in (("a", 6), ("b", 11), ("a", 7)):
        script = Script(name)
        with script.learner(cluster, worker, checkpoint_dir=tmp_path / worker, **script.given) as learner:
            rates += script.train(num_steps, learner)
    assert rates == pytest.approx(Script(name).train(STEPS))
    assert type(script.schedulers[0]).__module__ == lr.__name__


def test_each_optimizer_follows_its_scheduler_also_through_accelerate(make_cluster):
    from accelerate.scheduler import AcceleratedScheduler

    script = Script(None)
    optimizers = [torch.optim.SGD(layer.parameters(), 1.0) for layer in script.model]
    first, second = lr.ExponentialLR(optimizers[0], 0.5), lr.ExponentialLR(optimizers[1], 0.1)
    given = {"scheduler": [AcceleratedScheduler(first, optimizers[0]), second], "scheduler_steps": [STEPS, 4]}
    with script.learner(make_cluster(), optimizers=optimizers, **given) as learner:
        script.train(6, learner)
    assert [one.param_groups[0]["lr"] for one in optimizers] == pytest.approx([0.5**6, 0.1])


def test_a_scheduler_that_was_not_given_is_refused_before_any_work(make_cluster):
    cluster, script = make_cluster(), Script("two in turns")
    with pytest.raises(UsageError, match=r"not given: CosineAnnealingLR, StepLR\..*scheduler_steps='own'"):
        script.learner(cluster).start()
    with pytest.raises(UsageError, match=r"not given: StepLR\."):
        script.learner(cluster, scheduler=script.schedulers[0], scheduler_steps=STEPS).start()
    learner = (late := Script(None)).learner(cluster)
    learner.start()
    late.schedulers, late.counts = [lr.StepLR(late.optimizer, 1)], [STEPS]
    for call in (lambda: late.train(1, learner), learner.drain):  # a script cannot catch the refusal and go on
        with pytest.raises(UsageError, match="not given: StepLR"):
            call()
    learner.close()
    assert learner.num_steps == 0


def test_a_warm_up_before_another_scheduler_is_not_stretched_over_the_run(make_cluster):
    cluster, script = make_cluster(), Script(None)
    schedulers = [lr.LinearLR(script.optimizer, 0.1, total_iters=4), lr.StepLR(script.optimizer, 1, 0.5)]
    with pytest.raises(UsageError, match=r"LinearLR raises the rate .* = 4,.*SequentialLR"):
        script.learner(cluster, scheduler=schedulers, scheduler_steps=[4, 3]).start()
    with script.learner(cluster, scheduler=schedulers, scheduler_steps=[STEPS, 3]) as learner:
        assert script.train(9, learner)[::4] == pytest.approx([0.005, 0.05, 0.025])


def test_a_schedule_for_own_steps_is_left_alone(make_cluster):
    script = Script()
    with script.learner(make_cluster(), scheduler_steps="own") as learner:
        learner.step(tokens=STEPS // 2)
        assert script.train(4, learner) == Script().train(4)


@pytest.mark.parametrize("is_given", [False, True])
def test_a_plateau_scheduler_and_the_traces_of_an_earlier_one_are_not_refused(make_cluster, is_given):
    script = Script()
    script.schedulers[0].cycle = script.schedulers[0]
    script.schedulers, script.counts, script.given = [], [], None
    plateau = lr.ReduceLROnPlateau(script.optimizer, patience=0, factor=0.5)
    with script.learner(make_cluster(), scheduler=plateau if is_given else None) as learner:
        for loss in (1.0, 2.0):
            plateau.step(loss)
        assert script.train(2, learner) == [0.025, 0.025]


def test_a_loop_around_step_needs_the_number_of_steps(cluster):
    script = Script()
    with pytest.raises(ConfigError, match="needs scheduler_steps"):
        script.learner(cluster, scheduler=script.schedulers[0]).start()
    assert not cluster.status().run


@pytest.mark.parametrize("steps", [0, 2.5, "all", [1, 2]])
def test_an_invalid_number_of_steps_is_refused(cluster, steps):
    script = Script()
    with pytest.raises(ConfigError, match=r"scheduler_steps = .* is invalid"):
        script.learner(cluster, scheduler=script.schedulers[0], scheduler_steps=steps)
