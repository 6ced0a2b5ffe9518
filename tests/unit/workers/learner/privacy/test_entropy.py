"""The generators of a privacy budget take more than a seed can give."""

import torch

from isles.workers.learner.privacy.entropy import STATE_WORDS, refresh


def test_a_seed_gives_the_cpu_generator_only_32_bits():
    low, high = (torch.rand(4, generator=torch.Generator().manual_seed(seed)) for seed in (5, 5 + 2**32))
    assert torch.equal(low, high)


def test_a_refreshed_generator_follows_from_no_seed():
    first, second = torch.Generator(), torch.Generator()
    refresh(first)
    refresh(second)
    words = first.get_state().view(torch.int64)[STATE_WORDS]
    seeded = torch.Generator().manual_seed(int(words[0])).get_state().view(torch.int64)[STATE_WORDS]
    assert (words != seeded).sum() > 620
    draws = [torch.randn(10_000, generator=generator) for generator in (first, second)]
    assert abs(torch.corrcoef(torch.stack(draws))[0, 1]) < 0.07
    assert abs(draws[0].std() - 1) < 0.05
