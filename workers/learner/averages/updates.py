"""Measure a script's updates of an average in a sample of one tensor, without waiting for the device."""

from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from isles.workers.learner.tensors.samples import sample

READ_STEPS: Final = 8
"""Steps whose measurements go to the host together."""


class UpdateProbe:
    """Follows the average and the model's tensor that `pair` returns."""

    def __init__(self, pair: Callable[[], tuple[Tensor, Tensor]]) -> None:
        self._pair = pair
        self.reset()

    def reset(self) -> None:
        self._mean, self._source = self._sample()

    def after_sync(self) -> None:
        """Note the model, which a script may average before it trains again."""
        self._source = sample(self._pair()[1]).float()

    def read(self) -> tuple[Tensor, Tensor]:
        """Return the w of the `mean.lerp_(source, w)` that best explains the last move, and their squared cosine."""
        before, earlier = self._mean, self._source
        self.reset()
        move, distances = self._mean - before, torch.stack([earlier, self._source]) - before
        products = (distances * move).sum(1)
        weights = (products / distances.square().sum(1)).nan_to_num(0, 0, 0)
        explained = weights * products
        weight = torch.where(explained[0] > explained[1], weights[0], weights[1])
        return weight, explained.max() / move.square().sum()

    def _sample(self) -> tuple[Tensor, Tensor]:
        mean, source = map(sample, self._pair())
        return mean.to(source.device, torch.float32, non_blocking=mean.is_cpu), source.float()


def is_copy(values: Tensor, of_model: Tensor) -> bool:
    """Return whether two samples are equal, up to a cast to 16 bits."""
    return values.shape == of_model.shape and torch.allclose(values.float().cpu(), of_model.float().cpu(), rtol=0.01)
