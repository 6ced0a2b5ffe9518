"""The ranks of one worker share a generator after the join exactly where the script had them share it."""

import pytest
import torch
from torch import nn

from isles.workers.learner.devices.random_state import generators_restored
from isles.workers.learner.randomness import generators


@pytest.fixture
def join(monkeypatch):
    """Return a function that reseeds one rank, whose GPU has a generator of its own. The first call is the leader."""
    gpu, sent = torch.Generator(), []
    monkeypatch.setattr(generators, "device_generator", lambda _: (gpu.get_state(), gpu.initial_seed()))
    monkeypatch.setattr(torch.cuda, "manual_seed_all", gpu.manual_seed)

    def reseed(cpu_seed, gpu_seed, data_rank=0, *, num_drawn=0, **options):
        torch.manual_seed(cpu_seed)
        gpu.manual_seed(gpu_seed)
        torch.rand(num_drawn)
        script = generators.ScriptGenerators(nn.Identity(), lambda value: sent.append(value) or sent[0])
        script.reseed(lambda _: 2**62, data_rank, **options)
        return torch.rand(()).item(), torch.rand((), generator=gpu).item()

    with generators_restored():
        yield reseed


def are_equal(one, other):
    return [first == second for first, second in zip(one, other, strict=True)]


def test_ranks_that_differ_only_on_the_gpu_still_drop_the_same_layers(join):
    assert are_equal(join(0, 0), join(0, 1, data_rank=1)) == [True, False]


def test_pipeline_stages_keep_seeds_of_their_own(join):
    first, second, replica = join(7, 7), join(8, 8), join(8, 8, data_rank=1)
    assert are_equal(first, second) == [False, False]
    assert replica == second


def test_stages_that_were_seeded_by_their_data_rank_still_draw_the_same_batches(join):
    assert join(7, 7) == join(7, 7, num_drawn=5) != join(8, 8, data_rank=1) == join(8, 8, data_rank=1, num_drawn=5)


def test_unseeded_ranks_differ_only_by_their_data_rank(join):
    assert join(2**40, 2**40) == join(2**50, 2**50) != join(2**60, 2**60, data_rank=1)


def test_a_callback_divides_the_data_ranks_of_every_stage(join):
    draws = [join(7 + stage, 7 + stage, rank, divides_torch=True) for stage in (0, 1) for rank in (0, 1)]
    assert len(set(draws)) == 4
