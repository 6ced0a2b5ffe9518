"""A learner warns of too few steps once it knows its peers, however it was started."""

import pytest

from isles import Budget
from isles.proto.observability.logs import ListLogger
from support.wait import until


@pytest.mark.parametrize(("num_steps", "num_warnings"), [(80, 1), (100, 0)])
def test_a_peer_makes_a_run_too_short_that_was_long_enough_for_one(make_cluster, num_steps, num_warnings):
    cluster, log, budget = make_cluster(), ListLogger(), Budget(tokens=10 * num_steps)

    def warnings():
        return [fields["text"] for _, event, fields in log.records if event == "steps.few"]

    with cluster.make("a", budget=budget, log=log) as first:
        first.train(5)
        assert warnings() == []
        with cluster.make("b", budget=budget):
            until(lambda: (workload := first.learner.workload) and workload.num_peers, "news of the peer")
            first.train(5)
    expected = (
        "40 optimizer steps for each of 2 workers are too few to learn much. "
        "For 80 on the same data, divide the script's batch size or gradient accumulation by 2."
    )
    assert warnings() == [expected] * num_warnings
