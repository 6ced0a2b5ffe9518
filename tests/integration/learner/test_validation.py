"""`Learner.validation`, against a real broker and outer."""

import math

import pytest
import torch
from torch import nn

from isles import Budget
from isles.proto.errors import UsageError
from isles.proto.messages import AskStatus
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


def test_the_final_weights_are_validated_and_count_for_the_run(cluster):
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
    assert (len(logged(log, "metric.dropped")), len(logged(log, "validation.unreported"))) == (2, 0)
    assert [(report.metrics, report.versions) for report in status.reports] == [
        (validated["metrics"], validated["versions"])
    ]
    assert status.best.loss == 0.5


def test_a_learner_with_private_data_sends_no_validation_to_a_run_with_shared_data(cluster):
    log = ListLogger()
    with cluster.make("us-0"), cluster.make("eu-0", private_data=True, log=log) as toy:
        assert toy.learner.is_validation_due
        with toy.learner.validation() as metrics:
            metrics["loss"] = 0.5
    assert logged(log, "validation.unreported")
    assert not cluster.status().reports


@pytest.mark.parametrize("is_private", [False, True])
def test_no_learner_of_a_private_run_sends_its_arguments(cluster, monkeypatch, is_private):
    monkeypatch.setattr("sys.argv", ["train.py", "--data", "patients.csv"])
    cluster.start_outer()
    with cluster.make("us-0", private_data=is_private), cluster.make("eu-0") as toy:
        toy.train_to(1)
    settings = cluster.ask(AskStatus(telemetry_after=(0, 0))).script_settings
    assert settings["optimizer.lr"] == ("0.01",)
    assert ("command.--data" in str(settings)) != is_private
    assert "patients" not in str(settings)


def test_the_second_learner_validates_only_after_the_first_has_gone(cluster):
    cluster.start_outer()
    with cluster.make("us-0") as first, cluster.make("eu-0") as second:
        assert (first.learner.is_validation_due, second.learner.is_validation_due) == (True, False)
        first.learner.drain()
        second.train_until(lambda: second.learner.is_validation_due)
