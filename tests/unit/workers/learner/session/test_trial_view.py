"""A trial stands in for all that a learner reads of its run."""

import torch

from isles import Budget, Learner
from isles.proto.messages import ShardGroup
from isles.workers.learner.session.trial_report import NO_BARRIER, TRIAL_VARIABLE


def test_a_trial_leases_the_least_read_shards(monkeypatch):
    monkeypatch.setenv(TRIAL_VARIABLE, NO_BARRIER)
    model = torch.nn.Linear(2, 2)
    learner = Learner(model, torch.optim.SGD(model.parameters(), lr=0.1), budget=Budget(tokens=100))
    learner.start()
    try:
        learner.request_shards(2, total=3)
        learner.request_shards(3, {0: 5}, total=3)
        assert learner.shards == {0: 5, 1: 0, 2: 0}
        learner.request_shards(3, {0: 5, 1: 9}, groups=[ShardGroup(first=0, end=2, num_wanted=1)])
        assert learner.shards == {0: 5, 2: 0}
    finally:
        learner.close()
