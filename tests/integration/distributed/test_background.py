"""Ranks move fragments while they train, and wait for a busy rank but not for a frozen one."""

import os
import signal
import threading
from unittest import mock

import pytest
import torch
from integration.distributed.forms import Job
from integration.distributed.rank_pool import COLLECTIVE_SECONDS
from integration.distributed.test_ranks import run
from torch import distributed as dist

from isles.proto.errors import UnreachableError
from isles.workers.learner.distributed import connection
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.channel import Channel
from isles.workers.learner.distributed.connection import Tag
from isles.workers.trainer.training.parallel.model import LocalModel
from isles.workers.trainer.training.parallel.ranks import Ranks
from support.wait import stay_busy

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def train_during_a_slow_transfer(folder):
    """Hold the follower's share of a contribution until a whole further step has ended on all ranks."""
    may_send, send, sent = threading.Event(), Channel.send, []

    def held(lane, tensors):
        if dist.get_rank() and lane._tag == Tag.PAYLOADS:
            assert may_send.wait(COLLECTIVE_SECONDS)
            sent.append(tensors)
        send(lane, tensors)

    with run(folder, overlap_steps=3) as arguments, (job := Job("fsdp")).join(**arguments):
        with mock.patch.object(Channel, "send", held):
            while not job.learner.engine.session.access.rank.deltas._submitted and not job.learner.budget_reached:
                job.train()
            before = job.values()
            job.train()
            assert job.values() != before
            assert not sent
            may_send.set()
            job.train(4)
        return len(sent)


def test_training_continues_while_a_rank_sends_its_share(ranks, tmp_path):
    assert ranks().run(train_during_a_slow_transfer, tmp_path)[1] > 0


def wait_for_busy_ranks():
    """Each rank in turn works for longer than the limit, here in a wait that nothing ends."""

    def work():
        stay_busy(1.25 * connection.RANK_SECONDS)
        return "done"

    with (
        mock.patch.multiple(connection, RANK_SECONDS=8.0, KEEP_ALIVE_SECONDS=0.1),
        mock.patch("isles.workers.learner.distributed.calls.RANK_SECONDS", 8.0),
        mock.patch("isles.workers.learner.distributed.channel.RANK_SECONDS", 8.0),
    ):
        calls = Calls(Channel([0, 1], COLLECTIVE_SECONDS))
        results = [calls.call("hash", tuple, lambda _: work())]
        results += calls.call("download", work if dist.get_rank() else str, list)
        dist.barrier()
        calls.channel.close()
    return results


def test_long_work_on_one_rank_does_not_time_the_others_out(ranks):
    assert ranks().run(wait_for_busy_ranks) == [["done", "", "done"]] * 2


def wait_for_a_frozen_leader(num_interfaces):
    pids = [None, None]
    dist.all_gather_object(pids, os.getpid())
    with (
        mock.patch.multiple(connection, RANK_SECONDS=1.0, KEEP_ALIVE_SECONDS=0.01),
        mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME=",".join([os.environ["GLOO_SOCKET_IFNAME"]] * num_interfaces)),
    ):
        calls = Calls(Channel([0, 1], COLLECTIVE_SECONDS))
        dist.barrier()  # the leader has connected too
        if dist.get_rank() == 1:
            os.kill(pids[0], signal.SIGSTOP)
            try:
                with pytest.raises(UnreachableError, match="lost another rank"):
                    calls.call("start", tuple, list)
            finally:
                os.kill(pids[0], signal.SIGCONT)
        dist.barrier()
        calls.channel.close()


@pytest.mark.parametrize("num_interfaces", [1, 2])
def test_a_frozen_leader_is_noticed(ranks, num_interfaces):
    ranks().run(wait_for_a_frozen_leader, num_interfaces)


def hang_within_a_step(hung):
    with mock.patch("isles.workers.trainer.training.parallel.ranks.RANK_SECONDS", 0.1):
        model = LocalModel(torch.nn.Identity(), Ranks(dist.get_rank(), 2, Calls(Channel([0, 1], COLLECTIVE_SECONDS))))
    dist.barrier()
    if dist.get_rank() != hung:
        with pytest.raises(UnreachableError, match="lost another rank"):
            model.ranks.gather(1.0)
    dist.barrier()


@pytest.mark.parametrize("hung", [0, 1])
def test_a_rank_that_hangs_within_a_step_of_the_worker_is_noticed(ranks, hung):
    ranks().run(hang_within_a_step, hung)


def wait_for_a_hung_follower():
    with mock.patch("isles.workers.learner.distributed.calls.RANK_SECONDS", 0.1):
        calls = Calls(Channel([0, 1], COLLECTIVE_SECONDS))
    dist.barrier()
    if dist.get_rank() == 0:
        with pytest.raises(UnreachableError, match="lost another rank"):
            calls.call("step", tuple, list, is_step=True)
    dist.barrier()


def test_a_follower_that_misses_a_step_is_noticed_despite_its_keep_alives(ranks):
    ranks().run(wait_for_a_hung_follower)


def close_learners(folder):
    with run(folder) as arguments:
        job = Job("fsdp")
        job.join(**arguments).start()
        threads = job.learner.engine.session.access.calls.channel.connection._threads
        job.train(5)
        dist.barrier()
        job.learner.close()
    return {thread.name: thread.is_alive() for thread in threads}


def test_closing_a_learner_ends_its_threads(ranks, tmp_path):
    assert ranks().run(close_learners, tmp_path) == [{"keep-alive": False}, {"keep-alive": False, "payloads": False}]
