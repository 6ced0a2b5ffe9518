"""A script ends its run with `Learner.finish`, and keeps its best model with `Learner.is_best`."""

import math
from contextlib import nullcontext

import pytest
import torch

from isles import Budget
from isles.proto.errors import UsageError
from isles.workers.learner.comm import thread
from support.loop_scripts import Script, are_equal, loader, together
from support.wait import until

pytestmark = pytest.mark.long

ENDLESS = 10**6


@pytest.fixture
def short_silence(monkeypatch):
    monkeypatch.setattr(thread, "LOST_SECONDS", 0.5)


def judge(learner, score, number, **options):
    """Call `is_best` in a step of this number, and end the turn."""
    learner.engine.loop_number = number
    is_best = learner.is_best(score, **options)
    learner.engine.parts.best_scores.on_best.__self__.end()
    return is_best


def holds_final(cluster, script):
    final = cluster.parameters(script.learner.record).tensors()["0.weight"]
    return cluster.status().run_state.final_versions and torch.equal(script.state()["0.weight"], final)


def test_finish_and_break_leave_the_final_weights_and_give_the_others_their_last_pass(loop_cluster):
    def run(script, meet):
        for count, step in enumerate(script.learner.steps(ENDLESS)):
            meet()
            script.train()
            if step == ENDLESS - 1:
                script.learner.finish()
            elif count == 20 and script.learner.name == "a":
                script.learner.finish()
                script.learner.finish()
                break
        script.learner.finish()
        return step, script.learner.is_best(0.5)

    scripts = [Script(loop_cluster, name) for name in "ab"]
    [(left_at, is_first_best), (last, is_second_best)] = together(scripts, run)
    assert left_at < last == ENDLESS - 1
    assert is_first_best or is_second_best
    assert are_equal(*(one.state() for one in scripts))
    assert holds_final(loop_cluster, scripts[0])
    assert loop_cluster.status().ended_by_worker == "a"


@pytest.mark.parametrize("breaks", ["", "batches", "epochs"])
def test_finish_ends_a_loop_over_epochs(loop_cluster, breaks):
    script, seen = Script(loop_cluster), []
    shared = script.learner.share(loader(40))
    for epoch in script.learner.epochs(100):
        seen.append(epoch)
        for [rows] in shared:
            script.train(rows)
            if epoch == 1 and breaks != "epochs":
                script.learner.finish()
                if breaks:
                    break
        if epoch == 1 and breaks == "epochs":
            script.learner.finish()
            break
    assert seen == ([0, 1] if breaks else [0, 1, 99])
    assert holds_final(loop_cluster, script)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_finish_ends_a_loop_around_step_also_across_a_restart_of_the_broker(loop_cluster, is_interrupted):
    script = Script(loop_cluster, budget=Budget(tokens=ENDLESS))
    with script.learner as learner:
        while not learner.budget_reached:
            script.train()
            learner.step(8)
            if learner.num_steps == 10 and is_interrupted:
                loop_cluster.kill_broker()
            if learner.num_steps == 10:
                learner.finish()
        if is_interrupted:
            loop_cluster.start_broker()
    assert learner.num_steps == 10
    assert holds_final(loop_cluster, script)


def test_both_calls_reach_the_broker_after_a_break(loop_cluster):
    script, peer = Script(loop_cluster), Script(loop_cluster, "b").learner
    with pytest.warns(UserWarning, match="not the final one"):  # noqa: PT031
        for _ in script.learner.steps(100):
            script.train()
            break
    peer.steps(100)
    assert judge(peer, 0.5, 1)
    assert [judge(script.learner, score, 2) for score in (0.6, 0.4)] == [False, True]
    assert not judge(peer, 0.45, 3)
    script.learner.finish()
    assert loop_cluster.status().ended_by_worker == "a"


def test_a_private_site_cannot_end_the_run_and_has_its_own_best(loop_cluster):
    first, second = (Script(loop_cluster, name, private_data=True, region=name).learner for name in "ab")
    for learner, score in ((first, 0.1), (second, 0.5)):
        learner.steps(100)
        assert judge(learner, score, int(score > 0.1))
    with pytest.raises(UsageError, match="cannot end a run with private data"):
        first.finish()
    assert not first.is_finished


def test_the_best_score_holds_across_workers_and_restarts(loop_cluster):
    first, second = (Script(loop_cluster, name).learner for name in "ab")
    for learner in (first, second):
        learner.steps(100)
    scores = [math.nan, math.inf, torch.tensor(0.5), 0.6, 0.75, math.nan, 0.25]
    answers = [judge((first, second)[number % 2], score, number) for number, score in enumerate(scores)]
    assert answers == [False, False, True, False, False, False, True]
    assert [second.is_best(one, greater_is_better=True, metric="f1") for one in (0.5, 0.25, math.inf)] == [1, 0, 1]
    first.close()
    loop_cluster.kill_broker()
    loop_cluster.start_broker()
    again = Script(loop_cluster, "a").learner
    again.steps(100)
    assert [again.is_best(score) for score in (0.3, 0.2)] == [False, True]
    with pytest.raises(UsageError, match="at most 32 names"):
        [again.is_best(1, metric=str(number)) for number in range(40)]


def test_every_worker_sees_an_improving_epoch_and_none_a_worse_one(loop_cluster):
    scores = {"a": [0.9, 0.5, 0.45, 0.6, 0.48], "b": [0.95, 0.55, 0.4, 0.5, 0.6]}
    learners = {name: Script(loop_cluster, name).learner for name in scores}
    for learner in learners.values():
        learner.steps(100)
    answers = [[judge(learners[name], scores[name][epoch], epoch) for name in scores] for epoch in range(5)]
    assert answers == [[True, True]] * 3 + [[False, False]] * 2


@pytest.mark.parametrize("is_validating", [False, True])
def test_the_best_weights_stay_the_best_until_they_change(loop_cluster, is_validating):
    learner, answers = Script(loop_cluster).learner, []
    learner.steps(100)
    for epoch, score in enumerate([0.5, 0.5, 0.6]):
        with learner.validation() if is_validating else nullcontext():
            answers += [judge(learner, score, epoch), judge(learner, score, epoch)]
    assert answers == [True, False, True, False, False, False]
    learner.engine.step(1)
    assert not judge(learner, 0.5, 3)


def test_a_score_is_judged_with_the_number_of_its_step(loop_cluster):
    script, peer = Script(loop_cluster), Script(loop_cluster, "b").learner
    peer.steps(100)
    answers = []
    for step in script.learner.steps(100):
        script.train()
        if step == 0:
            assert judge(peer, 0.5, 2)
        elif step == 2:
            answers.append(script.learner.is_best(0.6))
            assert judge(peer, 0.3, 2)
        elif step == 3:
            answers.append(script.learner.is_best(0.4))
            peer.drain()
            script.learner.finish()
    assert answers == [True, False]


@pytest.mark.parametrize("is_killed", [False, True])
def test_in_an_outage_a_worker_judges_by_what_it_knows_and_tells_the_broker_later(
    loop_cluster, tmp_path, short_silence, is_killed
):
    def join(name):
        learner = Script(loop_cluster, name, checkpoint_dir=tmp_path / "own").learner
        learner.steps(100)
        return learner

    first = join("a")
    assert judge(first, 0.5, 0)
    second = join("b")
    loop_cluster.kill_broker()
    assert [judge(second, score, 1) for score in (0.6, 0.4, 0.45, 0.3)] == [False, True, False, True]
    if is_killed:
        second.close()
    loop_cluster.start_broker()
    if is_killed:
        assert not join("b").is_best(0.35)
    until(lambda: first.engine.parts.comm_thread.watch.best_scores == {"min score": 0.3}, "the score")


def test_a_score_that_may_not_leave_the_site_survives_a_restart(loop_cluster, tmp_path):
    peer = Script(loop_cluster, "b").learner
    peer.steps(100)
    for score, expected in ((0.5, True), (0.6, False), (0.4, True)):
        learner = Script(loop_cluster, private_data=True, checkpoint_dir=tmp_path / "own").learner
        learner.steps(100)
        assert learner.is_best(score) == expected
        learner.close()
    assert peer.is_best(0.9)
