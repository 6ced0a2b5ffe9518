"""A learner whose own budget differs from the run's, and a budget that is raised while it trains."""

import pytest
from integration.learner.test_epochs import Worker, count, flush_until

from isles import Budget
from isles.proto.messages import Done, Finish, RaiseBudget
from isles.proto.observability.logs import ListLogger
from support.wait import until

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("budget", "remedy"),
    [
        (Budget(tokens=300), "`isles change --broker tcp://home.invalid:7700 --tokens 300`"),
        (Budget(rounds=5), "`isles change` with a larger --tokens"),
        (Budget(tokens=100), None),
        (Budget(tokens=50), None),
        (None, None),
    ],
)
def test_a_larger_budget_is_warned_about(cluster, budget, remedy):
    log = ListLogger()
    with (
        cluster.make(budget=Budget(tokens=100)),
        cluster.make("second", budget=budget, broker="tcp://home.invalid:7700", log=log) as toy,
    ):
        assert toy.learner.record.budget == Budget(tokens=100)
    texts = [fields["text"] for level, event, fields in log.records if (level, event) == ("warning", "budget.ignored")]
    assert ["a budget of 100 tokens" in text and remedy in text for text in texts] == [True] * bool(remedy)


def test_a_running_learner_follows_a_raised_budget(make_cluster):
    cluster = make_cluster()
    with cluster.make(budget=Budget(tokens=100)) as toy:
        learner = toy.learner
        toy.train(10)
        flush_until(learner, lambda: cluster.status().run_state.final_versions)
        assert (learner.progress, learner.is_finished) == (1.0, True)
        cluster.ask(RaiseBudget(budget=Budget(tokens=400)))
        flush_until(learner, lambda: not learner.budget_reached)
        assert (learner.record.budget.tokens, learner.progress, learner.merged_progress) == (400, 0.25, 0.25)
        toy.train_until(lambda: learner.budget_reached)
        assert learner.load_final_weights()
    assert cluster.status().totals.tokens_merged == 400


def test_a_script_stops_when_an_operator_ends_the_run_and_its_work_is_merged(make_cluster):
    cluster = make_cluster()
    with cluster.make(budget=Budget(tokens=10_000)) as toy:
        toy.train(10)
        assert isinstance(cluster.ask(Finish()), Done)
        flush_until(toy.learner, lambda: toy.learner.budget_reached)
        assert toy.learner.load_final_weights()
    assert cluster.status().totals.tokens_merged == 100


def test_the_built_in_trainer_reads_the_added_epochs_on_the_longer_schedule(make_cluster):
    cluster, rates = make_cluster(), []
    worker = Worker(cluster, "a", 40)

    def raise_at_half():
        rates.append(worker.trainer._optimizer.param_groups[0]["lr"])
        if len(worker.seen) == 20:
            cluster.ask(RaiseBudget(budget=Budget(tokens=120)))
            mailbox = worker.learner.engine.parts.comm_thread.mailbox
            until(lambda: worker.learner.record.budget.tokens != 40, "the budget", between=lambda: mailbox.wait(0.01))

    worker.on_batch = raise_at_half
    assert count(worker) == dict.fromkeys(range(40), 3)
    progress = [step / 10 for step in range(6)] + [step / 30 for step in range(6, 30)]
    assert rates == pytest.approx([Worker.schedule.at(one) for one in progress])
