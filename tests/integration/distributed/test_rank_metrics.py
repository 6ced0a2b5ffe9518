"""Metrics of a learner with several ranks."""

from functools import partial

import pytest
import torch
from integration.distributed.forms import Job
from integration.distributed.test_ranks import run
from torch import distributed as dist

from isles.ops.monitor.stored_run import read_stored_run

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def report(folder):
    metrics = {"loss": torch.tensor(3.0), "last": 7, "bad": [1]} if dist.get_rank() else {"loss": 1}
    job = Job("ddp")
    with run(folder) as arguments, job.join(**arguments) as learner:
        learner.step = partial(learner.step, metrics=metrics)
        while not learner.budget_reached:
            job.train()


def test_ranks_may_report_different_metrics_and_are_averaged(ranks, tmp_path):
    ranks(2).run(report, tmp_path)
    [learner] = read_stored_run(tmp_path).learners
    assert (learner.loss, learner.metrics, learner.device[:4]) == (2, {"last": 7}, "2 x ")
