"""`LeasedSampler` with a real broker and real data loaders."""

import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from threading import Event

import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader

from isles import Budget
from isles.integrations import LeasedSampler
from isles.proto.errors import NonFiniteError, UsageError
from isles.workers.learner.engine import Engine
from isles.workers.sampling.sampler import ExampleSampler
from support.wait import WAIT_SECONDS, until

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:This (DataLoader will create|process .* is multi-threaded)"),
]


class Reader:
    def __init__(self, toy, size, batch_size, **options):
        self.sampler = LeasedSampler(toy.learner, range(size), batch_size)
        self.loader = DataLoader(range(size), batch_sampler=self.sampler, collate_fn=list, **options)
        self.batches = self.sampler.batches(self.loader)

    def train(self, num_steps=None):
        seen = []
        for batch in islice(self.batches, num_steps):
            seen += batch
            self.sampler.step(tokens=len(batch))
        return seen


@pytest.mark.parametrize(("size", "batch_size"), [(1, 1), (30, 4), (1025, 82), (5000, 250)])
def test_each_epoch_has_every_example_once_and_the_budget_ends_the_loop(make_cluster, size, batch_size):
    with make_cluster().make(budget=Budget(tokens=2 * size)) as toy:
        seen = Reader(toy, size, batch_size).train()
    assert sorted(seen[:size]) == sorted(seen[size:]) == list(range(size))


def test_the_order_is_that_of_the_built_in_worker(make_cluster):
    with make_cluster().make(seed=1) as toy:
        built_in = ExampleSampler(5000, 12, list, seed=toy.learner.record.seed, shards=dict.fromkeys(range(3), 0))
        assert Reader(toy, 5000, 12).train(1) == built_in.next_batch()


def test_a_loop_that_keeps_applying_nan_fails_and_returns_its_data(make_cluster):
    cluster = make_cluster()
    with cluster.make("us-0") as broken:
        reader = Reader(broken, 3000, 2)
        for parameter in broken.model.parameters():
            parameter.grad = parameter.detach() * float("nan")

        def step():
            broken.optimizer.step()
            reader.train(1)

        with pytest.raises(NonFiniteError, match="keeps computing"):
            until(lambda: False, "the failure", between=step)
    with cluster.make("eu-0") as healthy:
        assert sorted(Reader(healthy, 3000, 500).train(6)) == list(range(3000))


def train_with_scaler(toy, bad_steps, *, is_fused, accumulation=1, init_scale=65536.0):
    """Take 150 steps of two examples, and count the tokens of all."""
    toy.optimizer._step_supports_amp_scaling = toy.optimizer.param_groups[0]["fused"] = is_fused
    reader, scaler = Reader(toy, 3000, 2), torch.amp.GradScaler("cpu", init_scale=init_scale)
    for step in range(150):
        loss = sum(parameter.sum() for parameter in toy.model.parameters())
        scaler.scale(loss * (torch.nan if step in bad_steps else 0.01)).backward()
        if step % accumulation == 0:
            scaler.step(toy.optimizer)
            scaler.update()
            toy.optimizer.zero_grad()
        reader.train(1)


@pytest.mark.parametrize("is_fused", [False, True])
@pytest.mark.parametrize(
    ("bad_steps", "options"),
    [
        (range(16), {}),
        (range(30), {"init_scale": 2.0**32}),
        (range(0, 150, 5), {}),
        (range(121), {"accumulation": 8}),  # 16 skips
    ],
)
@pytest.mark.in_ci("bad_steps0-options0-True", "bad_steps3-options3-False")
def test_the_ordinary_skips_of_a_grad_scaler_keep_their_tokens(make_cluster, is_fused, bad_steps, options):
    with make_cluster().make() as toy:
        train_with_scaler(toy, bad_steps, is_fused=is_fused, **options)
    assert toy.learner.tokens == 300


@pytest.mark.parametrize("is_fused", [False, True])
def test_a_loop_whose_grad_scaler_skips_every_step_fails_and_returns_its_data(make_cluster, is_fused):
    cluster = make_cluster()
    with cluster.make("us-0") as broken, pytest.raises(NonFiniteError, match="keeps computing"):
        train_with_scaler(broken, range(10, 150), is_fused=is_fused)
    assert (broken.learner.num_steps, broken.learner.tokens) == (130, 60)
    with cluster.make("eu-0") as healthy:
        assert len(set(Reader(healthy, 3000, 490).train(6))) == 2940


def test_the_examples_of_a_skipped_step_are_counted(make_cluster):
    cluster = make_cluster()
    with cluster.make(budget=Budget(tokens=42)) as toy:
        reader = Reader(toy, 42, 4)
        for number, batch in enumerate(reader.batches):
            sum(parameter.sum() for parameter in toy.model.parameters()).backward()
            toy.optimizer.step()
            reader.sampler.step(tokens=0 if number == 3 else len(batch))
    assert cluster.status().totals.examples_missed == 4


def test_prefetched_examples_pass_to_the_next_learner(make_cluster):
    cluster, seen = make_cluster(), []
    with cluster.make("us-0") as first, cluster.make("eu-0") as second:
        readers = [Reader(toy, 3500, 70, num_workers=2) for toy in (first, second)]
        for reader in readers * 9:
            seen += reader.train(1)
    with cluster.make("ap-0") as third:
        seen += Reader(third, 3500, 70).train(32)
    assert sorted(seen) == list(range(3500))


@pytest.mark.parametrize("is_persistent", [False, True])
def test_a_break_loses_no_prefetched_batch(make_cluster, is_persistent):
    with make_cluster().make() as toy:
        reader = Reader(toy, 100, 10, num_workers=1, persistent_workers=is_persistent)
        seen = reader.train(3)
        reader.batches = reader.sampler.batches(reader.loader)
        assert sorted(seen + reader.train(7)) == list(range(100))


def test_a_learner_without_a_free_shard_does_not_wait_for_its_peer(make_cluster):
    cluster = make_cluster()
    with cluster.make("us-0") as first, cluster.make("eu-0") as second:
        held = next(Reader(first, 16, 16).batches)
        own = Reader(second, 16, 4).train(4)
    assert own != held
    assert sorted(own) == list(range(16))


def on_first_flush(learner):
    """Return an event that is set when the learner starts to wait for its peers."""
    is_waiting, flush = Event(), learner.flush
    learner.flush = lambda seconds: is_waiting.set() or flush(seconds)
    return is_waiting


def train_beside_a_slow_peer(cluster, size, epochs, batch_size, **options):
    """Count the examples of two learners, of which one pauses after its first step until the other one waits."""
    with cluster.make("slow", budget=Budget(tokens=epochs * size)) as slow, cluster.make("fast") as fast:
        readers = [Reader(toy, size, batch_size, **options) for toy in (slow, fast)]
        seen = readers[0].train(1) + readers[1].train(1)
        is_waiting = on_first_flush(fast.learner.engine)
        with ThreadPoolExecutor(1) as pool:
            of_fast = pool.submit(readers[1].train)
            assert is_waiting.wait(WAIT_SECONDS)
            seen += readers[0].train()
            until(slow.learner.flush, "the slow learner's last work")  # one call may leave some unsubmitted
            return Counter(seen + of_fast.result())


@pytest.mark.parametrize(("epochs", "num_workers"), [(1, 0), (1, 1), (3, 0)])
@pytest.mark.in_ci("1-1")
def test_learners_of_different_speeds_train_each_example_once_per_epoch(make_cluster, epochs, num_workers):
    counts = train_beside_a_slow_peer(make_cluster(), 40, epochs, 1, num_workers=num_workers)
    assert counts == dict.fromkeys(range(40), epochs)


def test_only_the_padding_of_each_learners_last_step_displaces_examples(make_cluster):
    counts = train_beside_a_slow_peer(make_cluster(), 3001, 1, 50, num_workers=1, prefetch_factor=6)
    assert 3001 - len(counts) <= counts.total() - len(counts) < 2 * 50


def test_a_waiting_learner_takes_over_the_examples_of_a_peer_that_leaves(make_cluster):
    cluster = make_cluster()
    with cluster.make("stays", budget=Budget(tokens=40)) as toy, ThreadPoolExecutor(1) as pool:
        is_waiting = on_first_flush(toy.learner.engine)
        with cluster.make("leaves") as peer:
            seen = Reader(peer, 40, 4).train(2)
            rest = pool.submit(Reader(toy, 40, 4).train)
            assert is_waiting.wait(WAIT_SECONDS)
        assert sorted(seen + rest.result()) == list(range(40))


def test_examples_are_repeated_to_replace_lost_work(make_cluster):
    cluster = make_cluster(interval_steps=1000, sync_requests=False)
    cluster.kill_broker()
    cluster.lease_seconds = 2.0
    cluster.start_broker()
    dead = cluster.make("dead", budget=Budget(tokens=40))
    dead.learner.start()
    lost = Reader(dead, 40, 4).train(3)
    dead.learner.close()
    with cluster.make("survivor") as toy:
        seen = Reader(toy, 40, 4).train()
        while not toy.learner.is_finished:  # it may have counted on the dead learner's work
            toy.learner.flush(0.02)
            seen += Reader(toy, 40, 4).train()
    assert len(seen) == 40
    assert {*seen, *lost} == set(range(40))


def test_a_learner_with_unequal_tokens_per_example_goes_on_to_the_next_epoch(make_cluster):
    with make_cluster().make(budget=Budget(tokens=80)) as toy:
        reader, seen, is_waiting = Reader(toy, 40, 4), [], on_first_flush(toy.learner.engine)
        for batch in reader.batches:
            reader.sampler.step(tokens=4 if seen else 8)  # the first step alone suggests a budget of one epoch
            seen += batch
        assert not is_waiting.is_set()
    assert Counter(Counter(seen).values()) == {2: 36, 1: 4}


@pytest.mark.parametrize("kind", ["TransformersScript", "LightningScript"])
@pytest.mark.filterwarnings("ignore:::(lightning|torch|transformers|accelerate).*")
def test_callbacks_of_different_speeds_train_each_example_once(make_cluster, tmp_path, monkeypatch, kind):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the frameworks set variables
    from support import framework_scripts

    script, cluster = getattr(framework_scripts, kind), make_cluster()
    slow, fast = (script(tmp_path / name, cluster, name, size=60) for name in ("slow", "fast"))
    has_paused, is_waiting, flush = Event(), Event(), Engine.flush
    monkeypatch.setattr(Engine, "flush", lambda learner, seconds: is_waiting.set() or flush(learner, seconds))

    def pause(net, _):
        if net.seen:
            has_paused.set()
            assert is_waiting.wait(WAIT_SECONDS)

    slow.net.register_forward_pre_hook(pause)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(slow.train)
        assert has_paused.wait(WAIT_SECONDS)
        pool.submit(fast.train).result()
        first.result()
    assert sorted(slow.net.seen + fast.net.seen) == list(range(60))
    assert len(slow.net.seen) >= 12, "the batches that it held while it paused"


def test_training_continues_without_the_broker(make_cluster):
    cluster = make_cluster()
    with cluster.make(drain_timeout_seconds=0.1) as toy:
        reader = Reader(toy, 200, 10)
        reader.train(2)
        cluster.kill_broker()
        assert set(reader.train(30)) == set(range(200))


def test_misuse_is_refused(make_cluster):
    with make_cluster().make() as toy:
        reader = Reader(toy, 100, 4)
        for misuse, text in [
            (lambda: iter(reader.loader), "sampler.batches"),
            (lambda: next(reader.sampler.batches(DataLoader(range(100)))), "batch_sampler=sampler"),
            (lambda: Reader(toy, 100, 4, in_order=False).train(1), "in_order"),
            (lambda: LeasedSampler(toy.learner, ChainDataset([]), 4), "map-style"),
            (lambda: Reader(toy, 0, 4), "0 training examples"),
            (lambda: Reader(toy, 100, 0), "batch_size 0"),
            (lambda: [toy.train() for _ in reader.batches], "sampler.step"),
        ]:
            with pytest.raises(UsageError, match=text):
                misuse()
