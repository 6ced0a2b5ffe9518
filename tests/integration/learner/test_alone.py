"""A ported script without a run trains as the original does, and never does so by accident."""

import json
import sys

import pytest
import torch
from torch.optim import lr_scheduler as lr

from isles import Budget, Learner
from isles.integrations import LeasedSampler
from isles.proto.errors import ScriptError, UnreachableError, UsageError
from isles.proto.observability.logs import ListLogger
from support.loop_scripts import Script, are_equal, loader


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["train.py"])


def port(scheduler=None, **options):
    torch.manual_seed(0)
    script = Script(scheduler=scheduler)
    script.log = ListLogger()
    script.learner = Learner(script.model, script.optimizer, scheduler=script.scheduler, log=script.log, **options)
    return script


def by_steps(script, is_ported):
    for step in script.learner.steps(3, 20) if is_ported else range(3, 20):
        script.train()
        script.scheduler.step()
        assert not is_ported or script.learner.step_number == step + 1


def by_epochs(script, is_ported):
    rows, count = loader(40, shuffle=True), 0
    assert not is_ported or script.learner.share(rows) is rows
    for _ in script.learner.epochs(17) if is_ported else range(17):
        for (batch,) in rows:
            script.train(batch)
            count += 1
            assert not is_ported or script.learner.step_number == count
        script.scheduler.step()


def by_calls(script, is_ported):
    if is_ported:
        script.learner.start()
    while not script.learner.budget_reached if is_ported else len(script.rates) < 17:
        script.train()
        if is_ported:
            script.learner.step(1)
        script.scheduler.step()
    assert not is_ported or script.learner.load_final_weights()


@pytest.mark.parametrize(
    ("train", "options"),
    [
        (by_steps, {}),
        (by_steps, {"scheduler_steps": 17}),
        (by_epochs, {}),
        (by_epochs, {"scheduler_steps": 17}),
        (by_calls, {"scheduler_steps": 17, "budget": Budget(tokens=17)}),
    ],
)
def test_the_result_equals_the_originals_bit_for_bit(train, options, tmp_path):
    ends = []
    for is_ported in (False, True):
        script = port(lambda one: lr.CosineAnnealingLR(one, 17), **options)
        train(script, is_ported)
        ends.append((script.state() | {"random": torch.get_rng_state()}, script.rates))
    assert are_equal(ends[0][0], ends[1][0])
    assert ends[0][1] == ends[1][1]
    assert (script.learner.progress, script.learner.is_finished) == (1, True)
    assert script.log.events() == ["script.alone"]
    assert not list(tmp_path.iterdir())


def test_a_scheduler_that_the_script_leaves_to_isles_still_ends():
    script = port(lambda one: lr.LinearLR(one, 1.0, 0.0, 10), scheduler_steps=10)
    for _ in script.learner.steps(10):
        script.train()
    assert script.rates == pytest.approx([0.01 * (1 - step / 10) for step in range(10)])


def test_the_other_calls_work():
    script, scores, best, due = port(), iter([3, 1, 2, float("nan"), 0.5]), [], []
    learner = script.learner
    for step in learner.steps(400):
        learner.report(loss=script.train())
        if learner.is_validation_due:
            due.append(step)
            with learner.validation() as metrics:
                metrics["loss"] = score = next(scores)
            best.append((learner.is_best(score), learner.is_best(score, greater_is_better=True, metric="most")))
        if step == 350:
            learner.finish()
    assert (step, due) == (350, [0, 100, 200, 300])
    assert best == [(True, True), (True, False), (False, False), (False, False)]
    assert (learner.best_loss, learner.num_steps, learner.record.seed, learner.broadcast(5)) == (1, 351, 1, 5)


def test_a_score_from_before_the_loop_counts():
    learner = port().learner
    assert not learner.is_best(1.0)
    learner.steps(10)
    assert [learner.is_best(score) for score in (9.0, 0.5)] == [False, True]


def test_the_steps_of_a_wrapped_optimizer_are_counted():
    script = Script()
    wrapper = torch.optim.Optimizer(script.model.parameters(), {"lr": 0.01})
    wrapper.base_optimizer = script.optimizer
    learner = Learner(script.model, wrapper, log=ListLogger())
    learner.share(loader(16))
    for _ in learner.epochs(3):
        script.train()
        script.train()
    assert learner.step_number == 6


def test_a_leased_sampler_gives_each_row_once_in_an_epoch():
    script, seen = port(budget=Budget(tokens=40)), []
    with script.learner as learner:
        sampler = LeasedSampler(learner, range(40), 8)
        for batch in sampler.batches(torch.utils.data.DataLoader(range(40), batch_sampler=sampler)):
            script.train(batch)
            seen += batch.tolist()
            sampler.step(8)
    assert sorted(seen) == list(range(40))


@pytest.mark.parametrize("budget", [None, Budget(rounds=5)])
def test_a_loop_that_could_not_end_is_refused(budget):
    with pytest.raises(ScriptError, match="no run to join and no budget in tokens"):
        port(budget=budget).learner.start()


def make_run(folder, status=None, command="python train.py"):
    (folder / "store").mkdir(parents=True)
    (folder / "store/index.sqlite").touch()
    (folder / "logs").mkdir()
    (folder / "logs/script-command").write_text(command)
    if status:
        (folder / "summary.json").write_text(json.dumps({"status": status}))


@pytest.mark.parametrize(
    ("folder", "status", "command", "is_alone"),
    [
        (".", None, "", False),
        ("runs/train", None, "python train.py", False),
        ("other", "interrupted", "python src/train.py --lr 1", False),
        ("runs/train", "finished", "python train.py", True),
        ("runs/demo", "interrupted", "python pretrain.py", True),
        ("runs/mine", "interrupted", "bash run.sh", False),
    ],
)
def test_a_script_waits_beside_its_unfinished_run(tmp_path, folder, status, command, is_alone):
    make_run(tmp_path / folder, status, command)
    assert port().learner.engine.options.is_alone == is_alone


@pytest.mark.parametrize("variable", ["WORKER__BROKER", "WORKER__ID", "RUN__ID"])
def test_a_setting_of_a_run_keeps_a_script_from_training_alone(monkeypatch, variable):
    monkeypatch.setenv(f"ISLES_{variable}", "tcp://127.0.0.1:7700" if "BROKER" in variable else "a")
    assert not port().learner.engine.options.is_alone


def test_a_runs_checkpoint_is_named_and_not_trained_on_alone(tmp_path, loop_cluster, monkeypatch):
    with Script(loop_cluster, budget=Budget(tokens=100), checkpoint_dir=tmp_path / "saved/a").learner as first:
        state = first.state_dict()
    script = port(checkpoint_dir="saved")

    def fail():
        raise UnreachableError("no broker")

    monkeypatch.setattr(script.learner.engine.local, "start", fail)
    with pytest.raises(UnreachableError):
        script.learner.steps(10)
    assert script.log.events() == ["script.not_alone"]

    resumed = port().learner
    resumed.load_state_dict(state)
    assert not resumed.engine.options.is_alone
    late = port().learner
    late.share(loader())
    with pytest.raises(UsageError, match="is from run"):
        late.load_state_dict(state)


def test_a_state_from_training_alone_resumes_alone_and_can_start_a_run(loop_cluster):
    with port(budget=Budget(tokens=10)).learner as first:
        first.step(4)
        state = first.state_dict()
    for learner, tokens in (
        (port(budget=Budget(tokens=10)).learner, 4),
        (Script(loop_cluster, budget=Budget(tokens=10)).learner, 0),
    ):
        learner.load_state_dict(state)
        with learner:
            assert learner.tokens == tokens
