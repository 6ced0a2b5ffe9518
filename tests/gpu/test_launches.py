"""The operations of a cycle follow the fragments, and not the tensors."""

import runpy
from pathlib import Path

import pytest
import torch

CYCLE = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks/gpu/cycle.py"))


def operations(shapes):
    cycles = CYCLE["Cycles"](shapes, torch.device("cuda", 0))
    cycles.run()  # a first contribution takes fewer
    return CYCLE["count_operations"](cycles).total()


@pytest.mark.parametrize(("model", "most"), [("gpt2", 3500), ("lora", 1200)])
def test_a_cycle_takes_few_operations(model, most):
    assert most / 2 < operations(CYCLE["MODELS"][model]) < most


def test_more_matrices_of_the_same_shapes_add_none():
    shapes = [(128, 96), (96, 128), (128,)]
    assert operations(shapes * 16 * 12) <= operations(shapes * 16 * 4) + 2 * 16
