"""Delivery of metrics from `Learner.step` to the broker."""

import math
from functools import partial

import pytest
import torch

from isles.proto.messages import METRICS_MAX, AskStatus

pytestmark = pytest.mark.long

BAD = {"nan": math.nan, "huge": 10**400, "vector": torch.ones(3), "\ud800": 1, **{f"m{n}": n for n in range(1000)}}


def test_bad_metrics_leave_training_bit_identical_and_good_ones_arrive(make_cluster):
    digests = []
    for metrics in (None, {**BAD, "loss": torch.tensor(2.0, requires_grad=True)}):
        cluster = make_cluster(is_deterministic=True, overlap_steps=1.0)
        with cluster.make() as toy:
            toy.learner.step = partial(toy.learner.step, metrics=metrics)
            toy.train(12)
        digests.append(cluster.digests(0))
    assert digests[0] == digests[1]
    assert len(digests[0]) > 2
    [learner] = cluster.ask(AskStatus(telemetry_after=(0, 0))).telemetry.learners
    report = learner.report
    assert report.metrics.items() >= {"loss": 2, "learning_rate": 0.01, "nan": None, "huge": None, "m1": 1}.items()
    assert (len(report.metrics), report.device) == (METRICS_MAX, "cpu")
    assert report.blocked_seconds == toy.learner.seconds_blocked > 0
