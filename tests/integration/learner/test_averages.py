"""`ema=` gives a script's weight average one machine's horizon, and keeps it over a restart."""

import copy
from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from isles import Learner
from isles.proto.errors import ConfigError, ScriptError
from isles.proto.run.record import Budget
from support.loop_scripts import loader, together

pytestmark = pytest.mark.long

DECAY = 0.99


class Script:
    """Its gradient is zero, so that an average of its constant weights shows the decay alone."""

    def __init__(self, cluster, name="a", kind="module", **options):
        self.model = nn.Linear(16, 4)
        nn.init.ones_(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.copy = copy.deepcopy(self.model)
        self.tensors = {key: one.detach().clone() for key, one in self.model.state_dict().items()}
        self.kind = kind
        self.swa = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(DECAY))
        self.ema = {"module": self.copy, "dict": self.tensors, "swa": self.swa, "undeclared": None}[kind]
        self.prepare(options)
        self.learner = Learner(
            self.model, self.optimizer, ema=self.ema, learner=name, connect=cluster.transport.connect, **options
        )
        cluster.learners.append(self.learner)

    def prepare(self, options):
        if options.pop("starts_at_zero", False):
            self.weight.detach().zero_()

    @property
    def weight(self):
        return {"dict": self.tensors["weight"], "swa": self.swa.module.weight}.get(self.kind, self.copy.weight)

    def train(self, scale=0.0):
        (scale * self.model(torch.randn(2, 16)).sum()).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    @torch.no_grad()
    def average(self, decay=DECAY):
        if self.kind == "swa":
            self.swa.update_parameters(self.model)
        elif self.kind == "dict":
            self.tensors["weight"] = decay * self.tensors["weight"] + (1 - decay) * self.model.weight
        else:
            self.copy.weight.lerp_(self.model.weight, 1 - decay)


@pytest.mark.parametrize(("kind", "interval"), [("module", 1), ("dict", 1), ("module", 10)])
@pytest.mark.in_ci("dict-1", "module-10")
def test_the_average_forgets_its_start_by_the_runs_steps(loop_cluster, kind, interval):
    turns = [Script(loop_cluster, name, kind, sync=loop_cluster.sync, starts_at_zero=True) for name in "ab"]
    loops = [iter(one.learner.steps(400)) for one in turns]

    def run(script, _):
        averaged_at = 0
        for number, step in enumerate(loops[turns.index(script)], 1):
            script.train()
            if number % interval == 0:
                script.average(DECAY**interval)
                averaged_at = step
        return (1 - script.weight.mean().item()) / DECAY**averaged_at, number

    remaining = [share for share, num_steps in together(turns, run) if num_steps > 4 * interval + 16]
    assert remaining
    assert remaining == pytest.approx([1] * len(remaining), rel=0.3)


@pytest.mark.parametrize("kind", ["module", "dict", "swa"])
def test_a_restart_keeps_the_average_and_a_new_worker_begins_at_the_runs_weights(loop_cluster, tmp_path, kind):
    options = {"kind": kind, "sync": loop_cluster.sync}
    first = Script(loop_cluster, checkpoint_dir=tmp_path, **options)
    with pytest.warns(UserWarning, match="not the final one"):  # noqa: PT031
        for step in first.learner.steps(100):
            first.train(1.0)
            first.average()
            if step == 30:
                break
    first.learner.close()
    again, new = Script(loop_cluster, checkpoint_dir=tmp_path, **options), Script(loop_cluster, "b", **options)
    for script in (again, new):
        script.learner.steps(100)
    assert torch.equal(again.weight, first.weight)
    assert again.swa.n_averaged == first.swa.n_averaged
    assert not torch.allclose(again.weight, again.model.weight)
    assert torch.equal(new.weight, new.model.weight)


def test_a_worker_that_returns_after_the_end_saves_no_stale_average(loop_cluster, tmp_path):
    def run(script, end=None):
        for step in script.learner.steps(200):
            script.train(1.0)
            script.average(0.5)
            if step == end:
                break
        script.learner.close()
        return script

    options = {"sync": loop_cluster.sync, "checkpoint_dir": tmp_path}
    with pytest.warns(UserWarning, match="not the final one"):
        run(Script(loop_cluster, **options), 30)
    run(Script(loop_cluster, "b", sync=loop_cluster.sync))
    again = run(Script(loop_cluster, **options))
    assert torch.allclose(again.weight, again.model.weight, atol=1e-4)


def test_an_average_by_epoch_takes_the_decay_of_each_epoch_once(loop_cluster):
    def run(script, meet):
        batches = script.learner.share(loader())
        for _ in script.learner.epochs(6):
            meet()
            for _ in batches:
                script.train()
            script.average(0.8)
        return 1 - script.weight.mean().item()

    scripts = [Script(loop_cluster, name, sync=loop_cluster.sync, starts_at_zero=True) for name in "ab"]
    for script in scripts:
        script.learner.engine.options.averages.work.fill_(0)  # however late the second one joins
    assert together(scripts, run) == pytest.approx([0.8**6] * 2, rel=0.02)


@pytest.mark.parametrize(("first", "interval", "refused_at"), [(0, 1, 15), (100, 1, 111), (0, 20, 55)])
def test_an_undeclared_average_is_refused_after_its_first_updates_without_peers(
    loop_cluster, first, interval, refused_at
):
    script = Script(loop_cluster, kind="undeclared", sync=loop_cluster.sync, budget=Budget(tokens=1000))
    with pytest.raises(ScriptError, match="ema="), script.learner as learner:  # noqa: PT012
        for step in range(200):
            script.train(1.0)
            learner.step(1)
            if step >= first and step % interval == 0:
                script.average()
    assert step == refused_at


@pytest.mark.parametrize("use", ["average", "snapshot", "teacher", "twin"])
@pytest.mark.in_ci("average", "twin")
def test_only_a_copy_that_moves_like_an_average_must_be_declared(loop_cluster, use):
    script, peer = (Script(loop_cluster, name, "undeclared", sync=loop_cluster.sync) for name in "ab")
    steps = script.learner.steps(1000)
    peer.learner.steps(1000)
    with pytest.raises(ScriptError, match="ema=") if use == "average" else suppress(KeyError):
        for step in steps:
            script.train(1.0)
            if use == "average":
                script.average()
            elif use == "snapshot" and step % 5 == 0:
                script.copy.load_state_dict(script.model.state_dict())
            elif use == "twin":
                script.copy(torch.randn(2, 16)).sum().backward()
                script.average()
            if step > 300:
                raise KeyError
    assert (step > 300) == (use != "average")


@pytest.mark.parametrize("ema", [nn.Linear(3, 3), object(), [torch.zeros(2)]], ids=["module", "object", "list"])
def test_an_average_of_something_else_is_refused(ema):
    model = nn.Linear(4, 4)
    with pytest.raises(ConfigError, match="ema"):
        Learner(model, torch.optim.SGD(model.parameters(), 0.1), ema=ema)
