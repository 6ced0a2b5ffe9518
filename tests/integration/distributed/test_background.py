"""Ranks move fragments while they train, and wait for a busy rank but not for a frozen one."""

import os
import signal
import threading
from contextlib import ExitStack
from unittest import mock

import pytest
import torch
from integration.distributed.forms import Job
from integration.distributed.rank_pool import COLLECTIVE_SECONDS
from integration.distributed.test_ranks import run, train
from torch import distributed as dist

from isles.proto.errors import UnreachableError
from isles.workers.learner.distributed import connection
from isles.workers.learner.distributed.calls import Calls
from isles.workers.learner.distributed.channel import Channel
from isles.workers.learner.distributed.flat import GroupFlatModel
from isles.workers.learner.distributed.rank_model import RankModel
from isles.workers.learner.distributed.transfer import Transfer
from isles.workers.learner.tensors.dtensors import local
from isles.workers.learner.tensors.snapshots import BackgroundCopies
from isles.workers.trainer.training.parallel.model import LocalModel
from isles.workers.trainer.training.parallel.ranks import Ranks
from support.wait import stay_busy

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def train_and_count(folder, form, options, mode):
    """Return the result, and how many snapshots and corrections this rank has moved in the background."""
    with ExitStack() as stack:
        if mode == "blocking":
            for name in ("background_reader", "prefetch"):
                stack.enter_context(mock.patch.object(GroupFlatModel, name, return_value=None))
        if mode == "followers without hooks" and dist.get_rank():
            stack.enter_context(mock.patch.object(BackgroundCopies, "start"))
        submit, subtract = (
            stack.enter_context(mock.patch.object(kind, name, autospec=True, side_effect=getattr(kind, name)))
            for kind, name in ((BackgroundCopies, "submit"), (RankModel, "subtract_parts"))
        )
        return train(folder, form, options), submit.call_count, subtract.call_count


@pytest.mark.parametrize(
    ("form", "size", "options", "mode"),
    [
        ("fsdp", 2, {"dtype": "bfloat16", "has_norm": True}, "background"),
        pytest.param("fsdp", 2, {"optimizer": "copies"}, "background", marks=pytest.mark.soak),
        ("fsdp", 2, {}, "followers without hooks"),
        pytest.param("tp", 2, {}, "background", marks=pytest.mark.soak),
        pytest.param("pipeline", 2, {"is_tied": False}, "background", marks=pytest.mark.soak),
    ],
)
def test_background_transfers_give_the_values_of_blocking_ones(ranks, tmp_path, form, size, options, mode):
    blocking = ranks(size).run(train_and_count, tmp_path / "blocking", form, options, "blocking")
    found = ranks(size).run(train_and_count, tmp_path / "background", form, options, mode)
    for rank, (result, num_snapshots, num_corrections) in enumerate(found):
        assert [result, 0, 0] == blocking[rank]
        assert num_corrections >= 4
        assert num_snapshots >= 4 if mode == "background" or rank == 0 else num_snapshots == 0


def train_during_a_slow_gather(folder, slow_rank):
    """Hold one rank's transfer until the next backward pass, with its collectives, has ended on all ranks."""
    may_send, gather, submit, seen = threading.Event(), Transfer.gather, BackgroundCopies.submit, []

    def held(*arguments):
        assert dist.get_rank() != slow_rank or may_send.wait(COLLECTIVE_SECONDS)
        gather(*arguments)
        seen.append(arguments[1])

    with run(folder) as arguments, (job := Job("fsdp")).join(**arguments):
        with (
            mock.patch.object(Transfer, "gather", held),
            mock.patch.object(BackgroundCopies, "submit", autospec=True, side_effect=submit) as submitted,
        ):
            while not submitted.called:
                job.train()
            job.backward(torch.arange(7, device=job.net.gain.device))
            dist.barrier()
            assert dist.get_rank() != slow_rank or not seen
            before = [local(one).clone() for one in parameters_of(job)]
            may_send.set()
            job.optimizer.step()
        assert seen, "the optimizer has waited"
        assert not all(map(torch.equal, before, map(local, parameters_of(job)), strict=True))
        return len(seen)


def parameters_of(job):
    return job.optimizer.param_groups[0]["params"]


@pytest.mark.parametrize("slow_rank", [0, 1])
def test_training_continues_during_a_gather_until_the_optimizer_step(ranks, tmp_path, slow_rank):
    first, second = ranks().run(train_during_a_slow_gather, tmp_path, slow_rank)
    assert first == second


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
        threads = job.learner._session._group.calls.channel.connection._threads
        job.train(5)
        dist.barrier()
        job.learner.close()
    return {thread.name: thread.is_alive() for thread in threads}


def test_closing_a_learner_ends_its_threads(ranks, tmp_path):
    assert ranks().run(close_learners, tmp_path) == [{"keep-alive": False}, {"keep-alive": False, "corrections": False}]
