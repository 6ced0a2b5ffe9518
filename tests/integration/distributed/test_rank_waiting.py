"""The ranks of a learner wait for a round together, inside `Learner.step`."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest
from integration.distributed.forms import BATCH, Job
from integration.learner.conftest import Cluster
from torch import distributed as dist

from isles import Budget, SyncSettings
from isles.proto.rules.round_plan import RoundPlan
from support.wait import WAIT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def train(folder, form, waits_first):
    """Train beside a peer that never takes a second step, so that every round lasts a whole grace window."""
    cluster, job = Cluster(Path(folder, "store")), Job(form)
    sync = SyncSettings(num_fragments=2, min_rounds=10**6, grace_min_seconds=0.2)
    arguments = {"run": "toy", "sync": sync, "budget": Budget(tokens=10**6), "connect": cluster.transport.connect}
    has_stepped, is_done = threading.Event(), threading.Event()

    def run_peer():
        with cluster.make("peer", model=Job("plain").net, **arguments) as peer:
            peer.learner.step(tokens=BATCH)
            has_stepped.set()
            is_done.wait(WAIT_SECONDS)

    with ExitStack() as stack:
        lead = RoundPlan.lead
        stack.enter_context(patch.object(RoundPlan, "lead", lambda *of: lead(*of)._replace(waits_first=waits_first)))
        # On a busy machine the peer's only step can be so slow that no round would wait for it.
        stack.enter_context(patch("isles.proto.rules.stragglers.find_stragglers", return_value={}))
        stack.enter_context(patch("isles.outer.rounds.first_rounds.SECONDS_MAX", 0))  # or the first lasts a minute
        stack.callback(cluster.close)
        if dist.get_rank() == 0:
            cluster.lease_seconds = 100.0
            cluster.start_broker()
            cluster.start_outer()
        learner = stack.enter_context(job.join(learner="node", **arguments))
        if dist.get_rank() == 0:
            thread = threading.Thread(target=run_peer)
            thread.start()
            stack.callback(thread.join, WAIT_SECONDS)
            stack.callback(is_done.set)
            has_stepped.wait(WAIT_SECONDS)
        while not learner.seconds_waited:
            job.train()
        before = min(learner.versions.values())
        job.train(6)
        rounds = min(learner.versions.values()) - before
        return {"rounds": rounds, "waited": learner.seconds_waited, "steps": learner.num_steps, "values": job.values()}


@pytest.mark.parametrize("form", ["ddp", "fsdp"])
@pytest.mark.parametrize("waits_first", [False, True])
@pytest.mark.in_ci("False-ddp", "True-fsdp")
def test_all_ranks_wait_and_stay_equal(ranks, tmp_path, form, waits_first):
    leader, follower = ranks(2).run(train, tmp_path, form, waits_first)
    assert leader == follower
    assert leader["rounds"] >= 5


def outlive_peer(folder):
    """Train beside a peer that holds half of the budget, and dies once the last step waits for it."""
    cluster, job = Cluster(Path(folder, "store")), Job("fsdp")
    sync = SyncSettings(num_fragments=2, interval_steps=1000, sync_requests=False, grace_max_seconds=0.2)
    budget = Budget(tokens=20 * BATCH)
    arguments = {"run": "toy", "sync": sync, "budget": budget, "connect": cluster.transport.connect}

    def run_peer():
        with cluster.make("peer", model=Job("plain").net, **arguments) as peer:
            peer.learner.step(tokens=10 * BATCH)
            until(lambda: any(one.is_draining for one in cluster.status().learners), "the wait")
            peer.learner.engine.parts.comm_thread.stop(leave_seconds=WAIT_SECONDS)
            peer.learner.close()

    with ExitStack() as stack:
        stack.enter_context(patch("isles.brokers.core.census.PAUSE_SECONDS_MIN", math.inf))
        stack.enter_context(patch("isles.brokers.routing.fleet._outage", return_value=""))
        stack.callback(cluster.close)
        if dist.get_rank() == 0:
            cluster.lease_seconds = 100.0
            cluster.start_broker()
            cluster.start_outer()
        learner = stack.enter_context(job.join(learner="node", **arguments))
        if dist.get_rank() == 0:
            stack.enter_context(ThreadPoolExecutor(1)).submit(run_peer)
        until(lambda: learner.workload and learner.workload.is_due, "the peer's work", between=learner.poll)
        while not learner.budget_reached:
            job.train()
        return [learner.load_final_weights(), learner.tokens]


def test_all_ranks_make_up_for_a_peer_that_dies_late(ranks, tmp_path):
    leader, follower = ranks(2).run(outlive_peer, tmp_path)
    assert leader == follower == [True, 20 * BATCH]
