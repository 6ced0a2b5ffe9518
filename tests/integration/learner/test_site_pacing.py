"""A fast site waits for a slow one, against a real broker and outer."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from isles import Budget
from support.wait import until

pytestmark = pytest.mark.long


def test_a_fast_site_waits_until_the_slow_one_leaves(cluster):
    cluster.start_outer()
    options = {"private_data": True, "budget": Budget(tokens=10**9)}
    with cluster.make("north", num_examples=100, **options) as north:
        own, pauses = north.learner.engine.parts.own_progress, []
        own.pacer._sleep = pauses.append
        with cluster.make("south", num_examples=300, **options) as south:
            south.learner.engine.parts.own_progress._stepped_at -= 100  # its step took that many seconds
            south.train(1)
            until(lambda: all(one.steps for one in cluster.status().learners), "both reports", between=north.train)
            north.train(20)
            assert not pauses  # they take turns on one thread
            with ThreadPoolExecutor() as other_thread:
                other_thread.submit(south.train).result()
            north.train_until(lambda: pauses)
            assert [site.paced_by for site in cluster.status().sites] == ["south", ""]
            assert own.message().step_seconds >= own.pacer.step_seconds > 0
        until(lambda: north.learner.engine.parts.comm_thread.watch.pace is None, "the end of the pace")
        pauses.clear()
        north.train(2)
        assert not pauses
