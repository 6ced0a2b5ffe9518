"""The settings, model and inner step that all systems share, and pooled training."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer

from benchmarks.hospitals.data import NAMES, NUM_INPUTS, Hospital, Rows, pool

SCENARIOS: Final = {
    "pooled": ("equal",),
    "flower": ("equal", "uneven"),
    "isles": ("equal", "uneven", "private"),
}


@dataclass(frozen=True)
class Settings:
    """All settings of one run."""

    system: str
    scenario: str
    seed: int
    data_digest: str
    rounds: int
    learning_rate: float
    step_seconds: float
    round_steps: int = 100
    batch_size: int = 4
    round_timeout_seconds: float = 10.0
    fast_factor: int = 10
    kill_share: float = 0.1
    """When a site is killed, and for how long, as a share of an undisturbed run at equal speeds."""
    epsilon: float = 1.0
    delta: float = 0.001
    clip: float = 1.1

    @property
    def site_steps(self) -> int:
        """A site's steps at equal speeds."""
        return self.rounds * self.round_steps

    @property
    def total_steps(self) -> int:
        return self.site_steps * len(NAMES)


def new_model(settings: Settings) -> tuple[nn.Linear, Optimizer]:
    """Return a logistic regression whose initial weights depend only on the seed, and its optimizer."""
    torch.manual_seed(settings.seed)
    model = nn.Linear(NUM_INPUTS, 1)
    return model, torch.optim.SGD(model.parameters(), lr=settings.learning_rate)


def batches(rows: Rows, batch_size: int, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield shuffled epochs without end."""
    generator = torch.Generator().manual_seed(seed)
    while True:
        for chosen in torch.randperm(len(rows), generator=generator).split(batch_size):
            yield rows.inputs[chosen], rows.labels[chosen]


def inner_step(model: nn.Module, optimizer: Optimizer, inputs: Tensor, labels: Tensor) -> None:
    optimizer.zero_grad()
    functional.binary_cross_entropy_with_logits(model(inputs), labels).backward()
    optimizer.step()


def weights_of(model: nn.Module) -> list[float]:
    """Return the weights, followed by the bias."""
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def accuracy(weights: Sequence[float], rows: Rows) -> float:
    logits = rows.inputs @ torch.tensor(weights[:-1]) + weights[-1]
    return ((logits > 0) == rows.labels[:, 0].bool()).double().mean().item()


def pooled_weights(settings: Settings, hospitals: Sequence[Hospital]) -> list[float]:
    """Take the steps of all sites in this process, on all their rows, and return the weights."""
    model, optimizer = new_model(settings)
    stream = batches(pool([hospital.training for hospital in hospitals]), settings.batch_size, settings.seed)
    for _ in range(settings.total_steps):
        inner_step(model, optimizer, *next(stream))
    return weights_of(model)
