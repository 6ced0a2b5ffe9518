"""A run with the wsd schedule is extended on a real broker, without a change of its learning rates so far."""

import pytest
from integration.learner.test_epochs import Worker, flush_until

from isles.proto.messages import Done, RaiseBudget
from isles.proto.run.record import Budget
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule

pytestmark = pytest.mark.long


def test_the_first_worker_and_a_later_one_keep_the_warm_up_of_the_first_budget(make_cluster, monkeypatch):
    monkeypatch.setattr(Worker, "schedule", LearningRateSchedule(0.01, warmup_fraction=0.2, kind="wsd"))
    cluster = make_cluster()

    def train(worker, num_tokens):
        """Return (tokens of the run, learning rate) for each step."""
        learner, group, steps = worker.learner, worker.trainer._optimizer.param_groups[0], []
        worker.on_batch = lambda: steps.append((learner.progress * learner.record.budget.tokens, group["lr"]))
        worker.stop_after = len(worker.seen) + num_tokens
        worker.trainer.train()
        return steps

    first = Worker(cluster, "us-0", 100)
    assert [rate for _, rate in train(first, 8)] == pytest.approx([0.001, 0.0028])
    for tokens in (1000, 5000):
        assert isinstance(cluster.ask(RaiseBudget(budget=Budget(tokens=tokens))), Done)
        flush_until(first.learner, lambda tokens=tokens: first.learner.record.budget.tokens == tokens)
    assert [rate for _, rate in train(first, 20)] == pytest.approx([0.0046, 0.0064, 0.0082, 0.01, 0.01])
    assert first.learner.drain()
    first.learner.close()
    later = Worker(cluster, "us-1", 100)
    assert train(later, 8) == [(pytest.approx(28), 0.01), (pytest.approx(32), 0.01)]
    later.learner.close()
