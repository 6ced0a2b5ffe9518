"""Each learner draws its own batches, and one that cannot is stopped."""

import itertools
import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, random_split
from torch.utils.data.dataloader import _BaseDataLoaderIter

from isles.proto.errors import SameBatchesError
from isles.proto.messages import Draws
from isles.workers.learner import private_names
from isles.workers.learner.checks.batch_watch import WATCHED_BATCHES
from support.wait import until

pytestmark = pytest.mark.long

STEPS = WATCHED_BATCHES + 1
ROWS = range(100)


def draws(cluster, name, seed=0, *, steps=0, **options):
    """Run a script that sets this seed, or none, and return what each source of randomness gives after the join."""
    toy = cluster.make(name, **options)
    for seed_generator in (torch.manual_seed, np.random.seed, random.seed):
        seed_generator(random.SystemRandom().getrandbits(32) if seed is None else seed)
    loaders = [
        DataLoader(ROWS, 100, shuffle=True),
        DataLoader(ROWS, 100, shuffle=True, generator=torch.Generator().manual_seed(0)),
    ]
    with toy:
        loaders.append(DataLoader(ROWS, 100, sampler=DistributedSampler(ROWS, 1, 0)))
        found = [torch.rand(4).tolist(), np.random.rand(), random.random()]
        found += [next(iter(loader)).tolist() for loader in loaders]
        toy.train(steps)
    return found


def all_differ(*results):
    return all(one != other for pair in itertools.combinations(results, 2) for one, other in zip(*pair, strict=True))


@pytest.mark.parametrize("private_data", [False, True])
def test_copies_of_a_seeded_script_and_a_restart_draw_other_numbers(make_cluster, private_data):
    cluster, iterate = make_cluster(), private_names.begin_loader_pass
    assert all_differ(*(draws(cluster, name, steps=4, private_data=private_data) for name in "aba"))
    assert private_names.begin_loader_pass is iterate


def test_a_seeded_script_repeats_and_an_unseeded_one_does_not(cluster):
    assert draws(cluster, "a") == draws(cluster, "a")
    assert all_differ(draws(cluster, "a", None), draws(cluster, "a", None))


def test_a_deterministic_run_repeats_without_a_seed(make_cluster):
    first, second = (make_cluster(is_deterministic=True, overlap_steps=1.0) for _ in range(2))
    assert draws(first, "a", None) == draws(second, "a", None)


@pytest.mark.parametrize("later_seed", [None, 5])
def test_a_seeded_split_after_the_start_is_that_of_one_machine(cluster, later_seed):
    toy = cluster.make()
    torch.manual_seed(later_seed or 3)
    alone = random_split(ROWS, [90, 10])[1].indices
    torch.manual_seed(3)
    with toy:
        if later_seed:
            torch.manual_seed(later_seed)
        assert random_split(ROWS, [90, 10])[1].indices == alone


def test_a_seed_after_the_start_changes_neither_an_evaluation_nor_who_draws_which_batches(cluster):
    def subset():
        sampler = RandomSampler(ROWS, num_samples=10, generator=torch.Generator().manual_seed(0))
        return next(iter(DataLoader(ROWS, 10, sampler=sampler))).tolist()

    alone, orders = subset(), []
    torch.manual_seed(0)
    held_out = random_split(ROWS, [90, 10])[1].indices
    for name in "ab":
        with cluster.make(name) as toy:
            torch.manual_seed(0)
            toy.model.eval()
            with torch.no_grad():
                assert subset() == alone
            toy.model.train()
            torch.manual_seed(0)
            orders += [next(iter(DataLoader(ROWS, 100, shuffle=True))).tolist() for _ in range(2)]
            assert random_split(ROWS, [90, 10])[1].indices == held_out
    assert len(set(map(tuple, orders))) == 4


@pytest.mark.parametrize("options", [{}, {"num_workers": 1, "persistent_workers": True}])
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # the loader forks
def test_a_generator_that_is_seeded_for_each_epoch_gives_each_worker_its_own_orders(cluster, options):
    orders = set()
    for name in "ab":
        generator = torch.Generator()
        loader = DataLoader(ROWS, 100, shuffle=True, generator=generator, **options)
        with cluster.make(name):
            for epoch in range(3):
                generator.manual_seed(epoch)
                orders.add(tuple(torch.cat(list(loader)).tolist()))
    assert len(orders) == 6


class ResumableLoader(DataLoader):
    """Like torchdata's, it has its own `__iter__`, and restores a position once the iterator exists."""

    position = 0

    def load_state_dict(self, state):
        self.position = state["position"]

    def __iter__(self):
        return itertools.islice(self._get_iterator(), self.position, None)


def test_a_resumable_loader_has_each_workers_own_order_and_continues_it_after_a_restart(make_cluster):
    cluster = make_cluster()

    def order(name, position=0):
        loader = ResumableLoader(ROWS, 10, sampler=DistributedSampler(ROWS, 1, 0))
        loader.load_state_dict({"position": position})
        with cluster.make(name) as toy:
            toy.train(4)
            return torch.cat(list(loader)).tolist()

    first = order("a")
    assert order("b") != first
    assert order("a", position=3) == first[30:]


def test_torch_is_restored_after_the_last_learner_even_after_an_error(cluster):
    def functions():
        return private_names.begin_loader_pass, private_names.repeat_loader_pass, torch.utils.data.dataset.randperm

    before = functions()
    with cluster.make("a") as first, pytest.raises(KeyError), cluster.make("b"):  # noqa: PT012 - the error leaves it
        first.learner.drain()
        assert all_differ(before, functions())
        raise KeyError
    assert functions() == before


def test_another_library_may_wrap_the_loaders_during_a_run(cluster, monkeypatch):
    monkeypatch.setattr(_BaseDataLoaderIter, "__init__", _BaseDataLoaderIter.__init__)
    with cluster.make():
        inner = _BaseDataLoaderIter.__init__
        _BaseDataLoaderIter.__init__ = wrapper = lambda *arguments: inner(*arguments)  # noqa: PLW0108 - another function
    assert _BaseDataLoaderIter.__init__ is wrapper
    _BaseDataLoaderIter.__init__ = inner
    assert all_differ(draws(cluster, "a"), draws(cluster, "b"))


def test_the_later_of_two_learners_with_the_same_batches_is_stopped(make_cluster):
    cluster = make_cluster()
    with cluster.make("a") as first, cluster.make("b") as other:
        other.train(STEPS)
        torch.manual_seed(1)
        first.train(STEPS)
        until(lambda: all(info.steps >= STEPS for info in cluster.status().learners), "the heartbeats")
        with (  # noqa: PT012 - the block must be left by the error
            pytest.raises(SameBatchesError, match=r"late trains on the same batches as a,.*LeasedSampler"),
            cluster.make("late") as late,
        ):
            torch.manual_seed(1)
            late.train_until(lambda: False)
        first.train_to(first.version + 1)


@pytest.mark.parametrize(("is_deterministic", "num_seeds"), [(False, 2), (True, 1)])
def test_a_restart_without_a_checkpoint_has_a_new_seed_unless_the_run_must_repeat(
    make_cluster, is_deterministic, num_seeds
):
    cluster, seeds = make_cluster(is_deterministic=is_deterministic, overlap_steps=1.0), set()
    for _ in range(2):
        with cluster.make() as toy:
            seeds.add(toy.learner.data_seed)
            toy.train()
            seeds.add(toy.learner.data_seed)
    assert len(seeds) == num_seeds
    assert max(seeds) < 2**32


@pytest.mark.parametrize("is_run_private", [True, False])
def test_no_checksum_is_sent_if_the_run_or_the_learner_has_private_data(make_cluster, is_run_private):
    cluster = make_cluster()
    with cluster.make("a", private_data=is_run_private), cluster.make("b", private_data=not is_run_private) as toy:
        toy.train(STEPS)
        assert toy.learner.engine.parts.own_progress.message().draws == Draws()
