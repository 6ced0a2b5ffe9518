"""The budget is lowered in a live and in a stopped run."""

import pytest
from click.testing import CliRunner
from integration.learner.test_after_rollback import roll_back
from integration.learner.test_epochs import Worker, flush_until

from isles import Budget
from isles.ops.admin.reconfigure import read_record
from isles.ops.cli import change, finish
from isles.proto.messages import Done, LowerBudget


@pytest.mark.long
def test_the_built_in_rate_only_falls_also_from_the_warm_up_and_after_a_rollback(make_cluster):
    cluster, rates = make_cluster(), []
    worker = Worker(cluster, "us-0", 2000)
    learner, worker.stop_after = worker.learner, 40
    worker.on_batch = lambda: rates.append(worker.trainer._optimizer.param_groups[0]["lr"])
    worker.trainer.train()
    flush_until(learner, lambda: learner.merged_progress == 0.02)
    assert isinstance(cluster.ask(LowerBudget(cooldown=1.0)), Done)
    flush_until(learner, lambda: learner.record.budget_cuts)
    assert (learner.progress, learner.merged_progress) == (pytest.approx(0.02), 0.5)
    worker.stop_after = float("inf")
    assert worker.trainer.train()
    first = rates.copy()
    assert (len(first), first[13:]) == (20, sorted(set(first[13:]), reverse=True))
    assert 4 * first[-1] < max(first) < 0.6 * Worker.schedule.peak
    roll_back(cluster)
    flush_until(learner, lambda: learner.record.rollbacks)
    worker.finish()
    assert rates[20:] == pytest.approx(first)


def test_a_loop_that_returns_with_more_work_than_the_cooldown_still_trains_all_of_it(make_cluster, tmp_path):
    cluster, arguments = make_cluster(), {"budget": Budget(tokens=10_000), "checkpoint_dir": tmp_path / "own"}
    with cluster.make(**arguments) as toy:
        toy.train(10)
        flush_until(toy.learner, lambda: toy.learner.merged_progress == 0.01)
        cluster.kill_broker()
        toy.train(10)
        toy.learner.drain(0.0)
    cluster.start_broker()
    cluster.ask(LowerBudget(cooldown=0.5))
    with cluster.make(**arguments) as toy:
        assert not toy.learner.budget_reached
        flush_until(toy.learner, lambda: toy.learner.record.budget.tokens == 300)
        while not toy.learner.budget_reached:
            toy.train()
        assert toy.learner.num_steps == 30
        assert toy.learner.record.budget_cuts[0].start >= 200


@pytest.mark.long
def test_a_loop_whose_broker_fails_as_the_cooldown_begins_still_trains_it(make_cluster, monkeypatch):
    cluster = make_cluster()
    with cluster.make(budget=Budget(tokens=10_000)) as toy:
        toy.train(10)
        flush_until(toy.learner, lambda: toy.learner.merged_progress == 0.01)
        with monkeypatch.context() as deaf:
            deaf.setattr(toy.learner.engine.parts.comm_thread.watch, "see_budget", lambda *_: None)
            cluster.ask(LowerBudget(cooldown=0.5))
            cluster.kill_broker()
            toy.train(10)
        cluster.start_broker()
        flush_until(toy.learner, lambda: toy.learner.flush(0.02))
        state = cluster.status().run_state
        assert 180 < state.budget_cuts[0].start <= state.budget.tokens - 50, "about one step is tolerated"


@pytest.mark.long
def test_only_a_flag_lowers_the_budget_of_a_stopped_run_or_restores_it(make_cluster):
    def run(*flags, **variables):
        result = CliRunner().invoke(change.build("change"), ["--store", str(cluster.folder), *flags], env=variables)
        return str(result.exception or result.output)

    cluster = make_cluster()
    with cluster.make(budget=Budget(tokens=1000)) as toy:
        toy.train(10)
    cluster.close()
    assert "has done 100 of 1000 tokens" in run("--tokens=100")
    assert "only `isles change --tokens 200` can lower" in run(ISLES_RUN__TOKENS="200")
    assert "run.tokens 1000 -> 200" in run("--tokens=200")
    assert "nothing to change" in run(ISLES_RUN__TOKENS="1000")
    assert read_record(cluster.folder).schedule_position(0.75) == pytest.approx(0.55)
    assert "run.tokens 200 -> 1000" in run("--tokens=1000")
    assert read_record(cluster.folder).schedule_position(0.75) == 0.75


@pytest.mark.parametrize("text", ["10", "1", "0%", "-5%", "101%", "nan", "%", "1M"])
def test_an_unclear_cooldown_is_refused(text):
    assert "Write it like 10%" in CliRunner().invoke(finish.build("finish"), [f"--cooldown={text}"]).output
