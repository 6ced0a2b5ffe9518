"""Fine-tunes that take seconds: the small GPT learns one text, and then it or its adapters learn another."""

import copy
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor, nn

from isles.workers.trainer.tasks.base import Task

RANK: Final = 8


class Adapted(nn.Module):
    """A frozen linear map plus a trained one of low rank, which starts at zero."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, RANK, bias=False)
        self.up = nn.Linear(RANK, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.base(inputs) + self.up(self.down(inputs))
        return outputs


@dataclass
class FineTuningTask:
    """`task`, starting from a pretrained model."""

    task: Task
    pretrained: nn.Module

    def __getattr__(self, name: str) -> Any:
        return getattr(self.task, name)

    def build_model(self, seed: int) -> nn.Module:
        return copy.deepcopy(self.pretrained)


class AdapterTask(FineTuningTask):
    """`task`, with adapters on all linear maps of a pretrained model."""

    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        model = copy.deepcopy(self.pretrained).requires_grad_(False)
        for name, module in list(model.named_modules()):
            if isinstance(module, nn.Linear):
                model.set_submodule(name, Adapted(module))
        return model
