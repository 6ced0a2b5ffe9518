"""Learners of a new run scale a low learning rate by their number, and report the factor."""

import pytest
import torch

from isles import SyncSettings
from isles.proto.messages import AskStatus
from support.wait import until

pytestmark = pytest.mark.long

RATE = 1e-4


def slow_adam(parameters, lr):
    return torch.optim.Adam(parameters, lr=RATE)


def factor_of(toy):
    """Train for a step, and return the factor on the rate that the optimizer used in it."""
    rates = []
    with toy.optimizer.register_step_pre_hook(lambda optimizer, *_: rates.append(optimizer.param_groups[0]["lr"])):
        toy.train()
    assert toy.optimizer.param_groups[0]["lr"] == RATE
    return round(rates[0] / RATE)


def reported(cluster):
    learners = cluster.ask(AskStatus(telemetry_after=(0, 0))).telemetry.learners
    return {info.report.metrics.get("lr_scale") for info in learners if info.presence == "active" and info.report}


def test_the_factor_follows_a_learner_that_joins_and_leaves(cluster, capfd):
    cluster.start_outer()
    options = {"sync": SyncSettings(), "optimizer": slow_adam}
    with cluster.make("us-0", **options) as first:
        assert factor_of(first) == 1
        with cluster.make("us-1", **options) as second:
            until(lambda: factor_of(first) == factor_of(second) == 2 and reported(cluster) == {2.0}, "a factor of 2")
        first.train_until(lambda: factor_of(first) == 1 and reported(cluster) == {1.0})
    assert capfd.readouterr().err.count("--no-sync.step-scaling") == 2  # once for each learner


def test_a_learner_that_joins_with_a_lower_rate_keeps_the_runs_peak(cluster):
    cluster.start_outer()
    with cluster.make("us-0", sync=SyncSettings()) as first:  # its rate is the limit
        first.train_until(lambda: first.learner.engine.session.view.scaling == (1, 0.01))
        with cluster.make("us-1", optimizer=slow_adam) as second:

            def counts_both():
                assert factor_of(second) == 1
                return second.learner.engine.scaler.num_learners > 1.5

            first.train_until(counts_both)
            assert factor_of(second) == 1


@pytest.mark.parametrize(
    "sync", [SyncSettings(outer_learning_rate=1.0), SyncSettings(preset="diloco"), SyncSettings(step_scaling=False)]
)
def test_the_switch_or_a_fixed_outer_step_turns_scaling_off(cluster, sync):
    cluster.start_outer()
    options = {"sync": sync, "optimizer": slow_adam}
    with cluster.make("us-0", **options) as first, cluster.make("us-1", **options):
        first.train_until(lambda: first.learner.workload is not None and first.learner.workload.num_training == 1)
        assert [factor_of(first), factor_of(first)] == [1, 1]
