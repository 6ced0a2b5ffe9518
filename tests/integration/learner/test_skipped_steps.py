"""A batch of NaN, in a model that uses its buffers while it trains."""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn


class Centred(nn.Module):
    """Subtracts a running mean, as codebooks and batch renormalisation use theirs."""

    mean: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(4, 1)
        self.register_buffer("mean", torch.zeros(4))

    def forward(self, x: Tensor) -> Tensor:
        self.mean = 0.9 * self.mean + 0.1 * x.detach().mean(0)
        out: Tensor = self.last(x - self.mean)
        return out


def test_nan_in_buffers_does_not_outlast_a_skipped_step(make_cluster: Callable[..., Any]) -> None:
    toy = make_cluster(num_fragments=1, interval_steps=200).make(model=Centred())

    def is_taken(inputs: Tensor) -> bool:
        """Take or skip a step as the built-in trainer does, and return whether it was taken."""
        loss = toy.model(inputs).square().mean()
        loss.backward()
        if is_finite := math.isfinite(loss.item()):
            toy.optimizer.step()
        toy.optimizer.zero_grad()
        toy.learner.step(tokens=10 if is_finite else 0)
        return is_finite

    with toy:
        assert all(is_taken(torch.randn(8, 4)) for _ in range(5))
        assert not is_taken(torch.full((8, 4), math.nan))
        assert all(is_taken(torch.randn(8, 4)) for _ in range(5))
