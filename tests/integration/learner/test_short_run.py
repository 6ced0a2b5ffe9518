"""A learner warns of too few steps once it knows its peers, however it was started."""

import pytest
import torch

from isles import Budget, SyncSettings
from isles.proto.observability.logs import ListLogger
from support.wait import until

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("num_steps", "rate", "num_warnings"), [(80, 0.01, 1), (100, 0.01, 0), (80, 1e-4, 0)])
def test_a_peer_makes_a_run_too_short_unless_its_steps_are_scaled(make_cluster, num_steps, rate, num_warnings):
    cluster, log, budget = make_cluster(), ListLogger(), Budget(tokens=10 * num_steps)

    def warnings():
        return [fields["text"] for _, event, fields in log.records if event == "steps.few"]

    def optimizer(parameters, **_):
        return torch.optim.AdamW(parameters, lr=rate)

    options = {"budget": budget, "optimizer": optimizer, "sync": SyncSettings()}
    with cluster.make("a", log=log, **options) as first:
        first.train(5)
        assert warnings() == []
        with cluster.make("b", **options):
            until(lambda: (workload := first.learner.workload) and workload.num_peers, "news of the peer")
            first.train(5)
    expected = (
        "40 optimizer steps for each of 2 workers are too few to learn much. "
        "For 80 on the same data, divide the script's batch size or gradient accumulation by 2."
    )
    assert warnings() == [expected] * num_warnings
