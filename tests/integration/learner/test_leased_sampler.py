"""`LeasedSampler` with a real broker and real data loaders."""

from itertools import islice

import pytest
from torch.utils.data import ChainDataset, DataLoader

from isles import Budget
from isles.integrations import LeasedSampler
from isles.proto.errors import UsageError
from isles.workers.data.sampler import ExampleSampler

pytestmark = pytest.mark.filterwarnings("ignore:This (DataLoader will create|process .* is multi-threaded)")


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
def test_each_epoch_has_every_example_once_and_the_budget_ends_the_loop(make_world, size, batch_size):
    with make_world().make(budget=Budget(tokens=2 * size)) as toy:
        seen = Reader(toy, size, batch_size).train()
    assert sorted(seen[:size]) == sorted(seen[size:]) == list(range(size))


def test_the_order_is_that_of_the_built_in_worker(make_world):
    with make_world().make(seed=1) as toy:
        built_in = ExampleSampler(5000, 12, list, seed=toy.learner.record.seed, shards=dict.fromkeys(range(3), 0))
        assert Reader(toy, 5000, 12).train(1) == built_in.next_batch()


def test_prefetched_examples_pass_to_the_next_learner(make_world):
    world, seen = make_world(), []
    with world.make("us-0") as first, world.make("eu-0") as second:
        readers = [Reader(toy, 3500, 70, num_workers=2) for toy in (first, second)]
        for reader in readers * 9:
            seen += reader.train(1)
    with world.make("ap-0") as third:
        seen += Reader(third, 3500, 70).train(32)
    assert sorted(seen) == list(range(3500))


@pytest.mark.parametrize("is_persistent", [False, True])
def test_a_break_loses_no_prefetched_batch(make_world, is_persistent):
    with make_world().make() as toy:
        reader = Reader(toy, 100, 10, num_workers=1, persistent_workers=is_persistent)
        seen = reader.train(3)
        reader.batches = reader.sampler.batches(reader.loader)
        assert sorted(seen + reader.train(7)) == list(range(100))


def test_a_learner_without_a_free_shard_does_not_wait_for_its_peer(make_world):
    world = make_world()
    with world.make("us-0") as first, world.make("eu-0") as second:
        held = next(Reader(first, 16, 16).batches)
        own = Reader(second, 16, 4).train(4)
    assert own != held
    assert sorted(own) == list(range(16))


@pytest.mark.long
def test_training_continues_without_the_broker(make_world):
    world = make_world()
    with world.make(drain_timeout_seconds=0.1) as toy:
        reader = Reader(toy, 200, 10)
        reader.train(2)
        world.kill_broker()
        assert set(reader.train(30)) == set(range(200))


def test_misuse_is_refused(make_world):
    with make_world().make() as toy:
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
