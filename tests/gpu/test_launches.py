"""The operations of a cycle follow the fragments, and not the tensors."""

from pathlib import Path

import pytest
import torch


@pytest.fixture
def cycle(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    from benchmarks.gpu import cycle

    return cycle


def operations(cycle, shapes):
    cycles = cycle.Cycles(shapes, torch.device("cuda", 0))
    cycles.run()  # a first contribution takes fewer
    return cycle.count_operations(cycles).total()


@pytest.mark.parametrize(("model", "most"), [("gpt2", 3500), ("lora", 1200)])
def test_a_cycle_takes_few_operations(cycle, model, most):
    assert most / 2 < operations(cycle, cycle.MODELS[model]) < most


def test_more_matrices_of_the_same_shapes_add_none(cycle):
    shapes = [(128, 96), (96, 128), (128,)]
    assert operations(cycle, shapes * 16 * 12) <= operations(cycle, shapes * 16 * 4) + 2 * 16
