"""Learners that are live during a rollback, or resume from before it, against a real broker and outer."""

import copy
import json
import math

import pytest
import torch
from click.testing import CliRunner
from integration.learner.test_epochs import Worker, count, flush_until

from isles import Budget
from isles.ops.admin.rollback import roll_back_run
from isles.ops.cli import history
from isles.proto.messages import Done, Report
from isles.proto.observability.logs import ListLogger, SilentLogger
from isles.proto.runtime.clock import SystemClock
from isles.workers.learner.comm.global_parameters import ask
from isles.workers.learner.settings import EvaluatorSettings
from isles.workers.trainer.training.evaluator import Evaluator
from support.wait import WAIT_SECONDS

pytestmark = pytest.mark.long


def roll_back(cluster, to=0):
    """Stop the run, roll it back and start it again. Return the round that undoes this."""
    cluster.close()
    undo = roll_back_run(cluster.folder, to, print)
    cluster.start_broker()
    cluster.start_outer()
    return undo


@pytest.mark.parametrize("sync", [{}, {"is_deterministic": True, "overlap_steps": 4}], ids=["free", "deterministic"])
def test_a_live_learner_follows_a_rollback_of_a_finished_run(make_cluster, sync):
    cluster = make_cluster(**sync)
    with cluster.make(budget=Budget(tokens=100)) as toy:
        learner, initial = toy.learner, toy.values
        toy.train(10)
        flush_until(learner, lambda: learner.is_finished and cluster.status().run_state.final_versions)
        assert learner.progress == 1
        roll_back(cluster)
        flush_until(learner, lambda: learner.record.rollbacks)
        assert torch.equal(toy.values, initial)
        assert (learner.progress, learner.budget_reached, learner.tokens) == (0, False, 100)
        toy.train_until(lambda: learner.budget_reached)
        assert learner.load_final_weights()
    assert cluster.status().totals.tokens_merged == 200
    cluster.close()
    shown = json.loads(CliRunner().invoke(history.build("history"), [str(cluster.folder), "--json"]).output)
    assert (len(shown["rollbacks"]), len(shown["fragments"])) == (1, 2)


def test_learners_end_with_the_same_weights_when_the_broker_stops_early(make_cluster):
    cluster = make_cluster()
    cluster.close()
    cluster.start_broker(early_stopping_patience=1)
    cluster.start_outer()
    with cluster.make("a") as first, cluster.make("b") as second:
        evaluator = cluster.connect("evaluator", "evaluator")
        for version, loss in ((1, 1.0), (2, 2.0)):
            first.train_to(version)
            assert not first.learner.budget_reached
            tokens = version * first.learner.record.budget.tokens / 10  # a stretch later
            report = Report(name="validation_loss", value=loss, versions=first.learner.versions, tokens=tokens)
            ask(evaluator, report, Done, WAIT_SECONDS, address="")
        evaluator.close()
        for toy in (first, second):
            toy.train_until(lambda toy=toy: toy.learner.is_finished)
            assert toy.learner.budget_reached
            flush_until(toy.learner, lambda toy=toy: toy.learner.flush(0))
        assert first.learner.load_final_weights()
        assert second.learner.load_final_weights()
        assert torch.equal(first.values, second.values)
        assert first.learner.progress < 1


def test_a_frozen_and_a_killed_learner_return_without_the_spike(make_cluster, tmp_path):
    cluster, log = make_cluster(), ListLogger()
    with cluster.make("frozen", log=log) as frozen:
        initial = frozen.values
        with cluster.make("killed", checkpoint_dir=tmp_path / "killed") as killed:
            for toy in (frozen, killed):
                toy.optimizer.param_groups[0]["lr"] = 10.0
                toy.train_to(2)
            cluster.kill_outer()
            frozen.train(9)
            killed.train(9, cursor={3: 77})
            assert not killed.learner.drain(0)
        roll_back(cluster)
        merged = cluster.status().totals.tokens_merged
        with cluster.make("killed", seed=1, checkpoint_dir=tmp_path / "killed", log=log) as resumed:
            flush_until(frozen.learner, lambda: frozen.learner.record.rollbacks)
            for toy in (frozen, resumed):
                assert torch.equal(toy.values, initial)
                assert (toy.optimizer.state, toy.learner.progress) == ({}, 0)
            assert resumed.optimizer.param_groups[0]["lr"] == 0.01
            assert (resumed.learner.tokens, resumed.learner.state_dict()["cursor"]) == (killed.num_tokens, {"3": 77})
            frozen.optimizer.param_groups[0]["lr"] = 0.01
            frozen.train(2)
            resumed.train(3)
    assert cluster.status().totals.tokens_merged == merged + 50
    with cluster.make("killed", checkpoint_dir=tmp_path / "killed", log=log) as again:
        assert again.optimizer.state, "this checkpoint is from after the rollback"
        assert 0 < (again.values - initial).abs().max() < 0.1
    assert log.events().count("learner.rolled_back") == 2


def test_a_scripts_own_optimizer_state_is_dropped_only_if_it_predates_the_rollback(make_cluster):
    cluster = make_cluster()
    with cluster.make() as toy:
        toy.train(5)
    roll_back(cluster)
    for is_kept in (False, True):
        saved, toy = toy, cluster.make()
        toy.optimizer.load_state_dict(saved.optimizer.state_dict())
        toy.learner.load_state_dict(saved.learner.state_dict())
        with toy:
            assert bool(toy.optimizer.state) == is_kept
            toy.train(2)


def test_the_built_in_trainer_repeats_the_schedule_on_further_data(make_cluster, tmp_path):
    cluster, rates = make_cluster(), []
    first = Worker(cluster, "a", 40, folder=tmp_path / "a")
    first.stop_after = 20
    first.trainer.train()
    assert first.learner.drain()
    first.learner.close()
    roll_back(cluster)
    second = Worker(cluster, "a", 40, folder=tmp_path / "a")
    second.on_batch = lambda: rates.append(second.trainer._optimizer.param_groups[0]["lr"])
    count(second)
    assert sorted(first.seen + second.seen[:20]) == list(range(40))
    assert len(set(second.seen[20:])) == 20
    assert rates == pytest.approx([Worker.schedule.at(step / 10) for step in range(10)])


def test_a_live_evaluator_sets_an_undone_best_model_aside(make_cluster, tmp_path):
    class Task:
        losses = iter([3.0, 1.0, 3.0])

        def validation_loss(self, _model):
            return next(self.losses, math.nan)

    cluster, log = make_cluster(), ListLogger()
    with cluster.make(log=SilentLogger()) as toy:
        toy.train(5)
    settings = EvaluatorSettings(save_best=True, save_dir=tmp_path, every_seconds_min=0, time_fraction_max=1)
    connection = cluster.connect("evaluator", "evaluator")
    arguments = connection, toy.learner.record, Task(), copy.deepcopy(toy.model), settings
    evaluator = Evaluator(*arguments, logger=log, clock=SystemClock(), should_stop=lambda: False)
    evaluator.poll()
    undo = roll_back(cluster)
    evaluator.finish()
    kept = {path.parent.name: json.loads(path.read_text()) for path in tmp_path.glob("*/validation.json")}
    assert {name: best["validation_loss"] for name, best in kept.items()} == {"best": 3, f"best-undone-{undo}": 1}
    assert "validation.rising" not in log.events()
    roll_back(cluster, undo)
    evaluator.poll()
    connection.close()
    assert json.loads((tmp_path / "best/validation.json").read_text())["validation_loss"] == 1
