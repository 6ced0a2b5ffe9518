"""A script masks, clamps or normalises its weights after each step, and the final model obeys that everywhere."""

import pytest
import torch

from isles.ops.cli.main import run as run_command
from isles.proto.messages import AskHistory, RaiseBudget
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget
from isles.workers.learner.session import constrained_model
from support.loop_scripts import INPUTS, Script, are_equal, loader, together

pytestmark = pytest.mark.long


@pytest.fixture
def short_wait(monkeypatch):
    monkeypatch.setattr(constrained_model, "PEER_SECONDS", 0.0)


def prune(script):
    """Zero the smaller half of a matrix, so that each worker has its own mask."""
    weight = script.model[0].weight
    if not hasattr(script, "mask"):
        script.mask = weight.abs() > weight.abs().median()
    weight.data.mul_(script.mask)


def normalise(script):
    with torch.no_grad():
        script.model[0].weight.div_(script.model[0].weight.norm(dim=1, keepdim=True))


def is_pruned(state):
    return (state["0.weight"] == 0).sum() >= 16


def exported(cluster, script):
    return cluster.parameters(script.learner.record).tensors()


def constrained_by(cluster):
    versions = [one for fragment in (0, 1) for one in cluster.ask(AskHistory(fragment=fragment, num_max=256)).versions]
    return {one.constrained_by for one in versions} - {""}


def warnings_of(log):
    return [fields["text"] for _, event, fields in log.records if event == "weights.unconstrained"]


def train_steps(script, constrain, num_steps=40, accumulation=1, meet=lambda: None):
    for step in script.learner.steps(num_steps):
        meet()
        script.backward()
        if (step + 1) % accumulation == 0:
            script.update()
            constrain(script)
    return script.state()


@pytest.mark.parametrize("accumulation", [1, 3])
@pytest.mark.parametrize("constrain", [prune, normalise])
@pytest.mark.in_ci("prune-3", "normalise-1")
def test_a_loop_over_steps_ends_on_one_constrained_model(loop_cluster, constrain, accumulation):
    scripts = [Script(loop_cluster, name) for name in "ab"]
    states = together(scripts, lambda script, meet: train_steps(script, constrain, 100, accumulation, meet))
    assert are_equal(*states, exported(loop_cluster, scripts[0]))
    assert len(constrained_by(loop_cluster)) == 1
    if constrain is prune:
        assert is_pruned(states[0])
    else:
        torch.testing.assert_close(states[0]["0.weight"].norm(dim=1), torch.ones(8), rtol=0, atol=1e-6)


@pytest.mark.parametrize("accumulation", [1, 2])
def test_the_code_after_the_last_batches_sees_a_model_that_was_pruned_from_half_way(loop_cluster, accumulation):
    def run(script, meet):
        shared, other = script.learner.share(loader()), script.learner.share(loader())
        for epoch in script.learner.epochs(4):
            meet()
            for index, ([rows], _) in enumerate(zip(shared, other, strict=True)):
                script.backward(rows)
                if (index + 1) % accumulation == 0:
                    script.update()
                    if epoch >= 2:
                        prune(script)
            saved = script.state()
        with script.learner.validation() as metrics:
            metrics["loss"] = 1.0
        return saved

    scripts = [Script(loop_cluster, name) for name in "ab"]
    saved = together(scripts, run)
    assert is_pruned(saved[0])
    assert are_equal(*saved, *(one.state() for one in scripts), exported(loop_cluster, scripts[0]))
    status = loop_cluster.status()
    assert status.reports[-1].versions == dict(enumerate(status.run_state.final_versions))


def test_a_16_bit_model_keeps_its_zeros_in_the_export(loop_cluster):
    script = Script(loop_cluster)
    script.model.bfloat16()
    for _ in script.learner.steps(40):
        script.model(INPUTS[:8].bfloat16()).square().mean().backward()
        script.update()
        prune(script)
    assert is_pruned(script.state())
    assert are_equal(script.state(), exported(loop_cluster, script))


def test_a_late_worker_takes_the_constrained_model_and_a_longer_run_goes_on_from_it(loop_cluster):
    first = train_steps(script := Script(loop_cluster, "a"), normalise)
    assert are_equal(first, train_steps(Script(loop_cluster, "b"), prune))
    assert constrained_by(loop_cluster) == {"a"}
    loop_cluster.ask(RaiseBudget(budget=Budget(tokens=80)))
    later = train_steps(Script(loop_cluster, "c"), prune, 80)
    assert is_pruned(later)
    assert are_equal(later, exported(loop_cluster, script))
    loop_cluster.close()
    assert run_command(["replay", str(loop_cluster.folder)]) == 0


def test_another_start_applies_the_constraints_if_the_workers_died_in_their_last_pass(loop_cluster, short_wait):
    def fail_at_the_end(script):
        prune(script)
        if script.learner.step_number == 40:
            raise KeyError

    with pytest.raises(KeyError):
        train_steps(script := Script(loop_cluster, "a"), fail_at_the_end)
    assert not constrained_by(loop_cluster)
    state = train_steps(Script(loop_cluster, "a"), prune)
    assert is_pruned(state)
    assert are_equal(state, exported(loop_cluster, script))


def test_a_script_without_constraints_gets_no_further_batch_or_version(loop_cluster):
    script = Script(loop_cluster)
    shared = script.learner.share(loader(40))
    for _ in script.learner.epochs(3):
        for [rows] in shared:
            script.train(rows)
    assert len(script.rates) == 15
    assert not loop_cluster.status().run_state.has_constraints
    assert not constrained_by(loop_cluster)


def test_a_private_site_keeps_its_constrained_model_and_hears_that_the_runs_differs(loop_cluster):
    script = Script(loop_cluster, private_data=True, log=(log := ListLogger()))
    assert is_pruned(train_steps(script, prune))
    assert not constrained_by(loop_cluster)
    assert ["private data" in text for text in warnings_of(log)] == [True]


def test_a_break_before_the_last_pass_says_that_the_model_may_not_obey(loop_cluster, short_wait):
    script = Script(loop_cluster, log=(log := ListLogger()))
    for step in script.learner.steps(100):
        script.train()
        prune(script)
        if step == 20:
            script.learner.finish()
            break
    assert ["no worker has applied it" in text for text in warnings_of(log)] == [True]
