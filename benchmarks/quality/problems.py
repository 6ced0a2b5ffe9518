"""Synthetic problems that train in seconds. Their updates differ in structure from those of a language model.

Each loss is a mean squared error against noisy targets, so it has a floor and ratios between losses are meaningful.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

import torch
from torch import Generator, Tensor, nn
from torch.nn import functional

from isles.workers.trainer.optim.lr_schedule import LearningRateSchedule

BATCH_SIZE: Final = 32
VALIDATION_SIZE: Final = 4096
WIDTH: Final = 32
ROWS: Final = 256
"""Rows of a table, and the width of the wide regression."""


def stream(seed: int) -> Generator:
    return Generator().manual_seed(seed)


def normal(rows: int, columns: int, seed: int) -> Tensor:
    return torch.randn(rows, columns, generator=stream(seed))


RANK_ONE: Final = 0.5 * normal(WIDTH, 1, 1) @ normal(1, WIDTH, 2)
WIDE_RANK_FOUR: Final = 0.1 * normal(ROWS, 4, 9) @ normal(4, ROWS, 10)
FULL_RANK: Final = normal(WIDTH, WIDTH, 3) / WIDTH**0.5
RATINGS: Final = normal(ROWS // 4, 4, 4) @ normal(4, ROWS // 4, 5) / 2
ENTRIES: Final = normal(ROWS, WIDTH, 6) / 4
FREQUENCIES: Final = 1 / torch.arange(1.0, ROWS + 1)
PIECES: Final = normal(4 * WIDTH, 8, 7).view(4, WIDTH, 8) / WIDTH**0.5
MASK: Final = normal(WIDTH, WIDTH, 8) > 0


def vectors(size: int, source: Generator) -> Tensor:
    return torch.randn(size, WIDTH, generator=source)


def wide_vectors(size: int, source: Generator) -> Tensor:
    return torch.randn(size, ROWS, generator=source)


def points(size: int, source: Generator) -> Tensor:
    return torch.pi * (2 * torch.rand(size, 2, generator=source) - 1)


def cells(size: int, source: Generator) -> Tensor:
    return torch.randint(len(RATINGS), (size, 2), generator=source)


def keys(size: int, source: Generator) -> Tensor:
    return torch.multinomial(FREQUENCIES, size, replacement=True, generator=source)


def piecewise(inputs: Tensor) -> Tensor:
    outputs: Tensor = (inputs.unsqueeze(1) @ PIECES[inputs[:, :4].argmax(1)]).squeeze(1)
    return outputs


def linear() -> nn.Linear:
    return nn.Linear(WIDTH, WIDTH)


def wide_linear() -> nn.Linear:
    return nn.Linear(ROWS, ROWS)


def converged() -> nn.Module:
    model = linear()
    model.load_state_dict({"weight": FULL_RANK, "bias": torch.zeros(WIDTH)})
    return model


def perceptron() -> nn.Module:
    return nn.Sequential(nn.Linear(2, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 8))


class Factors(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.left, self.right = (nn.Parameter(0.1 * torch.randn(len(RATINGS), 8)) for _ in range(2))

    def forward(self, inputs: Tensor) -> Tensor:
        return (self.left[inputs[:, 0]] * self.right[inputs[:, 1]]).sum(1)


class Table(nn.Module):
    """A plain parameter, so that nothing but its updates shows that it is a table."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.Parameter(torch.zeros(ROWS, WIDTH))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.rows[inputs]


class Masked(nn.Module):
    """Half of the weights start at zero and get no gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(0.1 * torch.randn(WIDTH, WIDTH) * MASK)
        self.weight.register_hook(lambda gradient: gradient * MASK)  # type: ignore[no-untyped-call]

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs @ self.weight


class Experts(nn.Module):
    """Four stacked experts, of which a router chooses two for each example."""

    def __init__(self) -> None:
        super().__init__()
        self.w_gate = nn.Parameter(0.1 * torch.randn(WIDTH, 4))
        self.first = nn.Parameter(torch.randn(4, WIDTH, WIDTH) / WIDTH**0.5)
        self.second = nn.Parameter(torch.randn(4, 8, WIDTH) / WIDTH)

    def forward(self, inputs: Tensor) -> Tensor:
        scores = inputs @ self.w_gate
        shares = scores.masked_fill(scores < scores.topk(2).values[:, 1:], -torch.inf).softmax(1)
        outputs = functional.gelu(inputs @ self.first) @ self.second.mT
        return (shares.T.unsqueeze(2) * outputs).sum(0)


@dataclass(frozen=True)
class Problem:
    """A model, and the function that it should learn."""

    model: Callable[[], nn.Module]
    inputs: Callable[[int, Generator], Tensor]
    truth: Callable[[Tensor], Tensor]
    noise: float = 0.1
    """Standard deviation of the targets around the truth."""

    def draw(self, size: int, source: Generator) -> tuple[Tensor, Tensor]:
        inputs = self.inputs(size, source)
        targets = self.truth(inputs)
        return inputs, targets + self.noise * torch.randn(targets.shape, generator=source)


PROBLEMS: Final = {
    "low-rank": Problem(linear, vectors, lambda x: x @ RANK_ONE.T, noise=0.01),
    "wide-low-rank": Problem(wide_linear, wide_vectors, lambda x: x @ WIDE_RANK_FOUR.T, noise=0.01),
    "full-rank": Problem(linear, vectors, lambda x: x @ FULL_RANK.T, noise=0.01),
    "converged": Problem(converged, vectors, lambda x: x @ FULL_RANK.T),
    "masked": Problem(Masked, vectors, lambda x: x @ (FULL_RANK * MASK)),
    "sine": Problem(perceptron, points, lambda x: x.sin().prod(1, keepdim=True)),
    "factorisation": Problem(Factors, cells, lambda x: RATINGS[x[:, 0], x[:, 1]]),
    "table": Problem(Table, keys, lambda x: ENTRIES[x]),
    "experts": Problem(Experts, vectors, piecewise),
    "piecewise": Problem(network, vectors, piecewise),
}


@dataclass
class FreshBatches:
    problem: Problem
    source: Generator
    size: int = BATCH_SIZE

    def next_batch(self) -> tuple[Tensor, Tensor]:
        return self.problem.draw(self.size, self.source)


@dataclass
class ProblemTask:
    """The members of `Task` that the simulated learners use."""

    problem: Problem
    schedule: LearningRateSchedule
    optimizer: str
    tokens_per_batch: int = BATCH_SIZE
    gradient_norm_max: float = 0.0

    def build_model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return self.problem.model()

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        if self.optimizer == "sgd":
            return torch.optim.SGD(model.parameters(), lr=self.schedule.peak)
        return torch.optim.AdamW(model.parameters(), lr=self.schedule.peak, fused=True)

    def batches(self, shards: Mapping[int, int], seed: int) -> FreshBatches:
        return FreshBatches(self.problem, stream(100_000 * seed + min(shards)), self.tokens_per_batch)

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        return functional.mse_loss(model(batch[0]), batch[1])

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        return float(self.loss(model, self.problem.draw(VALIDATION_SIZE, stream(0))))
