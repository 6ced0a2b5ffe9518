"""Epochs and budgets, counted example by example against a real broker and outer."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
import torch

from isles.proto.client.connection import Connection
from isles.proto.errors import NonFiniteError
from isles.proto.messages import Progress, Shards
from isles.proto.observability.logs import SilentLogger
from isles.proto.run.record import Budget
from isles.workers.learner.comm import thread
from isles.workers.learner.settings import WorkerSettings
from isles.workers.learner.sync.non_finite import SKIPPED_MAX
from isles.workers.sampling.sampler import ExampleSampler
from isles.workers.sampling.shards import ShardPlan, ShardReader
from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule
from isles.workers.trainer.training.trainer import Trainer, TrainerRuntime, TrainerSettings
from support.wait import WAIT_SECONDS, time_limit, until

pytestmark = pytest.mark.long


class Worker:
    """A trainer and its task. One example is one token."""

    gradient_norm_max = 1.0
    schedule = LearningRateSchedule(peak=0.001)
    count_tokens = staticmethod(len)

    def __init__(self, cluster, name, size, epochs=1, batch_size=4, is_private=False, folder=None, **settings):
        self.seen = []
        self.on_batch = lambda: None
        self.stop_after = float("inf")
        toy = cluster.make(name, budget=Budget(tokens=int(size * epochs)), checkpoint_dir=folder)
        self.learner = toy.learner
        self.learner.start()
        is_late = time_limit()
        self.trainer = Trainer(
            toy.learner,
            self,
            toy.model,
            toy.optimizer,
            ExampleSampler(size, batch_size, list, seed=1),
            TrainerSettings(
                WorkerSettings(**settings),
                name,
                rate_fractions=[1.0],
                is_deterministic=cluster.sync.is_deterministic,
                is_private=is_private,
                epochs=epochs,
            ),
            TrainerRuntime(SilentLogger(), lambda: len(self.seen) >= self.stop_after or is_late()),
        )

    def loss(self, model, batch):
        self.on_batch()
        self.seen += batch
        return model(torch.tensor(batch).float().sin().unsqueeze(1).expand(-1, 4)).mean()

    def finish(self):
        try:
            assert self.trainer.train()
            assert self.learner.is_finished
            assert self.learner.drain()
        finally:
            self.learner.close()


def count(*workers):
    with ThreadPoolExecutor(len(workers)) as pool:
        list(pool.map(Worker.finish, workers))
    return Counter(index for worker in workers for index in worker.seen)


def flush_until(learner, is_reached):
    until(is_reached, "the flushed worker", between=lambda: learner.flush(0.02))


@pytest.mark.parametrize(
    ("size", "epochs", "sync", "first", "second"),
    [
        (40, 1, {"interval_steps": 1}, {}, {}),
        (40, 3, {"quorum": 2}, {}, {}),
        (200, 1, {}, {"gradient_accumulation": 8}, {"batch_size": 3}),
        (5000, 1, {"interval_steps": 16}, {"batch_size": 32}, {"batch_size": 7, "step_seconds": 0.02}),
        pytest.param(
            5000,
            3,
            {"interval_steps": 16},
            {"batch_size": 64},
            {"batch_size": 23, "step_seconds": 0.02},
            marks=pytest.mark.soak,
        ),
    ],
)
@pytest.mark.in_ci("40-1-sync0-first0-second0", "40-3-sync1-first1-second1", "200-1-sync2-first2-second2")
def test_two_workers_train_each_example_once_per_epoch(make_cluster, size, epochs, sync, first, second):
    cluster = make_cluster(**sync)
    workers = [Worker(cluster, "a", size, epochs, **first), Worker(cluster, "b", size, epochs, **second)]
    both_have_data = Barrier(2)
    for worker in workers:
        worker.on_batch = lambda worker=worker: worker.seen or both_have_data.wait(WAIT_SECONDS)
    assert count(*workers) == dict.fromkeys(range(size), epochs)
    assert cluster.status().totals.tokens_merged == size * epochs
    assert cluster.status().totals.examples_missed == 0


class BrokenWorker(Worker):
    bad_steps = range(0)

    def loss(self, model, batch):
        if self.learner.num_steps in self.bad_steps:
            return model(torch.ones(1, 4)).mean() * torch.nan
        return super().loss(model, batch)


@pytest.mark.parametrize(("size", "batch_size", "num_good"), [(100, 4, 0), (2100, 25, 3)])
def test_a_worker_that_stays_nan_fails_and_a_waiting_peer_gets_its_data(make_cluster, size, batch_size, num_good):
    cluster = make_cluster()
    broken = BrokenWorker(cluster, "a", size, batch_size=batch_size)
    broken.bad_steps = range(num_good, 1000)
    peer = Worker(cluster, "b", size, batch_size=100)
    peer.learner.flush()
    with ThreadPoolExecutor(1) as pool:
        failure = pool.submit(broken.finish)
        until(lambda: broken.trainer.num_skipped > 20, "the skipped steps")
        peer.finish()
        with pytest.raises(NonFiniteError, match="lower the learning rate"):
            failure.result()
    assert broken.trainer.num_skipped == SKIPPED_MAX
    assert sorted(broken.seen + peer.seen) == list(range(size))
    assert cluster.status().totals.examples_missed == 0


def test_the_examples_of_a_burst_of_bad_batches_are_counted(make_cluster):
    cluster = make_cluster()
    worker = BrokenWorker(cluster, "a", 100)
    worker.bad_steps = range(2, 14)
    worker.finish()
    assert cluster.status().totals.examples_missed == 48


def test_more_workers_than_examples(make_cluster):
    cluster = make_cluster()
    assert count(*(Worker(cluster, name, 2, 2) for name in "abc")) == {0: 2, 1: 2}


def test_a_fractional_epoch_ends_at_the_budget(make_cluster):
    assert Counter(count(Worker(make_cluster(), "a", 40, 1.5)).values()) == {1: 20, 2: 20}


def test_a_deterministic_run_repeats_its_order_and_bits(make_cluster):
    results = []
    for _ in range(2):
        cluster = make_cluster(is_deterministic=True, overlap_steps=2.0)
        worker = Worker(cluster, "a", 42, 2)
        assert count(worker) == dict.fromkeys(range(42), 2)
        results.append((worker.seen, cluster.digests(0), cluster.digests(1)))
    assert results[0] == results[1]


def test_the_lost_work_of_a_dead_worker_is_replaced(make_cluster):
    cluster = make_cluster(interval_steps=1000)
    cluster.kill_broker()
    cluster.lease_seconds = 2.0
    cluster.start_broker()
    dead = Worker(cluster, "a", 40)
    dead.stop_after = 12
    dead.on_batch = lambda: until(lambda: not dead.learner.is_awaiting_shards, "the return of the finished shards")
    assert not dead.trainer.train()
    dead.learner.close()
    survivor = count(Worker(cluster, "b", 40))
    assert survivor.keys() | set(dead.seen) == set(range(40))
    assert survivor.total() == 40
    assert cluster.status().totals.examples_missed in (8, 12)  # it may have returned the shards of its last step


def test_a_disconnected_worker_goes_on(make_cluster, monkeypatch):
    monkeypatch.setattr(thread, "LOST_SECONDS", 0.3)
    cluster = make_cluster()
    worker = Worker(cluster, "a", 40)
    events = {4: cluster.kill_broker, 28: cluster.start_broker}
    worker.on_batch = lambda: len(worker.seen) in events and events.pop(len(worker.seen))()
    assert count(worker).total() == 40
    assert not events


def test_a_broker_that_ignores_the_new_fields_still_gives_exact_epochs(make_cluster, monkeypatch):
    ask, defaults = Connection.ask, {Shards: {"num_shards": 0}, Progress: {"unmerged": ()}}

    def ask_without_new_fields(self, message, *rest, **options):
        fields = defaults.get(type(message))
        return ask(self, message.changed(**fields) if fields else message, *rest, **options)

    monkeypatch.setattr(Connection, "ask", ask_without_new_fields)
    cluster = make_cluster()
    workers = [Worker(cluster, name, 200, 2, batch_size=16) for name in "ab"]
    assert count(*workers) == dict.fromkeys(range(200), 2)
    assert workers[0].learner.workload is None


def test_private_data_needs_no_leases_and_resumes_after_a_restart(make_cluster, tmp_path):
    cluster = make_cluster()
    before = Worker(cluster, "a", 10, 4, is_private=True, folder=tmp_path / "a")
    before.stop_after = 12
    before.trainer.train()
    assert before.learner.drain()
    before.learner.close()
    after = Worker(cluster, "a", 10, 4, is_private=True, folder=tmp_path / "a")
    assert count(after) + Counter(before.seen) == dict.fromkeys(range(10), 4)
    assert after.learner.shards == before.learner.shards == {}


def test_a_private_shard_reader_resumes_where_it_was():
    text = torch.randint(256, (9000,), dtype=torch.uint8)
    first, second = (ShardReader(text, ShardPlan(9000, 4), 300) for _ in range(2))
    first.seek(0)
    batches = [first.next_batch()[0] for _ in range(6)]
    second.seek(5)
    assert torch.equal(second.next_batch()[0], batches[5])


def test_progress_counts_a_peers_unmerged_work_and_does_not_fall_when_it_is_lost(make_cluster):
    cluster = make_cluster(interval_steps=1000, sync_requests=False)
    with cluster.make("a", budget=Budget(tokens=100)) as own, cluster.make("b") as peer:
        learner = own.learner
        own.train(4)
        peer.train(5)
        flush_until(learner, lambda: learner.merged_progress == 0.4 and learner.progress >= 0.9)
        assert (learner.progress, learner.budget_reached) == (0.9, False)
        own.train(1)
        assert (learner.progress, learner.budget_reached, learner.is_finished) == (1.0, True, False)
        peer.learner.close()
        with cluster.make("b"):  # restarted without a checkpoint
            flush_until(learner, lambda: not learner.budget_reached)
        assert learner.progress == 1.0


def test_a_false_report_does_not_end_the_run(make_cluster):
    cluster = make_cluster()
    with cluster.make("a", budget=Budget(tokens=10_000)) as own:
        own.train(1)
        peer = cluster.connect("worker", "b")
        peer.ask_and_wait(Progress(unmerged=((0, 10**9), (0, 10**9))), WAIT_SECONDS, address="memory")
        peer.close()
        flush_until(own.learner, lambda: own.learner.progress > 0.001)
        assert own.learner.progress == (10 + 8 * 4 * 10) / 10_000
