import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, WeightedRandomSampler

from isles.workers.learner.randomness.reshuffling import reshuffle

ROWS = range(40)


def seeded():
    return torch.Generator().manual_seed(1)


def order(sampler, seed, num_ranks=1, can_change=True):
    loader = DataLoader(ROWS, 4, sampler=sampler)
    assert reshuffle(loader, seed, num_ranks) == can_change
    return torch.cat(list(loader)).tolist()


@pytest.mark.parametrize(
    "make",
    [
        lambda: RandomSampler(ROWS, generator=seeded()),
        lambda: WeightedRandomSampler([1.0] * 40, 40, generator=seeded()),
        lambda: DistributedSampler(ROWS, 1, 0),
    ],
)
def test_the_order_follows_the_seed(make):
    assert order(make(), 5) == order(make(), 5) != order(make(), 6)


def test_later_passes_change_only_a_seed_that_the_script_has_set_again():
    generator, sampler, shifted = seeded(), DistributedSampler(ROWS, 1, 0, seed=100), set()
    loader = DataLoader(ROWS, sampler=sampler, generator=generator)
    reshuffle(loader, 5, 1, shifted)
    list(loader)
    state, sampler.seed = generator.get_state(), 200
    reshuffle(loader, 5, 1, shifted)
    assert (sampler.seed, generator.initial_seed()) == (205, 6)
    assert torch.equal(generator.get_state(), state)


def test_ranks_still_divide_the_rows():
    assert sorted(row for rank in (0, 1) for row in order(DistributedSampler(ROWS, 2, rank), 5, 2)) == list(ROWS)


@pytest.mark.parametrize("sampler", [ROWS, DistributedSampler(ROWS, 1, 0, False), DistributedSampler(ROWS, 4, 1)])
def test_a_fixed_order_and_a_division_among_learners_stay(sampler):
    assert list(sampler) == order(sampler, 5, can_change=False)


@pytest.mark.long
def test_the_generator_of_opacus_is_left_alone():
    from opacus.utils.uniform_sampler import UniformWithReplacementSampler

    sampler = UniformWithReplacementSampler(num_samples=40, sample_rate=0.1, generator=seeded())
    assert reshuffle(DataLoader(ROWS, batch_sampler=sampler), 5, 1)
    assert sampler.generator.initial_seed() == 1
