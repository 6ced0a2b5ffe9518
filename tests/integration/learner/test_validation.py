"""`Learner.validation`, against a real broker and outer."""

import math

import pytest
import torch
from torch import nn

from isles import Budget
from isles.proto.errors import UsageError
from isles.proto.observability.logs import ListLogger

pytestmark = pytest.mark.long


def copied(model):
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def logged(log, name):
    return [fields for _, event, fields in log.records if event == name]


def are_equal(first, second):
    return first.keys() == second.keys() and all(torch.equal(first[name], second[name]) for name in first)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_the_block_sees_the_global_model_and_the_own_one_returns_bit_for_bit(cluster, dtype):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    model.register_forward_pre_hook(lambda _, inputs: inputs[0].to(dtype))
    with cluster.make(model=model, dtype=dtype) as toy:
        toy.train(6)  # without an outer, none of this reaches the global model
        own, expected = copied(model), cluster.parameters(toy.learner.record).tensors()
        assert not are_equal(own, expected)
        with toy.learner.validation():
            assert are_equal(copied(model), expected)
        assert are_equal(copied(model), own)
        cluster.start_outer()
        toy.train_to(2)


def test_a_step_in_the_block_is_refused_and_the_own_model_returns(cluster):
    with cluster.make() as toy:
        toy.train(2)
        own = toy.values
        with pytest.raises(UsageError, match="holds the global parameters"), toy.learner.validation():
            toy.learner.step(10)
        assert torch.equal(toy.values, own)
        cluster.start_outer()


def test_the_final_weights_are_validated_and_a_run_without_sites_gets_no_report(cluster):
    cluster.start_outer()
    log = ListLogger()
    with cluster.make(budget=Budget(tokens=200), log=log) as toy:
        assert toy.learner.is_validation_due
        toy.train_until(lambda: toy.learner.budget_reached)
        assert toy.learner.load_final_weights()
        with toy.learner.validation() as metrics:
            assert are_equal(copied(toy.model), cluster.parameters(toy.learner.record).tensors())
            metrics.update({"loss": torch.tensor(0.5), "ratio": math.nan, "text": "high", "\n": 1})
        assert not toy.learner.is_validation_due
    status = cluster.status()
    [validated] = logged(log, "site.validated")
    assert validated["metrics"] == {"loss": 0.5, "ratio": None}
    assert validated["versions"] == {head.fragment: head.version for head in status.fragments}
    assert (len(logged(log, "metric.dropped")), len(logged(log, "validation.unreported"))) == (2, 1)
    assert not status.reports
    assert not logged(log, "message.refused"), "the broker refuses a report, so none was sent"
