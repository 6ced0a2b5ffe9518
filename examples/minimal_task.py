"""The smallest custom task: a model, a data set and a loss.

isles up runs/sine --task examples.minimal_task:Sine --workers 2 --epochs 20 --batch-size 32 --learning-rate 0.01
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset


class Sine:
    def __init__(self, _settings: Mapping[str, object]) -> None:
        inputs = torch.linspace(-3, 3, 2000).unsqueeze(1)
        self.dataset = TensorDataset(inputs, inputs.sin())

    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(1, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))

    def loss(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        inputs, targets = (part.to(next(model.parameters()).device) for part in batch)
        return nn.functional.mse_loss(model(inputs), targets)
